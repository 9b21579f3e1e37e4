"""Stores a message in the queues to which its exchange leads."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from kombu.utils import json

from kv_client import KvError, NotFound, OutcomeUnknown
from kv_client.celery.queues import Binding, is_control

if TYPE_CHECKING:
    from kv_client.celery.channel import Channel
    from kv_client.celery.transport import Transport

logger = logging.getLogger("kv_client.celery")

# A task that is due within this time waits in its worker, and any other in its shard.
_DELAY_MIN_SECS = 1


class Publish:
    """One message on its way."""

    def __init__(
        self, transport: Transport, channel: Channel, message: dict[str, Any], exchange: str, routing_key: str
    ) -> None:
        self._queues = transport.queues
        self._declarations = transport.declarations
        self._channel = channel
        self._exchange = exchange
        self._routing_key = routing_key

        self._task = message["headers"].get("task")
        self._delay = _delay_of(message["headers"])
        # The cluster dates a delayed message with the time at which it is due.
        if message["headers"].get("eta"):
            message["properties"]["published"] = time.time()
        self._envelope = json.dumps(message)

    def run(self, *, is_mandatory: bool) -> None:
        if not self._exchange:
            self._store(self._routing_key)
            return

        bindings = self._queues.bindings(self._exchange)
        queues = self._matching(bindings)
        if self._task:
            queues |= self._restore_declared(queues)
        if self._store_in_all(queues) or not (self._task or is_mandatory):
            return

        # A broadcast may have no listeners. Celery does not declare its exchange, so an unknown one may be a fanout.
        declared = self._channel.state.exchanges.get(self._exchange, {})
        exchange_type = bindings[0].exchange_type if bindings else declared.get("type", "fanout")
        cause = f"no queue is bound to the exchange {self._exchange!r} for the routing key {self._routing_key!r}"
        if is_mandatory or exchange_type != "fanout":
            raise NotFound(f"{cause}, so nothing was stored; declare the queue, or correct the route")
        logger.warning("%s, so no worker gets the task %s", cause, self._task)

    def _matching(self, bindings: Iterable[Binding]) -> set[str]:
        # A binding knows the type of its exchange, which this connection may never have declared.
        queues = set()
        for binding in bindings:
            rules = self._channel.exchange_types[binding.exchange_type]
            queues |= rules.lookup([self._channel.row_of(binding)], self._exchange, self._routing_key, None)
        return queues

    def _restore_declared(self, bound: set[str]) -> set[str]:
        """Celery declares a task's queue at each publish, but kombu skips that after a connection's first time."""
        missing = self._matching(self._declarations.bindings(self._exchange)) - bound
        lost = {queue for queue in missing if not bound or self._queues.size(queue) is None}
        for queue in lost:
            self._declarations.restore(queue)
        return lost

    def _store_in_all(self, queues: set[str]) -> bool:
        is_stored = False
        for queue in sorted(queues):
            try:
                is_stored |= self._store_control(queue) if is_control(queue) else self._store(queue)
            except KvError as error:
                # Celery's retry would store a second copy in the earlier queues.
                if is_stored:
                    raise OutcomeUnknown(f"{error}; the message has reached only some of its queues") from error
                raise
        return is_stored

    def _store_control(self, queue: str) -> bool:
        # A worker sends events from its event loop, so a full disk must not make each of them wait.
        with suppress(NotFound), self._queues.needing_room():
            self._queues.topic(queue).publish(self._envelope)
            return True
        return False

    def _store(self, queue: str) -> bool:
        topic = self._queues.topic(queue)
        try:
            topic.publish(self._envelope, delay=self._delay)
        except NotFound:
            # A queue that is deleted through kombu loses its bindings first. Any other has only lost its topic.
            if self._exchange and queue not in self._matching(self._queues.bindings(self._exchange)):
                return False
            self._queues.create(queue)
            topic.publish(self._envelope, delay=self._delay)
        return True


def _delay_of(headers: dict[str, Any]) -> float | None:
    """The time for which the shard holds a task back. In workers, such tasks would fill the group's pending places."""
    try:
        eta = datetime.fromisoformat(headers["eta"])
        # Celery takes a time without a zone for UTC.
        delay = eta.replace(tzinfo=eta.tzinfo or UTC).timestamp() - time.time()
    except (KeyError, TypeError, ValueError):
        return None
    return delay if "task" in headers and delay > _DELAY_MIN_SECS else None
