"""Transaction builders, shared by the blocking and asyncio clients."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, Self

from kv_client._native import Step
from kv_client.arguments import Data, Time

if TYPE_CHECKING:
    from kv_client import _sync, aio


class Writes(ABC):
    """The operations common to `Transaction` and `Txn`. Each method returns `self`, so calls can be chained."""

    @abstractmethod
    def _add(self, step: Step) -> Self: ...

    def put(self, key: Data, value: Data, *, ttl: Time | None = None, keep_ttl: bool = False) -> Self:
        """Sets the value of a key. With neither `ttl` nor `keep_ttl`, the key becomes permanent.

        With `keep_ttl`, the whole transaction fails with `Conflict` if the key doesn't exist.
        """
        return self._add(Step.put(key, value, ttl=ttl, keep_ttl=keep_ttl))

    def delete(self, key: Data) -> Self:
        """Deletes a key."""
        return self._add(Step.delete(key))

    def increment(
        self,
        key: Data,
        by: int = 1,
        *,
        at_least: int | None = None,
        at_most: int | None = None,
        ttl: Time | None = None,
    ) -> Self:
        """Adds `by` to a counter without reading it. If the value is not a number, the whole transaction fails.

        `at_least` and `at_most` are the same as for `Client.increment`. If a bound is violated, the whole transaction
        fails with `OutOfBounds`. A transaction function runs again only if a key that it read has also changed.

        `ttl` only applies if the increment creates the counter. Without it, an expired counter comes back permanent.

        If a transaction function increments a key several times, the bounds apply to the sum of the increments. The
        bounds and `ttl` must be the same each time, or the transaction fails with `Invalid`.
        """
        return self._add(Step.increment(key, by, at_least=at_least, at_most=at_most, ttl=ttl))

    def fence(self, guard: _sync.Guard | aio.Guard) -> Self:
        """Requires that `guard` still holds its lock. The store checks this, so a former holder cannot write.

        Never put the lock's own key. The holder would lose the lock, and a put without a `ttl` makes the key permanent,
        which blocks every later contender until someone deletes the key.
        """
        return self._add(Step.fence(_native_of(guard)))

    def publish(self, topic: _sync.Topic | aio.Topic | str, value: Data, *, key: Data | None = None) -> Self:
        """Publishes a message as part of the transaction.

        A transaction can publish to only one partition, and cannot both publish and acknowledge messages.
        """
        name: Any = getattr(topic, "name", topic)
        return self._add(Step.publish(name, value, key, getattr(topic, "_client", None)))

    def ack(self, delivery: _sync.Delivery | aio.Delivery) -> Self:
        """Acknowledges a delivery as part of the transaction, so that the writes are applied once per message.

        If the delivery can no longer be acknowledged, the transaction fails with `Conflict`.
        """
        step = Step.ack(_native_of(delivery))
        delivery._note_settled()
        return self._add(step)


class Transaction(Writes):
    """A set of requirements, reads and writes that `Client.transact` executes atomically.

    A transaction is limited to 128 keys and 2 MiB, and can write each key at most once. It is fastest if all its keys
    share a hash tag, for example `{user7}.name` and `{user7}.mail`.
    """

    def __init__(self) -> None:
        self._steps: list[Step] = []

    def _add(self, step: Step) -> Self:
        self._steps.append(step)
        return self

    def require(self, key: Data, revision: int) -> Self:
        """Makes the transaction conditional on `key` having the given revision."""
        return self._add(Step.require(key, revision))

    def require_absent(self, key: Data) -> Self:
        """Makes the transaction conditional on `key` not existing."""
        return self.require(key, 0)

    def require_empty(self, prefix: Data = b"", *, start: Data | None = None, end: Data | None = None) -> Self:
        """Makes the transaction conditional on a range having no keys. The range must lie within one hash tag."""
        return self._add(Step.require_empty((prefix, start, end)))

    def get(self, key: Data) -> Self:
        """Reads a key as it was before the transaction's writes. The result is returned in `Committed.reads`."""
        return self._add(Step.get(key))


def _native_of(wrapper: object) -> Any:
    # Pass any other object through, so that the native module raises the `TypeError`.
    return getattr(wrapper, "_native", wrapper)
