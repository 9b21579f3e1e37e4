"""A cache for Django, and so a store for its sessions.

    CACHES = {"default": {"BACKEND": "kv_client.django.Cache", "LOCATION": "kv://host1:7101,host2:7101"}}

An `int` of 64 bits is stored as a counter, and any other value is pickled. So whoever may write the keys below the
prefix can run code in the application.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable, Mapping
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from kv_client import Conflict, Entry
from kv_client._shared import client_for

# All versions of Python that may share the cache read this protocol. Its first byte begins no number.
_PICKLE_PROTOCOL = 5
_PICKLE_MARK = b"\x80"

# The longest time to live that kv takes. A longer timeout means for ever.
_TTL_MAX = 100 * 365 * 24 * 3_600


class Cache(BaseCache):
    """Keeps its keys below `django/`, or below the option `prefix`. It evicts nothing."""

    def __init__(self, server: str | list[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        self._kv = client_for(server if isinstance(server, str) else ",".join(server))
        self._prefix: str = params.get("OPTIONS", {}).get("prefix", "django/")
        if not self._prefix:
            raise ImproperlyConfigured("the option prefix is empty, so clear() would delete every key; name one")

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        entry = self._kv.get(self._key(key, version))
        return default if entry is None else _decode(entry)

    def has_key(self, key: str, version: int | None = None) -> bool:
        return self._kv.get(self._key(key, version)) is not None

    def set(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        ttl = self._ttl(timeout)
        if ttl == 0:
            self.delete(key, version)
        else:
            self._kv.put(self._key(key, version), _encode(value), ttl=ttl)

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl = self._ttl(timeout)
        if ttl == 0:
            return not self.has_key(key, version)

        try:
            self._kv.put(self._key(key, version), _encode(value), ttl=ttl, if_absent=True)
        except Conflict:
            return False
        return True

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl = self._ttl(timeout)
        if ttl == 0:
            return self.delete(key, version)

        try:
            if ttl is None:
                self._kv.remove_ttl(self._key(key, version))
            else:
                self._kv.renew(self._key(key, version), ttl)
        except Conflict:
            return False
        return True

    def delete(self, key: str, version: int | None = None) -> bool:
        return bool(self._kv.delete(self._key(key, version)).revision)

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        stored = self._key(key, version)
        entry = self._kv.get(stored)
        if entry is None:
            raise ValueError(f"Key {key!r} not found")
        if entry.value.startswith(_PICKLE_MARK):
            raise TypeError(f"the value of {key!r} is no int of 64 bits, so it can't be incremented")

        # If the key has just gone, this makes it anew. It must not live for ever then.
        ttl = self._ttl(DEFAULT_TIMEOUT)
        return self._kv.increment(stored, delta, ttl=1 if ttl == 0 else ttl)

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        keys = list(keys)
        entries = self._kv.get_many(self._key(key, version) for key in keys)
        return {key: _decode(entry) for key, entry in zip(keys, entries, strict=True) if entry is not None}

    def set_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        ttl = self._ttl(timeout)
        if ttl == 0:
            self.delete_many(data, version)
        else:
            self._kv.put_many({self._key(key, version): _encode(value) for key, value in data.items()}, ttl=ttl)
        return []

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        self._kv.delete_many(self._key(key, version) for key in keys)

    def clear(self) -> None:
        self._kv.delete_prefix(self._prefix)

    # Django's own versions of these go key by key, and its `aincr` is not atomic.

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)

    def _key(self, key: str, version: int | None) -> str:
        return f"{self._prefix}{self.make_and_validate_key(key, version=version)}"

    def _ttl(self, timeout: Any) -> float | None:
        """The time to live for a timeout of Django: 0 if the key is to go at once, and `None` for ever."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None or seconds > _TTL_MAX else max(float(seconds), 0)


def _encode(value: Any) -> bytes:
    # A subclass, such as `bool`, must come back as itself.
    if type(value) is int and -(2**63) <= value < 2**63:
        return b"%d" % value
    return pickle.dumps(value, _PICKLE_PROTOCOL)


def _decode(entry: Entry) -> Any:
    return pickle.loads(entry.value) if entry.value.startswith(_PICKLE_MARK) else entry.number()
