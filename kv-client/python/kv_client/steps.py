"""The steps of transactions, which are the same for both kinds of client."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, Self

from kv_client._native import Step
from kv_client.arguments import Data, Time

if TYPE_CHECKING:
    from kv_client import _sync, aio


class Writes(ABC):
    """The steps that both a `Transaction` and the `Txn` of a function have. Each returns the same object."""

    @abstractmethod
    def _add(self, step: Step) -> Self: ...

    def put(self, key: Data, value: Data, *, ttl: Time | None = None, keep_ttl: bool = False) -> Self:
        """Writes a key. Without `ttl` or `keep_ttl` it becomes permanent."""
        return self._add(Step.put(key, value, ttl=ttl, keep_ttl=keep_ttl))

    def delete(self, key: Data) -> Self:
        """Deletes a key."""
        return self._add(Step.delete(key))

    def increment(self, key: Data, by: int = 1) -> Self:
        """Adds to a counter without reading it. A value that is no number fails the whole transaction."""
        return self._add(Step.increment(key, by))

    def fence(self, guard: _sync.Guard | aio.Guard) -> Self:
        """Requires that the guard still holds its lock. The store checks that, so a former holder can't write."""
        return self._add(Step.fence(_native_of(guard)))

    def publish(self, topic: _sync.Topic | aio.Topic | str, value: Data, *, key: Data | None = None) -> Self:
        """Publishes a message. A transaction publishes to one partition, and then acknowledges nothing."""
        name: Any = getattr(topic, "name", topic)
        return self._add(Step.publish(name, value, key))

    def ack(self, delivery: _sync.Delivery | aio.Delivery) -> Self:
        """Acknowledges a delivery, or fails with `Conflict`. So the writes happen once for each message."""
        step = Step.ack(_native_of(delivery))
        delivery._note_settled()
        return self._add(step)


class Transaction(Writes):
    """Requirements, reads and writes for `Client.transact`, which runs them at one moment or not at all.

    A transaction has at most 128 keys and 2 MiB, and writes each key at most once. It is fastest if all its keys have
    one hash tag, as in `{user7}.name` and `{user7}.mail`.
    """

    def __init__(self) -> None:
        self._steps: list[Step] = []

    def _add(self, step: Step) -> Self:
        self._steps.append(step)
        return self

    def require(self, key: Data, revision: int) -> Self:
        """Requires that the key is at this revision."""
        return self._add(Step.require(key, revision))

    def require_absent(self, key: Data) -> Self:
        """Requires that the key is absent."""
        return self.require(key, 0)

    def get(self, key: Data) -> Self:
        """Reads a key as it is before the transaction's writes. The result is in `Committed.reads`."""
        return self._add(Step.get(key))


def _native_of(wrapper: object) -> Any:
    # The native module raises the `TypeError` for any other object.
    return getattr(wrapper, "_native", wrapper)
