"""The cache backend. It implements Django's cache API, plus the methods that django-redis adds for plain keys."""

from __future__ import annotations

import logging
import time
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from kv_client import Conflict, KvError
from kv_client._shared import check_options, client_for, delete_all
from kv_client.django.keys import KeySet, keys_of_alias, keys_of_pattern, stored_key
from kv_client.django.lock import Lock
from kv_client.django.outages import outage_of
from kv_client.django.settings import check_session_engine, holds_sessions, ignores_outages, is_session, url_of
from kv_client.django.values import decode, encode, is_counter

_log = logging.getLogger("kv_client.django")

_VALUE_BYTES_MAX = 1 << 20

# Maximum time to live that kv accepts, in seconds. A key with a longer timeout never expires.
_TTL_MAX = 100 * 365 * 24 * 3_600
_TTL_MIN = 0.001

_OPTIONS = ("prefix", "timeout", "IGNORE_EXCEPTIONS")
# Options of other backends that only concern eviction, the Redis client, or the size of stored values.
_HARMLESS_OPTIONS = frozenset(
    {"MAX_ENTRIES", "CULL_FREQUENCY", "COMPRESSOR", "PICKLE_VERSION", "parser_class", "pool_class"}
    | {"CLIENT_CLASS", "CONNECTION_POOL_CLASS", "CONNECTION_POOL_KWARGS", "PARSER_CLASS"}
)


class Cache(BaseCache):
    """A Django cache backend that stores its entries in kv. It never evicts entries.

    Keys are stored under the `prefix` option, which defaults to `django/`.

    With `IGNORE_EXCEPTIONS`, calls use a timeout of 0.1 s from the first failure until the cluster recovers. Calls for
    sessions and locks keep their normal timeout.

    For a key larger than 4 KiB, `keys`, `iter_keys` and `delete_pattern` only see the first 1,000 characters.
    """

    def __init__(self, server: str | Sequence[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        self._url = url_of(server)
        check_options("kv_client.django", self._url, options, _OPTIONS, _HARMLESS_OPTIONS)
        check_session_engine(type(self))

        self._kv = client_for(self._url, options.get("timeout"))
        self._ignores_outages = bool(options.get("IGNORE_EXCEPTIONS", ignores_outages()))
        self._prefix: str = options.get("prefix", "django/")
        if not self._prefix:
            raise ImproperlyConfigured("the option prefix is empty, so clear() could delete every key; name one")
        self._outage = outage_of(self._kv, self._prefix)

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        with self._tolerance(key) as wait:
            if (entry := self._kv.get(self._key(key, version), timeout=wait)) is not None:
                return decode(entry)
        return default

    def has_key(self, key: str, version: int | None = None) -> bool:
        with self._tolerance(key) as wait:
            return self._kv.get(self._key(key, version), timeout=wait) is not None
        return False

    def set(
        self,
        key: str,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> bool:
        """Stores a value and returns whether it was stored. With `nx` the key must not exist, and with `xx` it must.

        If the value is larger than 1 MiB, this deletes the old value, logs a warning to `kv_client.django`, and returns
        `False`.
        """
        if nx and xx:
            raise ValueError("nx and xx are mutually exclusive; give only one")
        if nx:
            return self.add(key, value, timeout, version)

        ttl = self._ttl(timeout)
        if ttl == 0:
            return self.delete(key, version)

        encoded = encode(value)
        if _is_left_out(key, encoded):
            self.delete(key, version)
            return False

        with self._tolerance(key) as wait:
            if xx:
                return self._replace(self._key(key, version), encoded, ttl, wait)
            self._kv.put(self._key(key, version), encoded, ttl=ttl, timeout=wait)
            return True
        return False

    def _replace(self, stored: bytes, encoded: bytes, ttl: float | None, wait: float | None) -> bool:
        while (entry := self._kv.get(stored, timeout=wait)) is not None:
            with suppress(Conflict):
                self._kv.put(stored, encoded, ttl=ttl, if_revision=entry.revision, timeout=wait)
                return True
        return False

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl = self._ttl(timeout)
        if ttl == 0:
            return not self.has_key(key, version)

        encoded = encode(value)
        if _is_left_out(key, encoded):
            return False

        with self._tolerance(key) as wait, suppress(Conflict):
            self._kv.put(self._key(key, version), encoded, ttl=ttl, if_absent=True, timeout=wait)
            return True
        return False

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl = self._ttl(timeout)
        if ttl == 0:
            return self.delete(key, version)

        with self._tolerance(key) as wait, suppress(Conflict):
            if ttl is None:
                self._kv.remove_ttl(self._key(key, version), timeout=wait)
            else:
                self._kv.renew(self._key(key, version), ttl, timeout=wait)
            return True
        return False

    def delete(self, key: str, version: int | None = None) -> bool:
        with self._tolerance(key) as wait:
            return bool(self._kv.delete(self._key(key, version), timeout=wait).revision)
        return False

    def incr(self, key: str, delta: int = 1, version: int | None = None, *, ignore_key_check: bool = False) -> int:
        """Atomically adds `delta` to a counter. With `ignore_key_check`, a missing key is created with no expiry."""
        stored = self._key(key, version)
        with self._patience(key) as wait:
            entry = self._kv.ttl(stored, timeout=wait)
        if entry is None and not ignore_key_check:
            raise ValueError(f"Key {key!r} not found")
        if entry is not None and not is_counter(entry):
            raise TypeError(f"the value of {key!r} is not a 64-bit int, so it can't be incremented")

        # If the key has just expired or been deleted, the increment recreates it. The new key must not outlive the old
        # one or become permanent.
        ttl = None if entry is None else entry.ttl
        if ttl is None and not ignore_key_check:
            ttl = self._ttl(DEFAULT_TIMEOUT)
        return self._kv.increment(stored, delta, ttl=None if ttl is None else max(ttl, _TTL_MIN))

    def incr_version(self, key: str, delta: int = 1, version: int | None = None) -> int:
        """Moves a key to a new version and preserves its timeout, as django-redis does.

        Django's implementation would delete the key even if `set` failed.
        """
        version = self.version if version is None else version
        with self._patience(key) as wait:
            entry = self._kv.ttl(self._key(key, version), timeout=wait)
        if entry is None or entry.ttl == 0:
            raise ValueError(f"Key {key!r} not found")

        if delta:
            self._kv.put(self._key(key, version + delta), entry.value, ttl=entry.ttl)
            self._kv.delete(self._key(key, version))
        return version + delta

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        keys = list(keys)
        with self._tolerance() as wait:
            entries = self._kv.get_many([self._key(key, version) for key in keys], timeout=wait)
            return {key: decode(entry) for key, entry in zip(keys, entries, strict=True) if entry is not None}
        return {}

    def set_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        """Stores several values and returns the keys whose values could not be stored."""
        ttl = self._ttl(timeout)
        if ttl == 0:
            self.delete_many(data, version)
            return []

        items = {}
        left_out = []
        for key, value in data.items():
            encoded = encode(value)
            if _is_left_out(key, encoded):
                left_out.append(key)
            else:
                items[self._key(key, version)] = encoded

        with self._tolerance() as wait:
            self._kv.put_many(items, ttl=ttl, timeout=wait)
            if left_out:
                self.delete_many(left_out, version)
            return left_out
        return list(data)

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> int | None:
        """Deletes several keys and returns how many existed, as django-redis does.

        Returns `None` if `keys` is empty, as Django expects.
        """
        with self._tolerance() as wait:
            if stored := [self._key(key, version) for key in keys]:
                return self._kv.delete_many(stored, timeout=wait)
        return None

    def clear(self) -> None:
        """Deletes all versions of all keys of this cache alias, including its sessions and locks.

        Use numeric versions. For example, with `KEY_PREFIX` `shop` and version `eu`, the key `7:a` is not deleted,
        because it looks like a key with the prefix `shop:eu`.

        With a `KEY_FUNCTION`, this deletes the keys that start with the text that the function prepends to every key.
        If the function prepends nothing, this deletes everything under `prefix` except the keys of other aliases.

        Raises `ImproperlyConfigured` if this alias shares its keys with another, and either one holds the sessions.
        """
        own = keys_of_alias(self._prefix, self)
        aliases = dict(self._aliases_of_cluster())

        twins = [alias for alias, keys in aliases.items() if keys == own]
        if len(twins) > 1:
            problem = f"the cache aliases {', '.join(twins)} share their keys"
            advice = "give each its own prefix in OPTIONS"
            if any(map(holds_sessions, twins)):
                raise ImproperlyConfigured(f"{problem}, including the sessions, so nothing was cleared; {advice}")
            warnings.warn(f"{problem}, so clear() empties them all; {advice}", RuntimeWarning, stacklevel=2)

        # A key that matches several aliases belongs to the alias with the longest prefix.
        nested = [keys for keys in aliases.values() if len(keys.prefix) > len(own.prefix)]
        with self._tolerance() as wait:
            found = own.scan(self._kv, wait)
            delete_all(self._kv, (key for key, _ in found if not any(keys.match(key) for keys in nested)))

    def _aliases_of_cluster(self) -> Iterator[tuple[str, KeySet]]:
        for alias in caches if settings.configured else ():
            # An alias whose backend can't be instantiated has not stored anything.
            with suppress(ImportError, ImproperlyConfigured, OSError, ValueError):
                cache = caches[alias]
                if isinstance(cache, Cache) and cache._url == self._url:
                    yield alias, keys_of_alias(cache._prefix, cache)

    # Django's default implementations of these methods process one key at a time, and its `aincr` is not atomic.

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aincr_version(self, key: str, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr_version)(key, delta, version)

    async def aget_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)

    # Methods from django-redis. `itersize` is ignored: it doesn't affect results, and kv chooses its own page size.

    def lock(
        self,
        key: str,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        *,
        thread_local: bool = True,
    ) -> Lock:
        """Returns a lock that is held until it is released or `timeout` seconds pass, even if its holder dies."""
        return Lock(self._kv, self._key(key, version), timeout, sleep, blocking, blocking_timeout, thread_local)

    def keys(self, search: str, version: int | None = None) -> list[str]:
        return list(self.iter_keys(search, version=version))

    def iter_keys(self, search: str, itersize: int | None = None, *, version: int | None = None) -> Iterator[str]:
        with self._tolerance() as wait:
            yield from (name for _, name in self._matching(search, version).scan(self._kv, wait))

    def delete_pattern(
        self, pattern: str, version: int | None = None, prefix: str | None = None, *, itersize: int | None = None
    ) -> int:
        """Deletes the keys that match `pattern` and returns how many were deleted. `prefix` overrides `KEY_PREFIX`."""
        with self._tolerance() as wait:
            found = self._matching(pattern, version, prefix).scan(self._kv, wait)
            return delete_all(self._kv, (key for key, _ in found))
        return 0

    def _matching(self, pattern: str, version: int | None, key_prefix: str | None = None) -> KeySet:
        version = self.version if version is None else version
        if key_prefix is None:
            return keys_of_pattern(pattern, lambda key: f"{self._prefix}{self.make_key(key, version)}")
        return keys_of_pattern(pattern, lambda key: f"{self._prefix}{self.key_func(key, key_prefix, version)}")

    def ttl(self, key: str, version: int | None = None) -> int | None:
        """Returns a key's remaining time to live in seconds: 0 if it doesn't exist, or `None` if it never expires."""
        milliseconds = self.pttl(key, version)
        return None if milliseconds is None else round(milliseconds / 1_000)

    def pttl(self, key: str, version: int | None = None) -> int | None:
        with self._tolerance() as wait:
            if (entry := self._kv.ttl(self._key(key, version), timeout=wait)) is not None:
                return None if entry.ttl is None else round(entry.ttl * 1_000)
        return 0

    def persist(self, key: str, version: int | None = None) -> bool:
        return self.touch(key, None, version)

    def expire(self, key: str, timeout: float | timedelta, version: int | None = None) -> bool:
        return self.touch(key, timeout.total_seconds() if isinstance(timeout, timedelta) else timeout, version)

    def pexpire(self, key: str, timeout: float | timedelta, version: int | None = None) -> bool:
        return self.expire(key, timeout / 1_000 if isinstance(timeout, int | float) else timeout, version)

    def expire_at(self, key: str, when: float | datetime, version: int | None = None) -> bool:
        return self.touch(key, (when.timestamp() if isinstance(when, datetime) else when) - time.time(), version)

    def pexpire_at(self, key: str, when: float | datetime, version: int | None = None) -> bool:
        return self.expire_at(key, when if isinstance(when, datetime) else when / 1_000, version)

    # Shared helpers

    @contextmanager
    def _tolerance(self, key: str = "") -> Iterator[float | None]:
        """Yields the timeout for the block's kv calls, and suppresses temporary errors if `IGNORE_EXCEPTIONS` is set.

        Temporary errors include outages and a full disk. They are never suppressed if `key` is a session key.
        """
        try:
            with self._patience(key) as wait:
                yield wait
        except KvError as error:
            if not (self._ignores_outages and error.may_pass) or is_session(key):
                raise
            _log.warning("a cache call failed, and IGNORE_EXCEPTIONS is set: %s", error)

    @contextmanager
    def _patience(self, key: str) -> Iterator[float | None]:
        """Yields the timeout for the block's kv calls, and records an outage if they fail with a temporary error."""
        wait = self._outage.timeout if self._ignores_outages else None
        try:
            yield None if wait is None or is_session(key) else wait
        except KvError as error:
            if self._ignores_outages and error.may_pass:
                self._outage.begin()
            raise

    def _key(self, key: str, version: int | None) -> bytes:
        return stored_key(f"{self._prefix}{self.make_and_validate_key(key, version=version)}")

    def _ttl(self, timeout: Any) -> float | None:
        """Converts a Django timeout to a time to live. 0 means expire immediately, and `None` means never expire."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None or seconds > _TTL_MAX else max(float(seconds), 0)


def _is_left_out(key: str, encoded: bytes) -> bool:
    """Returns whether a value is too large to cache, and logs a warning if so.

    Always returns `False` for a session, which can't be recomputed, so that the write fails instead.
    """
    if len(encoded) <= _VALUE_BYTES_MAX or is_session(key):
        return False

    # A key may be a secret, such as a session id, so identify the call by its stack instead.
    _log.warning("a value is not cached: it has %d bytes, and the limit is 1 MiB", len(encoded), stack_info=True)
    return True
