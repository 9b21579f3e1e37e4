"""A Django cache backend and session engine.

    CACHES = {"default": {"BACKEND": "kv_client.django.Cache", "LOCATION": "kv://host1:7101,host2:7101"}}
    SESSION_ENGINE = "kv_client.django"

An `int` that fits in 64 bits is stored as a counter, and all other values are pickled. Anyone who can write to the keys
under the cache's prefix can therefore execute code in the application.

`LOCATION` can also be a list of URLs, all of which must refer to nodes of the same cluster. A key may expire up to 2 s
late.
"""

from kv_client.django.cache import Cache
from kv_client.django.lock import Lock, LockError, LockNotOwnedError
from kv_client.django.sessions import SessionStore

__all__ = ["Cache", "Lock", "LockError", "LockNotOwnedError", "SessionStore"]
