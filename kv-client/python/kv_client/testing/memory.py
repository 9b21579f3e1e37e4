"""An in-memory store for tests."""

from __future__ import annotations

from typing import Literal, TypeAlias

import kv_client
from kv_client import _native
from kv_client.arguments import Data, Time
from kv_client.errors import Invalid, KvError, OutcomeUnknown, OutOfBounds

Operations: TypeAlias = Literal[
    "gets", "puts", "deletes", "renewals", "increments", "transactions", "scans", "watches", "writes"
]


class MemoryKv:
    """An in-memory store with the same results and messages as a cluster. It has no faults unless you inject them."""

    def __init__(self) -> None:
        self._native = _native.MemoryKv()

    def client(self) -> kv_client.Client:
        """Returns a new blocking client. All clients of a store share the same data."""
        return kv_client.Client._of(self._native.client(), "a store in memory")

    def aio_client(self) -> kv_client.aio.Client:
        """Returns a new asyncio client for this store."""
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
        """Injects a failure: the next operation raises the given error class and has no effect.

        `only` and `key` restrict which operations fail. With `times=None`, they keep failing until `heal` is called.
        With `after_the_fact`, a write takes effect and then raises `OutcomeUnknown`. Reads never raise
        `OutcomeUnknown`, and raise `Timeout` instead.
        """
        if not (isinstance(error, type) and issubclass(error, KvError)):
            raise TypeError("fail takes a class of kv_client.errors, such as Unavailable")
        if issubclass(error, OutOfBounds):
            raise Invalid("OutOfBounds can't be injected; put a value at the bound into the counter instead")
        self._native.fail(
            error.kind,
            is_unknown=issubclass(error, OutcomeUnknown),
            happens=after_the_fact,
            only=only,
            key=key,
            times=times,
        )

    def heal(self) -> None:
        """Removes all injected failures that have not been triggered yet."""
        self._native.heal()

    def advance(self, time: Time) -> None:
        """Advances the store's clock, so that keys expire and delayed messages become due without any real waiting."""
        self._native.advance(time)

    def forget_history(self) -> None:
        """Discards the change history, as a restart of all nodes does. Open snapshots get `HistoryLost`.

        So does a watch that has missed a change, unless it has `catch_up`. To make a catch-up fail too, delete a key
        and then `advance` the clock by a day.
        """
        self._native.forget_history()
