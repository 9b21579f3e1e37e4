"""Routes a message through its exchange and stores it in the matching queues."""

from __future__ import annotations

import logging
import time
import traceback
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

# A task that is due within this time waits in the worker. A task that is due later is delayed by the shard.
_DELAY_MIN_SECS = 1


class Publish:
    """The operation of publishing one message."""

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
        # The cluster timestamps a delayed message with its due time, so record the time of publication separately.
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

        # Only a broadcast may have no listeners.
        declared = self._channel.state.exchanges.get(self._exchange, {})
        exchange_type = bindings[0].exchange_type if bindings else declared.get("type") or _sender_type(self._exchange)
        cause = f"no queue is bound to the exchange {self._exchange!r} for the routing key {self._routing_key!r}"
        if is_mandatory or exchange_type != "fanout":
            raise NotFound(f"{cause}, so nothing was stored; correct the route, or add `queue` to it to declare one")
        logger.warning("%s, so no worker gets the task %s", cause, self._task)

    def _matching(self, bindings: Iterable[Binding]) -> set[str]:
        # Use the exchange type stored in each binding, because this connection may never have declared the exchange.
        queues = set()
        for binding in bindings:
            rules = self._channel.exchange_types[binding.exchange_type]
            queues |= rules.lookup([self._channel.row_of(binding)], self._exchange, self._routing_key, None)
        return queues

    def _restore_declared(self, bound: set[str]) -> set[str]:
        """Restores any matching queues that this connection declared but that were lost, and returns their names.

        Celery declares a task's queue on every publish, but kombu only does so the first time on each connection.
        """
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
                # Report an unknown outcome, because a retry by Celery would store duplicates in the earlier queues.
                if is_stored:
                    raise OutcomeUnknown(f"{error}; the message has reached only some of its queues") from error
                raise
        return is_stored

    def _store_control(self, queue: str) -> bool:
        # A worker sends events from its event loop, so fail fast on a full disk instead of blocking for each event.
        with suppress(NotFound), self._queues.needing_room():
            self._queues.topic(queue).publish(self._envelope)
            return True
        return False

    def _store(self, queue: str) -> bool:
        topic = self._queues.topic(queue)
        try:
            topic.publish(self._envelope, delay=self._delay)
        except NotFound:
            # Deleting a queue through kombu removes its bindings first. If the queue is still bound, only its topic was
            # deleted, so recreate it.
            if self._exchange and queue not in self._matching(self._queues.bindings(self._exchange)):
                return False
            self._queues.create(queue)
            topic.publish(self._envelope, delay=self._delay)
        return True


def _sender_type(exchange: str) -> str | None:
    """Returns an exchange's type according to the Celery call that is sending a task, or `None` if it is unknown.

    Celery doesn't declare a `Broadcast` queue or its exchange, and passes only the exchange's name to kombu and to
    signals. The call's own frame is thus the only place that distinguishes a broadcast from a mistyped exchange.
    `current_app` won't do: it is a different application in most threads, and the queue may not be in `task_queues`.
    """
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code.co_name == "send_task_message":
            call = frame.f_locals
            queues = [call.get("queue"), *call.get("queues", {}).values()]
            exchanges: list[Any] = [call.get("exchange"), *(queue.exchange for queue in queues if queue)]
            return next((one.type for one in exchanges if getattr(one, "name", None) == exchange), None)
    return None


def _delay_of(headers: dict[str, Any]) -> float | None:
    """Returns the number of seconds for which the shard should delay a task, or `None` for no delay.

    If such tasks waited in workers instead, they would use up the group's limit on pending messages.
    """
    try:
        eta = datetime.fromisoformat(headers["eta"])
        # Celery interprets a naive datetime as UTC.
        delay = eta.replace(tzinfo=eta.tzinfo or UTC).timestamp() - time.time()
    except (KeyError, TypeError, ValueError):
        return None
    return delay if "task" in headers and delay > _DELAY_MIN_SECS else None
