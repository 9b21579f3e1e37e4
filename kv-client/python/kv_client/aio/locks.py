"""Distributed locks and leader elections."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from typing import Literal, overload
from weakref import WeakKeyDictionary

from kv_client import _native
from kv_client._asyncio import RUNS_COROUTINES, caller, may_be_pooled, run
from kv_client._exit import keep_while_active
from kv_client._report import warn
from kv_client.aio.streams import EndlessStream, Stream
from kv_client.arguments import Data, Time
from kv_client.errors import Conflict, Invalid, KvError
from kv_client.results import Entry, entry_of


class Guard:
    """An acquired lock. A background thread renews it, even while Python code holds the GIL.

    The lock alone is only advisory: its holder may be paused for so long that someone else acquires the lock. Pass
    `fence=guard` to `put` or `delete`, or use `Transaction.fence`, to make the store reject a former holder's writes.

    The lock is held until it is released or lost, or the client is closed, even if the guard is garbage collected.
    """

    def __init__(self, native: _native.Guard) -> None:
        self._native = native
        self._hold = _Hold(native)

    @property
    def name(self) -> bytes:
        """The lock's name, which is also the key under which it is stored."""
        return self._native.name

    @property
    def token(self) -> int:
        """The fencing token. Every later holder of this lock gets a greater token."""
        return self._native.token

    @property
    def is_lost(self) -> bool:
        """Whether the lock was lost or released. A lock is lost if no renewal succeeds within its time to live."""
        return self._native.is_lost

    async def wait_lost(self, timeout: Time | None = None) -> bool:
        """Waits until the lock is lost or released. Returns `False` if `timeout` expires first."""
        return await run(self._native.wait_lost(timeout))

    async def release(self) -> None:
        """Releases the lock. Raises `Conflict` if the lock was already lost. Calling this again has no effect.

        Renewal stops even if the call fails, so the lock then expires after its time to live.
        """
        await self._hold.release()

    def __repr__(self) -> str:
        return f"<Guard of {self.name!r} with token {self.token}>"


class _Hold:
    """One acquisition of a lock, shared by its `Guard` and its `Lock`."""

    def __init__(self, native: _native.Guard) -> None:
        self._native = native
        self.is_released = False
        self.is_released_by_another = False
        # Monotonic time at which the `acquire` call started.
        self.began = 0.0

    async def release(self) -> None:
        if not self.is_released:
            call = self._native.release()
            self.is_released = True
            await run(call)

    def is_held(self) -> bool:
        try:
            return not self._native.is_lost
        except Invalid:
            # This is a forked child, and the lock belongs to the parent process.
            return False

    def __del__(self) -> None:
        if not sys.is_finalizing() and self.is_held():
            keep_while_active(self.is_held)
            warn("nothing refers to a held lock, so it stays held until its client closes; keep it and call release()")


class Lock:
    """A handle for acquiring a distributed lock. Use it in a `with` block, or call `acquire` and `release`.

    Leaving the block raises `Conflict` if the lock was lost in the meantime, unless the block itself raised an
    exception.
    """

    def __init__(
        self, client: _native.Client, name: Data, ttl: Time | None, wait: Time | None, value: Data | None
    ) -> None:
        self._client = client
        self._name = name
        self._ttl = ttl
        self._wait = wait
        self._value = value
        # Acquisitions by caller. Several callers may share this object, and one may acquire the lock before another
        # notices that it lost the lock.
        self._holds: dict[object, _Hold] = {}
        self._in_blocks: list[object] = []
        # For each caller, when its last `acquire` failed or, for a task, when its lock passed to another caller.
        self._losses: WeakKeyDictionary[object, float] = WeakKeyDictionary()

    @overload
    async def acquire(self) -> Guard: ...

    @overload
    async def acquire(
        self, blocking: bool = ..., timeout: Time | None = ..., *, blocking_timeout: Time | None = ...
    ) -> Guard | Literal[False]: ...

    async def acquire(
        self, blocking: bool = True, timeout: Time | None = None, *, blocking_timeout: Time | None = None
    ) -> Guard | Literal[False]:
        """Acquires the lock and holds it until `release` is called. The lock is not reentrant.

        With `blocking=False` or a `timeout`, returns `False` if someone else holds the lock, as in `threading`.
        Otherwise, raises `Conflict` when the lock's own `wait` time expires. `blocking_timeout` is an alias of
        `timeout`, for compatibility with redis-py.
        """
        if not isinstance(blocking, bool):
            raise TypeError("blocking must be True or False; give a time as timeout=")
        waits = [wait for wait in (None if blocking else 0, timeout, blocking_timeout) if wait not in (None, -1)]
        if len(waits) > 1:
            raise Invalid("blocking=False, timeout and blocking_timeout are mutually exclusive; give only one")

        if not waits and await self.owned():
            warn("the caller waits for a lock that it has acquired itself; call release() first")

        try:
            guard = await self._contend(waits[0] if waits else self._wait)
        except Conflict:
            if waits:
                return False
            raise

        for owner, earlier in self._holds.copy().items():
            if earlier.is_released and owner not in self._in_blocks:
                self._holds.pop(owner, None)
                # This applies only to tasks. A pool thread serves many callers, so its next release may be legitimate.
                if earlier.is_released_by_another and RUNS_COROUTINES:
                    self._losses[owner] = time.monotonic()
        self._holds[caller()] = guard._hold
        self._losses.pop(caller(), None)
        return guard

    async def _contend(self, wait: Time | None) -> Guard:
        contender = caller()
        began = time.monotonic()
        try:
            guard = Guard(await run(_native.lock(self._client, self._name, self._ttl, wait=wait, value=self._value)))
        except BaseException:
            self._losses[contender] = time.monotonic()
            raise

        guard._hold.began = began
        return guard

    async def release(self) -> None:
        """Releases the lock. Raises `Conflict` if it was lost, or `Invalid` if it wasn't acquired through this object.

        As in `threading`, one thread or task may release a lock that another acquired. Therefore, call this only after
        a successful `acquire`, or use `Guard.release`, which never releases another holder's lock.

        If the caller's own `acquire` failed, this raises `Invalid` while the holder is inside a `with` block. In a task
        or the main thread, it also raises `Invalid` if the lock is still with the holder that made that `acquire` fail.
        Other threads are exempt from this second check, because they may belong to a thread pool.

        If the call fails during an outage, don't retry it. Renewal has stopped, so the lock expires after its `ttl`.
        """
        # Some of the recorded acquisitions may have been lost, so fall back to one that is still held.
        holds = self._holds.copy()
        hold = holds.get(caller()) or max(holds.values(), key=_Hold.is_held, default=None)
        if hold is None or hold.is_released:
            raise Invalid("this object does not hold the lock; release the one whose acquire() succeeded")

        if caller() not in holds and self._has_lost_against(hold):
            raise Invalid(
                "this caller does not hold the lock, so nothing was released: its acquire() has failed, or another has "
                "released its lock; check the result of acquire(), or release the holder's Guard"
            )

        hold.is_released_by_another = caller() not in holds
        await hold.release()

    def _has_lost_against(self, hold: _Hold) -> bool:
        lost_at = self._losses.get(caller())
        if lost_at is None:
            return False
        if any(self._holds.get(owner) is hold for owner in self._in_blocks.copy()):
            return True

        # A pool thread may by now be running code for the caller that got the lock. An `acquire` that started after the
        # failure may be this caller's own, run in another task by `wait_for`.
        return not may_be_pooled() and hold.began <= lost_at

    async def locked(self) -> bool:
        """Queries the cluster and returns whether anyone holds the lock."""
        return await run(_native.get(self._client, self._name, "linearizable", None)) is not None

    async def owned(self) -> bool:
        """Returns whether this thread or task acquired the lock through this object and has not detected its loss."""
        hold = self._holds.get(caller())
        return hold is not None and hold.is_held()

    async def __aenter__(self) -> Guard:
        guard = await self.acquire()
        self._in_blocks.append(caller())
        return guard

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        # Some frameworks exit a `with` block in a different task from the one that entered it.
        owner = caller() if caller() in self._in_blocks else self._in_blocks[0]
        self._in_blocks.remove(owner)
        hold = self._holds.pop(owner, None)
        if hold is None:
            # The lock was already released inside the block.
            return

        if error_type is not None:
            with suppress(KvError):
                await hold.release()
        elif hold.is_released_by_another and owner is caller():
            raise Conflict(f"the lock {self._name!r} was lost inside its block: another thread or task released it")
        else:
            await hold.release()


class Election:
    """A leader election among candidates, implemented by the lock with the same name."""

    def __init__(self, client: _native.Client, name: Data) -> None:
        self._client = client
        self._name = name

    def campaign(self, value: Data, *, ttl: Time | None = None, wait: Time | None = None) -> Lock:
        """Returns the lock that a candidate must acquire to become the leader.

        `value` is visible to observers while this candidate leads. It could be the candidate's address, for example.

        Never put the election's key yourself, even to change the value. The leader would lose its leadership, and a put
        without a `ttl` makes the key permanent, which blocks every later candidate until someone deletes the key.
        """
        return Lock(self._client, self._name, ttl, wait, value)

    async def leader(self, *, timeout: Time | None = None) -> Entry | None:
        """Returns the leader's value, with its fencing token as the revision, or `None` if there is no leader."""
        return entry_of(await run(_native.get(self._client, self._name, "linearizable", timeout)))

    async def observe(self) -> Stream[Entry | None]:
        """Returns a stream of the current leader and every later change. It yields `None` when there is no leader."""
        return EndlessStream(await run(_native.observe(self._client, self._name)), lambda item: entry_of(item[0]))
