"""The lock returned by `cache.lock`, for applications written for django-redis.

The lock is a cache key that holds its owner's token. Unlike `Client.lock`, it is not renewed automatically, and it
outlives the process that acquired it. These applications rely on a lock expiring at its timeout and no earlier.
"""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING, Self

from kv_client import Client, Conflict, KvError, OutcomeUnknown
from kv_client.django.values import encode

_log = logging.getLogger("kv_client.django")

# Inherit from redis-py's exceptions if it is installed, so that code that catches them also catches ours.
_RedisLockError = ValueError
_RedisNotOwnedError = ValueError
if not TYPE_CHECKING:
    with suppress(ImportError):
        from redis.exceptions import LockError as _RedisLockError
        from redis.exceptions import LockNotOwnedError as _RedisNotOwnedError


class LockError(Conflict, _RedisLockError):
    """The lock could not be acquired, or was not acquired by this caller.

    If redis-py is installed, this is also a subclass of its `LockError`.
    """


class LockNotOwnedError(LockError, _RedisNotOwnedError):
    """The lock expired or was deleted, so someone else may have held it in the meantime."""


class Lock:
    """A lock with the same methods and arguments as redis-py's lock. It is not reentrant."""

    def __init__(
        self,
        kv: Client,
        name: bytes,
        timeout: float | None,
        sleep: float,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
    ) -> None:
        self._kv = kv
        self.name = name
        self.timeout = timeout
        self.sleep = sleep
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self.local = threading.local() if thread_local else SimpleNamespace()

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: str | bytes | None = None,
    ) -> bool:
        """Tries to acquire the lock, and returns whether it was acquired in time."""
        sleep = self.sleep if sleep is None else sleep
        blocking = self.blocking if blocking is None else blocking
        wait = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        end = math.inf if wait is None else time.monotonic() + wait
        token = token or secrets.token_hex(16)

        # Poll with reads while the lock is held, because even a rejected write costs an fsync.
        while self.locked() or not self._take(token):
            seconds_left = end - time.monotonic()
            if not blocking or seconds_left <= 0:
                return False
            time.sleep(min(sleep, seconds_left))

        self.local.token = token
        return True

    def _take(self, token: str | bytes) -> bool:
        try:
            self._kv.put(self.name, _value_of(token), ttl=self.timeout or None, if_absent=True)
        except Conflict:
            return False
        except OutcomeUnknown:
            # Check whether the write was applied, because nobody else would release the lock if it was.
            with suppress(KvError), self._held_by(token):
                return True
            raise
        return True

    def locked(self) -> bool:
        """Returns whether anyone holds the lock."""
        return self._kv.get(self.name) is not None

    def owned(self) -> bool:
        """Returns whether this caller holds the lock."""
        with suppress(LockError), self._held_by(self._token()):
            return True
        return False

    def release(self) -> None:
        """Releases the lock. If this fails because of an outage, call it again."""
        self.do_release(self._token())

    def do_release(self, expected_token: str | bytes) -> None:
        """Releases a lock that was acquired with the given token, possibly by another process."""
        with self._held_by(expected_token) as revision:
            self._kv.delete(self.name, if_revision=revision)

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Adds `additional_time` seconds to the lock's remaining time.

        If `replace_ttl` is true, the remaining time is set to `additional_time` instead.
        """
        if not self.timeout:
            raise LockError(f"the lock {self.name!r} has no timeout, so it needs no extension")

        with self._held_by(self._token()) as revision:
            entry = None if replace_ttl else self._kv.ttl(self.name)
            seconds_left = 0 if entry is None else entry.ttl or 0
            self._kv.renew(self.name, seconds_left + additional_time, if_revision=revision)
        return True

    def reacquire(self) -> bool:
        """Resets the lock's remaining time to its full timeout."""
        return self.extend(self.timeout or 0, replace_ttl=True)

    def __enter__(self) -> Self:
        if not self.acquire():
            raise LockError(f"another client holds the lock {self.name!r}; try again, or wait longer")
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            self.release()
        except KvError as error:
            if error_type is None:
                raise
            _log.warning("a lock could not be released: %s", type(error).__name__)

    def _token(self) -> str | bytes:
        token: str | bytes | None = getattr(self.local, "token", None)
        if token is None:
            raise LockError(f"this caller has not acquired the lock {self.name!r}")
        return token

    @contextmanager
    def _held_by(self, token: str | bytes) -> Iterator[int]:
        """Yields the revision of the lock's key for a conditional write, after checking that `token` owns the lock."""
        entry = self._kv.get(self.name)
        if entry is not None and entry.value == _value_of(token):
            with suppress(Conflict):
                yield entry.revision
                return
        raise LockNotOwnedError(
            f"the lock {self.name!r} has expired, or was released or deleted; another client may hold it"
        )


def _value_of(token: str | bytes) -> bytes:
    return encode(token.encode() if isinstance(token, str) else token)
