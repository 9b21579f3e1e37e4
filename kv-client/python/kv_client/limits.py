"""A storage backend for the `limits` rate limiting library, which Flask-Limiter and slowapi use.

Importing this module registers the `kv://` and `async+kv://` schemes. Both support the fixed window and sliding window
counter strategies. Each hit is a single increment, so hot keys cause no conflicts and a retry is never counted twice.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import time
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from limits.aio.storage import base as aio_base
from limits.storage import base

from kv_client import Client, Entry, Invalid, KeyEntry, KvError
from kv_client._shared import aio_client_for, check_options, client_for, delete_all

# Maximum size in bytes of a limit's name, which contains caller-supplied identifiers. Longer names are hashed.
_NAME_BYTES_MAX = 1_024

# The counters for each `key_prefix` are stored in a folder under `prefix`, so they need no additional permissions.
_FOLDER_MARK = b"key_prefix="

_OPTIONS = ("key_prefix", "prefix", "timeout", "wrap_exceptions")


@dataclass(frozen=True, slots=True)
class _Window:
    """A sliding window at the current time.

    `keys` holds the counter keys of the previous and current periods, which share a hash tag.
    """

    keys: tuple[bytes, bytes]
    expiry: int
    seconds_left: float
    """Number of seconds remaining in the current period."""

    def is_over(self, limit: int, previous: Entry | None, current_count: int) -> bool:
        return math.floor(_count_of(previous) * self.seconds_left / self.expiry + current_count) > limit

    def describe(self, entries: list[Entry | None]) -> tuple[int, float, int, float]:
        previous_count, current_count = map(_count_of, entries)
        previous_left = self.seconds_left if previous_count else 0.0
        return previous_count, previous_left, current_count, self.seconds_left + self.expiry


class _Keys(base.TimestampedSlidingWindow):
    """The key layout shared by the blocking and asyncio storage classes."""

    _prefix: bytes

    @property
    def base_exceptions(self) -> type[Exception]:
        return KvError

    def _key(self, name: str) -> bytes:
        return self._prefix + _shortened(name)

    def _window(self, name: str, expiry: int) -> _Window:
        period, elapsed = divmod(time.time(), expiry)
        tagged = b"%s{%s}" % (self._prefix, _shortened(name))
        keys = (b"%s/%d" % (tagged, period - 1), b"%s/%d" % (tagged, period))
        return _Window(keys, expiry, expiry - elapsed)


class Storage(_Keys, base.Storage, base.SlidingWindowCounterSupport):
    """Rate limit storage in kv.

    Counters are stored under the `prefix` option, which defaults to `limits/`. Each `key_prefix` has separate counters.
    """

    STORAGE_SCHEME = ["kv"]  # noqa: RUF012

    def __init__(
        self,
        uri: str,
        wrap_exceptions: bool = False,
        prefix: str = "limits/",
        *,
        key_prefix: str = "",
        timeout: float | None = None,
        **options: Any,
    ) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        check_options("kv_client.limits", uri, options, _OPTIONS)
        self._kv = client_for(uri, timeout)
        self._prefix = _prefix_of(prefix, key_prefix)

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return self._kv.increment(self._key(key), amount, ttl=expiry)

    def get(self, key: str) -> int:
        return _count_of(self._kv.get(self._key(key)))

    def get_expiry(self, key: str) -> float:
        return _end_of(self._kv.ttl(self._key(key)))

    def clear(self, key: str) -> None:
        self._kv.delete(self._key(key))

    def reset(self) -> int:
        return _reset(self._kv, self._prefix)

    def check(self) -> bool:
        try:
            self._kv.get(self._key("check"))
        except KvError:
            return False
        return True

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if amount > limit:
            return False
        window = self._window(key, expiry)
        previous, current = window.keys

        # Increment first, and undo the increment if it exceeded the limit. A race may reject too many hits, but never
        # admits too many.
        count = self._kv.increment(current, amount, ttl=2 * expiry)
        if not window.is_over(limit, self._kv.get(previous), count):
            return True
        self._kv.increment(current, -amount, ttl=2 * expiry)
        return False

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        window = self._window(key, expiry)
        return window.describe(self._kv.get_many(window.keys))

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self._kv.delete_many(self._window(key, expiry).keys)


class AsyncStorage(_Keys, aio_base.Storage, aio_base.SlidingWindowCounterSupport):
    """The asyncio version of `Storage`. Both classes use the same keys."""

    STORAGE_SCHEME = ["async+kv"]  # noqa: RUF012

    def __init__(
        self,
        uri: str,
        wrap_exceptions: bool = False,
        prefix: str = "limits/",
        *,
        key_prefix: str = "",
        timeout: float | None = None,
        **options: Any,
    ) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        url = uri.removeprefix("async+")
        check_options("kv_client.limits", url, options, _OPTIONS)
        self._kv = aio_client_for(url, timeout)
        self._blocking_kv = client_for(url, timeout)
        self._prefix = _prefix_of(prefix, key_prefix)

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return await self._kv.increment(self._key(key), amount, ttl=expiry)

    async def get(self, key: str) -> int:
        return _count_of(await self._kv.get(self._key(key)))

    async def get_expiry(self, key: str) -> float:
        return _end_of(await self._kv.ttl(self._key(key)))

    async def clear(self, key: str) -> None:
        await self._kv.delete(self._key(key))

    async def reset(self) -> int:
        return await asyncio.to_thread(_reset, self._blocking_kv, self._prefix)

    async def check(self) -> bool:
        try:
            await self._kv.get(self._key("check"))
        except KvError:
            return False
        return True

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if amount > limit:
            return False
        window = self._window(key, expiry)
        previous, current = window.keys

        count = await self._kv.increment(current, amount, ttl=2 * expiry)
        if not window.is_over(limit, await self._kv.get(previous), count):
            return True
        await self._kv.increment(current, -amount, ttl=2 * expiry)
        return False

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        window = self._window(key, expiry)
        return window.describe(await self._kv.get_many(window.keys))

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await self._kv.delete_many(self._window(key, expiry).keys)


def _prefix_of(prefix: str, key_prefix: str) -> bytes:
    if not key_prefix:
        return prefix.encode()
    # Percent-encoding ensures that no folder is nested in another or contains a hash tag.
    return b"%s%s%s/" % (prefix.encode(), _FOLDER_MARK, quote(key_prefix, safe="").encode())


def _reset(kv: Client, prefix: bytes) -> int:
    if not prefix:
        raise Invalid("the option prefix is empty, so reset() would delete every key; name one")
    with kv.scan(prefix, keys_only=True) as entries:
        return delete_all(kv, (entry.key for entry in entries if not entry.key.startswith(prefix + _FOLDER_MARK)))


def _shortened(name: str) -> bytes:
    encoded = name.encode(errors="surrogatepass")
    return encoded if len(encoded) <= _NAME_BYTES_MAX else hashlib.sha256(encoded).hexdigest().encode()


def _count_of(entry: Entry | None) -> int:
    # A counter can be negative if an increment was undone after a `clear`.
    return 0 if entry is None else max(entry.number(), 0)


def _end_of(entry: KeyEntry | None) -> float:
    return time.time() + (0 if entry is None else entry.ttl or 0)
