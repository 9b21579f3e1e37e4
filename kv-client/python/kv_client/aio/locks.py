"""Locks and elections."""

from __future__ import annotations

from contextlib import suppress

from kv_client import _native
from kv_client._asyncio import caller, run
from kv_client.aio.streams import Stream
from kv_client.arguments import Data, Time
from kv_client.errors import KvError
from kv_client.results import Entry, entry_of


class Guard:
    """A lock that is held. A thread of the client renews it, also while Python holds the GIL.

    A lock alone is advice: its holder may be paused until it has gone to another. With `Transaction.fence` the store
    refuses the writes of such a holder. If the guard is collected, the lock is released.
    """

    def __init__(self, native: _native.Guard) -> None:
        self._native = native
        self._is_released = False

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

    async def wait_lost(self, timeout: Time | None = None) -> bool:
        """Waits until the lock is lost or released, and says whether that has happened in time."""
        return await run(self._native.wait_lost(timeout))

    async def release(self) -> None:
        """Releases the lock. Raises `Conflict` if it was lost before. A second call does nothing.

        After any error the renewals end too, so the lock is free after its time to live.
        """
        if not self._is_released:
            call = self._native.release()
            self._is_released = True
            await run(call)

    def __repr__(self) -> str:
        return f"<Guard of {self.name!r} with token {self.token}>"


class Lock:
    """A contender for a lock. A `with` block takes the lock and releases it.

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
        self._guards: dict[object, Guard] = {}

    async def acquire(self) -> Guard:
        """Takes the lock. Raises `Conflict` if another still holds it at the end of the wait. Keep the guard."""
        call = _native.lock(self._client, self._name, ttl=self._ttl, wait=self._wait, value=self._value)
        return Guard(await run(call))

    async def __aenter__(self) -> Guard:
        guard = await self.acquire()
        self._guards[caller()] = guard
        return guard

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        # Frameworks may leave a block in another task than the one that has entered it.
        guard = self._guards.pop(caller(), None) or self._guards.pop(next(iter(self._guards)))
        if error_type is None:
            await guard.release()
        else:
            with suppress(KvError):
                await guard.release()


class Election:
    """The choice of one leader among candidates. It is the lock of the same name."""

    def __init__(self, client: _native.Client, name: Data) -> None:
        self._client = client
        self._name = name

    def campaign(self, value: Data, *, ttl: Time | None = None, wait: Time | None = None) -> Lock:
        """The lock whose holder leads. Others see `value`, such as this candidate's address."""
        return Lock(self._client, self._name, ttl, wait, value)

    async def leader(self, *, timeout: Time | None = None) -> Entry | None:
        """The leader's value, with its token as the revision; `None` if there is no leader."""
        return entry_of(await run(_native.get(self._client, self._name, "linearizable", timeout)))

    async def observe(self) -> Stream[Entry | None]:
        """The present leader, and then each change. An item is `None` for a time without a leader."""
        return Stream(await run(_native.observe(self._client, self._name)), lambda item: entry_of(item[0]))
