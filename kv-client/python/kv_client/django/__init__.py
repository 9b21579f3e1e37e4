"""A cache and a session engine for Django.

    CACHES = {"default": {"BACKEND": "kv_client.django.Cache", "LOCATION": "kv://host1:7101,host2:7101"}}
    SESSION_ENGINE = "kv_client.django"

An `int` of 64 bits is stored as a counter, and any other value is pickled. So whoever may write the keys below the
prefix can run code in the application.
"""

from kv_client.django.cache import Cache
from kv_client.django.lock import Lock, LockError, LockNotOwnedError
from kv_client.django.sessions import SessionStore

__all__ = ["Cache", "Lock", "LockError", "LockNotOwnedError", "SessionStore"]
