"""A store in memory."""

from __future__ import annotations

from typing import Literal, TypeAlias

import kv_client
from kv_client import _native
from kv_client.arguments import Data, Time
from kv_client.errors import KvError, OutcomeUnknown

Operations: TypeAlias = Literal[
    "gets", "puts", "deletes", "renewals", "increments", "transactions", "scans", "watches", "writes"
]


class MemoryKv:
    """A store in this process, with a cluster's results and messages. It never fails by itself."""

    def __init__(self) -> None:
        self._native = _native.MemoryKv()

    def client(self) -> kv_client.Client:
        """A new blocking client. All clients of a store see the same entries."""
        return kv_client.Client._of(self._native.client(), "a store in memory")

    def aio_client(self) -> kv_client.aio.Client:
        """A new client for asyncio."""
        return kv_client.aio.Client._of(self._native.client(), "a store in memory")

    def fail(
        self,
        error: type[KvError],
        *,
        only: Operations | None = None,
        key: Data | None = None,
        times: int | None = 1,
        after_the_fact: bool = False,
    ) -> None:
        """Makes the next operation raise this class of error, without an effect.

        `only` and `key` choose which operations fail, and `times=None` makes them fail until `heal`. With
        `after_the_fact` a write takes effect, and raises `OutcomeUnknown`. A read never raises that, but `Timeout`.
        """
        if not (isinstance(error, type) and issubclass(error, KvError)):
            raise TypeError("fail takes a class of kv_client.errors, such as Unavailable")
        self._native.fail(
            error.kind,
            is_unknown=issubclass(error, OutcomeUnknown),
            happens=after_the_fact,
            only=only,
            key=key,
            times=times,
        )

    def heal(self) -> None:
        """Removes all failures that have not occurred yet."""
        self._native.heal()

    def advance(self, time: Time) -> None:
        """Moves the store's clock forwards, so that keys expire and messages become due without a wait."""
        self._native.advance(time)

    def forget_history(self) -> None:
        """Forgets all changes so far. Open snapshots, and watches from an older token, get `HistoryLost`."""
        self._native.forget_history()
