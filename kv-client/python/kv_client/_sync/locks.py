# generate.py derives this file from aio/locks.py.
"""Locks and elections."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from typing import Literal, overload
from weakref import WeakKeyDictionary, ref

from kv_client import _native
from kv_client._blocking import RUNS_COROUTINES, caller, may_be_pooled, run
from kv_client._report import warn
from kv_client._sync.streams import EndlessStream, Stream
from kv_client.arguments import Data, Time
from kv_client.errors import Conflict, Invalid, KvError
from kv_client.results import Entry, entry_of


class Guard:
    """A lock that is held. A thread of the client renews it, also while Python holds the GIL.

    A lock alone is advice: its holder may be paused until it has gone to another. With `Transaction.fence` the store
    refuses the writes of such a holder. If the guard and its `Lock` are collected, it releases the lock and warns.
    """

    def __init__(self, native: _native.Guard) -> None:
        self._native = native
        self._hold = _Hold(self)

    @property
    def name(self) -> bytes:
        """The lock's name, which is its key."""
        return self._native.name

    @property
    def token(self) -> int:
        """The fencing token. Each later holder of this lock has a greater one."""
        return self._native.token

    @property
    def is_lost(self) -> bool:
        """Whether the lock is lost or released. It is lost when no renewal has succeeded for its time to live."""
        return self._native.is_lost

    def wait_lost(self, timeout: Time | None = None) -> bool:
        """Waits until the lock is lost or released, and says whether that has happened in time."""
        return run(self._native.wait_lost(timeout))

    def release(self) -> None:
        """Releases the lock. Raises `Conflict` if it was lost before. A second call does nothing.

        After any error the renewals end too, so the lock is free after its time to live.
        """
        self._hold.release()

    def __repr__(self) -> str:
        return f"<Guard of {self.name!r} with token {self.token}>"


class _Hold:
    """One acquisition, which lasts while its `Guard` or its `Lock` is alive."""

    def __init__(self, guard: Guard) -> None:
        self._native = guard._native
        self.guard = ref(guard)
        self.is_released = False
        self.is_released_by_another = False
        # When its `acquire` began.
        self.began = 0.0

    def release(self) -> None:
        if not self.is_released:
            call = self._native.release()
            self.is_released = True
            run(call)

    def is_held(self) -> bool:
        try:
            return not self._native.is_lost
        except Invalid:
            # The parent of a fork holds it.
            return False

    def __del__(self) -> None:
        if not sys.is_finalizing() and self.is_held():
            name = self._native.name
            warn(f"the lock {name!r} is released, since nothing refers to it; keep it until you call release()")


class Lock:
    """A contender for a lock. A `with` block takes the lock and releases it, as do `acquire` and `release`.

    Leaving the block raises `Conflict` if the lock was lost meanwhile, unless the block has raised an error itself.
    """

    def __init__(
        self, client: _native.Client, name: Data, ttl: Time | None, wait: Time | None, value: Data | None
    ) -> None:
        self._client = client
        self._name = name
        self._ttl = ttl
        self._wait = wait
        self._value = value
        # Several callers may share this object, and one may enter before another has noticed its loss.
        self._holds: dict[object, _Hold] = {}
        self._in_blocks: list[object] = []
        # When each caller's last `acquire` has failed, or a task's lock has gone to another.
        self._losses: WeakKeyDictionary[object, float] = WeakKeyDictionary()
        # Whether the application holds the lock through this object, as in `threading`, and not through its guards.
        self._is_used_as_holder = False

    @overload
    def acquire(self) -> Guard: ...

    @overload
    def acquire(
        self, blocking: bool = ..., timeout: Time | None = ..., *, blocking_timeout: Time | None = ...
    ) -> Guard | Literal[False]: ...

    def acquire(
        self, blocking: bool = True, timeout: Time | None = None, *, blocking_timeout: Time | None = None
    ) -> Guard | Literal[False]:
        """Takes the lock, and holds it until `release`. It is not reentrant.

        With `blocking=False` or a `timeout`, it returns false if another holds the lock, as in `threading`. Otherwise
        it raises `Conflict` at the end of the lock's own `wait`. `blocking_timeout` is redis-py's name for `timeout`.
        """
        if not isinstance(blocking, bool):
            raise TypeError("blocking is True or False; give a time as timeout=")
        waits = [wait for wait in (None if blocking else 0, timeout, blocking_timeout) if wait not in (None, -1)]
        if len(waits) > 1:
            raise Invalid("blocking=False, timeout and blocking_timeout exclude each other; give one")

        if waits:
            self._is_used_as_holder = True
        elif self.owned():
            self._avoid_own_guard()

        try:
            guard = self._contend(waits[0] if waits else self._wait)
        except Conflict:
            if waits:
                return False
            raise

        for owner, earlier in self._holds.copy().items():
            if earlier.is_released and owner not in self._in_blocks:
                self._holds.pop(owner, None)
                # A pool's thread serves many callers, so its next release may be rightful.
                if earlier.is_released_by_another and RUNS_COROUTINES:
                    self._losses[owner] = time.monotonic()
        self._holds[caller()] = guard._hold
        self._losses.pop(caller(), None)
        return guard

    def _contend(self, wait: Time | None) -> Guard:
        contender = caller()
        began = time.monotonic()
        try:
            guard = Guard(run(_native.lock(self._client, self._name, self._ttl, wait=wait, value=self._value)))
        except BaseException:
            self._losses[contender] = time.monotonic()
            raise

        guard._hold.began = began
        return guard

    def _avoid_own_guard(self) -> None:
        """A caller that has dropped its guard in order to release the lock must not wait for itself."""
        is_dropped = caller() in self._holds and self._holds[caller()].guard() is None
        if not is_dropped or self._is_used_as_holder or caller() in self._in_blocks:
            warn(f"the caller waits for the lock {self._name!r}, which it has acquired itself; call release() first")
            return

        warn(f"the lock {self._name!r} is released and acquired anew, since its guard was dropped; call release()")
        with suppress(Conflict):
            self._holds[caller()].release()

    def release(self) -> None:
        """Releases the lock. Raises `Conflict` if it was lost, and `Invalid` if this object has not acquired it.

        As in `threading`, a thread or task may release what another has acquired. So call this only after a successful
        `acquire`, or release the `Guard`, which never frees another holder's lock.

        A caller whose own `acquire` has failed gets `Invalid` while the holder is inside a `with` block. A task or the
        main thread also gets it for the holder that it has lost against. Other threads don't, as they may serve a pool.

        If it fails in an outage, don't repeat it. The renewals have ended, so the lock is free after its `ttl`.
        """
        self._is_used_as_holder = True

        # Some of the holds may be lost.
        holds = self._holds.copy()
        hold = holds.get(caller()) or max(holds.values(), key=_Hold.is_held, default=None)
        if hold is None or hold.is_released:
            raise Invalid("this object does not hold the lock; release the one whose acquire() has succeeded")

        if caller() not in holds and self._has_lost_against(hold):
            raise Invalid(
                "this caller does not hold the lock, so nothing was released: its acquire() has failed, or another has "
                "released its lock; check the result of acquire(), or release the holder's Guard"
            )

        hold.is_released_by_another = caller() not in holds
        hold.release()

    def _has_lost_against(self, hold: _Hold) -> bool:
        lost_at = self._losses.get(caller())
        if lost_at is None:
            return False
        if any(self._holds.get(owner) is hold for owner in self._in_blocks.copy()):
            return True

        # A pool's thread may now serve the winner. A later `acquire` may be the caller's own, run by `wait_for`.
        return not may_be_pooled() and hold.began <= lost_at

    def locked(self) -> bool:
        """Asks the cluster whether anybody holds the lock."""
        return run(_native.get(self._client, self._name, "linearizable", None)) is not None

    def owned(self) -> bool:
        """Whether this thread or task has acquired the lock through this object, and knows of no loss."""
        hold = self._holds.get(caller())
        return hold is not None and hold.is_held()

    def __enter__(self) -> Guard:
        guard = self.acquire()
        self._in_blocks.append(caller())
        return guard

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        # Frameworks may leave a block in another task than the one that has entered it.
        owner = caller() if caller() in self._in_blocks else self._in_blocks[0]
        self._in_blocks.remove(owner)
        hold = self._holds.pop(owner, None)
        if hold is None:
            # The block has released the lock itself.
            return

        if error_type is not None:
            with suppress(KvError):
                hold.release()
        elif hold.is_released_by_another and owner is caller():
            raise Conflict(f"the lock {self._name!r} was lost inside its block: another thread or task has released it")
        else:
            hold.release()


class Election:
    """The choice of one leader among candidates. It is the lock of the same name."""

    def __init__(self, client: _native.Client, name: Data) -> None:
        self._client = client
        self._name = name

    def campaign(self, value: Data, *, ttl: Time | None = None, wait: Time | None = None) -> Lock:
        """The lock whose holder leads. Others see `value`, such as this candidate's address."""
        return Lock(self._client, self._name, ttl, wait, value)

    def leader(self, *, timeout: Time | None = None) -> Entry | None:
        """The leader's value, with its token as the revision; `None` if there is no leader."""
        return entry_of(run(_native.get(self._client, self._name, "linearizable", timeout)))

    def observe(self) -> Stream[Entry | None]:
        """The present leader, and then each change. An item is `None` for a time without a leader."""
        return EndlessStream(run(_native.observe(self._client, self._name)), lambda item: entry_of(item[0]))
