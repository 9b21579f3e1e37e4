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

from kv_client import Conflict, Consumer, Delivery, Invalid, KvError, NotFound, OutcomeUnknown, Topic
from kv_client._sync.consumers import hand_out
from kv_client.celery.calls import PAUSE_SECS, Feed, Verdict
from kv_client.celery.queues import GROUP, Binding, Queues, repeatable

if TYPE_CHECKING:
    from kv_client.celery.transport import Transport

logger = logging.getLogger("kv_client.celery")

# Most messages of one claim.
_CLAIM_MAX = 128
# Messages that were claimed and find no room go back after this time.
_SURPLUS_SECS = 1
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
        self.forget()

    def forget(self) -> None:
        """Drops its consumers and messages without a verdict, as the child of a fork must."""
        self.feeds: dict[str, Feed] = {}
        self._getters: dict[str, Consumer] = {}
        self._unacknowledged: dict[str, tuple[Topic, Delivery]] = {}

    @property
    def _queues(self) -> Queues:
        return self._transport.queues

    # Queues and bindings

    def _new_queue(self, queue: str, auto_delete: bool = False, exclusive: bool = False, **_: Any) -> None:
        self._transport.declarations.declare(queue, is_temporary=bool(auto_delete), is_exclusive=bool(exclusive))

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

        # A consumer would declare its queue again.
        self._getters.pop(queue, None)
        for tag in [tag for tag, feed in self.feeds.items() if feed.queue == queue]:
            self.basic_cancel(tag)
        self._transport.declarations.delete(queue)

    def queue_bind(self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any) -> None:
        self._transport.declarations.bind(self._binding(queue, exchange, routing_key))

    def queue_unbind(self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any) -> None:
        self._transport.declarations.unbind(self._binding(queue, exchange, routing_key))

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
        feed = Feed(queue, self._queues.topic(queue), self._consume(queue), bool(no_ack), callback)
        self.feeds[consumer_tag or uuid.uuid4().hex] = feed

    def basic_cancel(self, consumer_tag: str) -> None:
        feed = self.feeds.pop(consumer_tag, None)
        if feed is not None:
            self._transport.calls.cancel(feed)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        # A message that was just requeued must be found.
        self._transport.calls.flush()

        try:
            deliveries = self._getters[queue].claim(1)
        except (KeyError, NotFound):
            self._getters[queue] = self._consume(queue)
            deliveries = self._getters[queue].claim(1)

        while deliveries:
            if (message := self._receive(queue, deliveries[0], no_ack)) is not None:
                return message
            deliveries = self._getters[queue].claim(1)
        return None

    def _consume(self, queue: str) -> Consumer:
        topic = self._queues.topic(queue)
        with repeatable():
            try:
                return topic.consume(GROUP, visibility=self._queues.visibility, hold=self._queues.hold)
            except NotFound:
                self._transport.declarations.restore(queue)
                return topic.consume(GROUP, visibility=self._queues.visibility, hold=self._queues.hold)

    def claim(self) -> None:
        """Asks each queue for its share of the room that the prefetch leaves."""
        feeds = list(self.feeds.values())
        room = self._room() - sum(len(feed.claimed) for feed in feeds if not feed.no_ack)
        for feed in feeds:
            if feed.is_queue_gone:
                self._restore_feed(feed)
            elif feed.claimed:
                # Claims in several queues may bring more than there is room for. Another worker may be idle.
                if time.monotonic() > feed.claimed_at + _SURPLUS_SECS:
                    feed.claimed.clear()
            elif feed.no_ack:
                self._transport.calls.claim(feed, _CLAIM_MAX)
            elif room > 0:
                self._transport.calls.claim(feed, min(max(room // len(feeds), 1), _CLAIM_MAX))

    def _restore_feed(self, feed: Feed) -> None:
        """Goes on with a queue that was deleted. On an error Celery would reconnect, and give its tasks away."""
        if time.monotonic() < feed.paused_until:
            return
        try:
            self._transport.declarations.restore(feed.queue)
            feed.consumer = self._consume(feed.queue)
            feed.is_queue_gone = False
            logger.warning("the queue %r was deleted, and is declared again", feed.queue)
        except KvError as error:
            if not (error.may_pass or isinstance(error, NotFound | Conflict)):
                raise
            logger.warning("the queue %r was deleted, and can't be declared for now: %s", feed.queue, error)
            feed.paused_until = time.monotonic() + PAUSE_SECS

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
                    # The callback may run a long task, and no acknowledgement must wait for that.
                    if not feed.no_ack:
                        self._transport.calls.send()
                    feed.callback(message)
                    return True
        return False

    def _receive(self, queue: str, delivery: Delivery, no_ack: bool) -> Any:
        """The message of kombu for a delivery; `None` if that is no envelope, or this channel has it already."""
        try:
            envelope = json.loads(delivery.value)
            # The tag in the envelope alone would be the same in all queues of a fanout.
            tag = f"{queue}/{delivery.partition}/{delivery.offset}/{envelope['properties']['delivery_tag']}"
            envelope["properties"]["delivery_tag"] = tag
            envelope["properties"].setdefault("delivery_info", {})["redelivered"] = delivery.attempts > 1
            message = self.Message(envelope, channel=self)
        except Exception as error:
            _declare_dead(queue, delivery, f"it is no envelope of kombu: {error!r}")
            return None

        # After a long outage a task may come again while it still runs here. That run then settles the new delivery.
        is_running = tag in self._unacknowledged
        self._unacknowledged[tag] = (self._queues.topic(queue), delivery)
        if no_ack:
            self._settle(tag, "ack")
        return None if is_running else message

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
        self._transport.adopt()
        if not self.closed:
            for tag in list(self.feeds):
                self.basic_cancel(tag)
            self.basic_recover()
            self._transport.flush()
        self.forget()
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
