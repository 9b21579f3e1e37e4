"""A channel of kombu: it publishes, consumes and settles."""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from kombu.transport import virtual
from kombu.utils import json

from kv_client import Consumer, Delivery, Guard, Invalid, KvError, NotFound, OutcomeUnknown, Topic
from kv_client._sync.consumers import hand_out
from kv_client.celery.calls import Feed, Verdict, queue_gone
from kv_client.celery.queues import GROUP, Binding, Queues

if TYPE_CHECKING:
    from kv_client.celery.transport import Transport

logger = logging.getLogger("kv_client.celery")

# Most messages of one claim.
_CLAIM_MAX = 128
# A task that is due within this time waits in its worker, and any other in its shard.
_DELAY_MIN_SECS = 1


class Channel(virtual.Channel):
    """Its methods are those of AMQP, which kombu calls."""

    supports_fanout = True
    # kombu would publish copies of the messages that are not acknowledged.
    do_restore = False

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        # kombu clears `connection` when the channel closes.
        self._transport = connection
        self._queues: Queues = connection.queues

        self.feeds: dict[str, Feed] = {}
        self._getters: dict[str, Consumer] = {}
        self._unacknowledged: dict[str, tuple[Topic, Delivery]] = {}
        self._leases: dict[str, Guard] = {}
        self._exchanges_of_leased: dict[str, set[str]] = {}

    # Queues and bindings

    def _new_queue(self, queue: str, auto_delete: bool = False, **_: Any) -> None:
        if auto_delete and queue not in self._leases:
            self._leases[queue] = self._queues.take_lease(queue)
            self._exchanges_of_leased[queue] = set()
        self._queues.create(queue, is_temporary=auto_delete)

    def retake_leases(self) -> None:
        """Replaces the leases that a long outage has ended."""
        for queue, lease in list(self._leases.items()):
            if lease.is_lost:
                self._leases[queue] = self._queues.take_lease(queue)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        # A passive declaration only looks. kombu's own would create the queue, and take a lease on it.
        return super().queue_declare(queue, passive, **({} if passive else options))

    def _has_queue(self, queue: str, **_: Any) -> bool:
        return self._queues.size(queue) is not None

    def _size(self, queue: str) -> int:
        return self._queues.size(queue) or 0

    def _purge(self, queue: str) -> int:
        return self._queues.purge(queue)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        if if_empty and self._size(queue):
            return
        self._queues.delete(queue, self._exchanges_of_leased.pop(queue, None))
        self._leases.pop(queue, None)
        self._getters.pop(queue, None)

    def queue_bind(self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any) -> None:
        binding = self._binding(queue, exchange, routing_key)
        self._exchanges_of_leased.get(queue, set()).add(binding.exchange)
        self._queues.bind(binding)

    def queue_unbind(self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any) -> None:
        self._queues.unbind(self._binding(queue, exchange, routing_key))

    def _binding(self, queue: str, exchange: str | None, routing_key: str | None) -> Binding:
        exchange = exchange or "amq.direct"
        return Binding(exchange, queue, routing_key or "", self.typeof(exchange).type)

    def get_table(self, exchange: str) -> list[Any]:
        return [self._row_of(binding) for binding in self._queues.bindings(exchange)]

    def _row_of(self, binding: Binding) -> Any:
        rules = self.exchange_types[binding.exchange_type]
        return rules.prepare_bind(binding.queue, binding.exchange, binding.routing_key, None)

    # Publishing

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **_: Any) -> None:
        self._inplace_augment_message(message, exchange, routing_key)
        envelope = json.dumps(message)
        delay = _delay_of(message["headers"])

        if exchange:
            self._publish_to_bound(self._route(exchange, routing_key or ""), envelope, delay)
            return

        topic = self._queues.topic(routing_key)
        try:
            topic.publish(envelope, delay=delay)
        except NotFound:
            self._queues.create(routing_key)
            topic.publish(envelope, delay=delay)

    def _route(self, exchange: str, routing_key: str) -> set[str]:
        # A binding knows the type of its exchange, which this connection may never have declared.
        queues = set()
        for binding in self._queues.bindings(exchange):
            rules = self.exchange_types[binding.exchange_type]
            queues |= rules.lookup([self._row_of(binding)], exchange, routing_key, None)
        return queues

    def _publish_to_bound(self, queues: set[str], envelope: str, delay: float | None) -> None:
        is_stored = False
        for queue in sorted(queues):
            try:
                self._queues.topic(queue).publish(envelope, delay=delay)
                is_stored = True
            except NotFound:
                # The queue is being deleted.
                continue
            except KvError as error:
                # Celery's retry would store a second copy in the earlier queues.
                if is_stored:
                    raise OutcomeUnknown(f"{error}; the message has reached only some of its queues") from error
                raise

    # Consuming

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], None], consumer_tag: str, **_: Any
    ) -> None:
        self.feeds[consumer_tag or uuid.uuid4().hex] = Feed(queue, self._consume(queue), bool(no_ack), callback)

    def basic_cancel(self, consumer_tag: str) -> None:
        feed = self.feeds.pop(consumer_tag, None)
        if feed is not None:
            self._transport.calls.cancel(feed)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        # A message that was just requeued must be found.
        self._transport.calls.flush()

        if queue not in self._getters:
            self._getters[queue] = self._consume(queue)
        while deliveries := self._getters[queue].claim(1):
            if (message := self._receive(queue, deliveries[0], no_ack)) is not None:
                return message
        return None

    def _consume(self, queue: str) -> Consumer:
        try:
            return self._queues.topic(queue).consume(GROUP, visibility=self._queues.visibility, hold=self._queues.hold)
        except NotFound as error:
            raise queue_gone(queue) from error

    def claim(self) -> None:
        """Asks each queue for its share of the room that the prefetch leaves."""
        feeds = list(self.feeds.values())
        room = self._room() - sum(len(feed.claimed) for feed in feeds if not feed.no_ack)
        for feed in feeds:
            if feed.no_ack and not feed.claimed:
                self._transport.calls.claim(feed, _CLAIM_MAX)
            elif not feed.no_ack and room > 0:
                self._transport.calls.claim(feed, min(max(room // len(feeds), 1), _CLAIM_MAX))

    def _room(self) -> int:
        prefetch: int = self.qos.prefetch_count
        return prefetch - len(self._unacknowledged) if prefetch else _CLAIM_MAX * len(self.feeds)

    def deliver_one(self) -> bool:
        """Gives kombu a claimed message, and says whether there was one. Raises the error of a feed that has ended."""
        for tag, feed in list(self.feeds.items()):
            if feed.error is not None:
                # A channel that lives on tries again.
                error, feed.error = feed.error, None
                raise error

            while feed.claimed and (feed.no_ack or self._room() > 0):
                native = feed.claimed.popleft()
                message = self._receive(feed.queue, hand_out(native), feed.no_ack) if native.is_kept else None
                if message is not None:
                    # The other queues go first next time.
                    self.feeds[tag] = self.feeds.pop(tag)
                    feed.callback(message)
                    return True
        return False

    def _receive(self, queue: str, delivery: Delivery, no_ack: bool) -> Any:
        """The message of kombu for a delivery; `None` if that is no envelope."""
        try:
            envelope = json.loads(delivery.value)
            # The tag in the envelope would be the same for each delivery of the message.
            envelope["properties"]["delivery_tag"] = delivery.id
            envelope["properties"].setdefault("delivery_info", {})["redelivered"] = delivery.attempts > 1
            message = self.Message(envelope, channel=self)
        except Exception as error:
            _declare_dead(queue, delivery, f"it is no envelope of kombu: {error!r}")
            return None

        self._unacknowledged[delivery.id] = (self._queues.topic(queue), delivery)
        if no_ack:
            self._settle(delivery.id, "ack")
        return message

    # Settling

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        tags = list(self._unacknowledged) if multiple else []
        earlier = tags[: tags.index(delivery_tag)] if delivery_tag in tags else []
        for tag in [*earlier, delivery_tag]:
            self._settle(tag, "ack")

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        self._settle(delivery_tag, "retry_after" if requeue else "ack")

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in list(self._unacknowledged):
            self._settle(tag, "release")

    def _settle(self, tag: str, verdict: Verdict) -> None:
        if held := self._unacknowledged.pop(tag, None):
            topic, delivery = held
            self._transport.settle(topic, verdict, delivery)

    def close(self) -> None:
        # A pool closes the channels that a fork has inherited. Their messages still belong to the parent.
        if not self.closed and not self._transport.is_inherited:
            for tag in list(self.feeds):
                self.basic_cancel(tag)
            self.basic_recover()
            self._transport.flush()

        # Dropping a lease releases it, and a later sweep deletes its queue.
        self._leases.clear()
        self._getters.clear()
        super().close()


def _delay_of(headers: dict[str, Any]) -> float | None:
    """The time for which the shard holds a task back. In workers, such tasks would fill the group's pending places."""
    try:
        eta = datetime.fromisoformat(headers["eta"])
        # Celery takes a time without a zone for UTC.
        delay = eta.replace(tzinfo=eta.tzinfo or UTC).timestamp() - time.time()
    except (KeyError, TypeError, ValueError):
        return None
    return delay if "task" in headers and delay > _DELAY_MIN_SECS else None


def _declare_dead(queue: str, delivery: Delivery, reason: str) -> None:
    logger.error("the message at offset %d of the queue %r is not delivered: %s", delivery.offset, queue, reason)
    try:
        delivery.fail(reason, dead=True)
    except Invalid:
        # A cluster below level 4 refuses that. There the message comes again until it has used up its attempts.
        pass
    except KvError as error:
        logger.warning("that message comes again, since it can't be declared dead: %s", error)
