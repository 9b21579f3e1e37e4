"""The kombu channel, which publishes, consumes and settles messages."""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from kombu.transport import virtual
from kombu.utils import json

from kv_client import Conflict, Consumer, Delivery, KvError, NotFound, Topic
from kv_client._sync.consumers import hand_out
from kv_client.celery import dead, revocations
from kv_client.celery.calls import PAUSE_SECS, Feed, Verdict
from kv_client.celery.clients import worker_app
from kv_client.celery.options import check_queue_arguments
from kv_client.celery.publishing import Publish
from kv_client.celery.queues import GROUP, Binding, Queues, is_control, is_short_lived, repeatable

if TYPE_CHECKING:
    from kv_client.celery.transport import Transport

logger = logging.getLogger("kv_client.celery")

# Maximum number of messages per claim.
_CLAIM_MAX = 128
# Claimed messages that exceed the prefetch limit are released after this time.
_SURPLUS_SECS = 1
# Redelivery delay for a requeued message, by attempt number. Without a delay, the message would use up its attempts
# almost immediately.
_REQUEUE_SECS = (0.001, 0.1, 0.2, 0.5, 1, 1, 2)
# Maximum assumed clock skew between publishers and workers.
_CLOCK_SKEW_SECS = 5
# If a task has been queued for this long, check the cluster for a revocation, because Celery expires its in-memory
# revocations after a few hours.
_LONG_WAIT_SECS = 600


class Channel(virtual.Channel):
    """A kombu channel backed by kv. It implements the AMQP-style methods that kombu calls."""

    supports_fanout = True
    # Otherwise kombu would republish copies of unacknowledged messages.
    do_restore = False

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        # Keep a separate reference, because kombu clears `connection` when the channel closes.
        self._transport = connection
        self.forget()

    def forget(self) -> None:
        """Drops the channel's consumers and messages without settling them, as required in a forked child."""
        self.feeds: dict[str, Feed] = {}
        self._getters: dict[str, Consumer] = {}
        self._unacknowledged: dict[str, tuple[Topic, Delivery]] = {}

    @property
    def _queues(self) -> Queues:
        return self._transport.queues

    # Queues and bindings

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> dict[str, Any]:
        return {**arguments, **{name: value for name, value in options.items() if value is not None}}

    def _new_queue(self, queue: str, auto_delete: bool = False, arguments: Any = None, **_: Any) -> None:
        is_temporary = bool(auto_delete) or is_short_lived(queue, arguments or {})
        check_queue_arguments(queue, arguments or {}, is_temporary=is_temporary)
        self._transport.declarations.declare(queue, is_temporary=is_temporary)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        # A passive declaration must only check that the queue exists. With these options, kombu's implementation would
        # create the queue and take a lease on it.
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

        # Cancel the queue's consumers first, or they would redeclare it.
        self._getters.pop(queue, None)
        for tag in [tag for tag, feed in self.feeds.items() if feed.queue == queue]:
            self.basic_cancel(tag)
        self._transport.declarations.delete(queue)
        # Clear kombu's cache, or it would skip the next declaration of this queue.
        self._transport.client.declared_entities.clear()

    def queue_bind(self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any) -> None:
        self._transport.declarations.bind(self._binding(queue, exchange, routing_key))

    def queue_unbind(self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any) -> None:
        self._transport.declarations.unbind(self._binding(queue, exchange, routing_key))

    def _binding(self, queue: str, exchange: str | None, routing_key: str | None) -> Binding:
        exchange = exchange or "amq.direct"
        return Binding(exchange, queue, routing_key or "", self.typeof(exchange).type)

    def get_table(self, exchange: str) -> list[Any]:
        return [self.row_of(binding) for binding in self._queues.bindings(exchange)]

    def row_of(self, binding: Binding) -> Any:
        rules = self.exchange_types[binding.exchange_type]
        return rules.prepare_bind(binding.queue, binding.exchange, binding.routing_key, None)

    # Publishing

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, mandatory: bool = False, **_: Any
    ) -> None:
        if exchange and exchange.endswith(".pidbox") and not exchange.startswith("reply."):
            revocations.record(self._queues, message)

        self._inplace_augment_message(message, exchange, routing_key)
        Publish(self._transport, self, message, exchange, routing_key or "").run(is_mandatory=mandatory)

    # Consuming

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], None], consumer_tag: str, **_: Any
    ) -> None:
        # Wait for a postponed declaration if the queue doesn't exist or is a control queue, which may still contain
        # commands for this worker's predecessor.
        must_wait = queue in self._transport.declarations.postponed and (
            is_control(queue) or not self._has_queue(queue)
        )
        consumer = None if must_wait else self._consume(queue)

        feed = Feed(queue, self._queues.topic(queue), consumer, bool(no_ack), callback)
        self.feeds[consumer_tag or uuid.uuid4().hex] = feed

    def basic_cancel(self, consumer_tag: str) -> None:
        feed = self.feeds.pop(consumer_tag, None)
        if feed is not None:
            self._transport.calls.cancel(feed)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        # Flush pending settlements, so that a message that was just requeued is found.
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
        """Starts a claim on each queue for its share of the remaining prefetch capacity."""
        feeds = list(self.feeds.values())
        room = self._room() - sum(len(feed.claimed) for feed in feeds if not feed.no_ack)
        for feed in feeds:
            if feed.consumer is None:
                self._restore_feed(feed)
            elif feed.claimed:
                # Concurrent claims on several queues can exceed the prefetch limit. Release the surplus, because
                # another worker may be idle.
                if time.monotonic() > feed.claimed_at + _SURPLUS_SECS:
                    feed.claimed.clear()
            elif feed.no_ack:
                self._transport.calls.claim(feed, _CLAIM_MAX)
            elif room > 0:
                self._transport.calls.claim(feed, min(max(room // len(feeds), 1), _CLAIM_MAX))

    def _restore_feed(self, feed: Feed) -> None:
        """Redeclares a deleted queue and resumes consuming from it.

        Temporary errors are only logged. Raising them would make Celery reconnect and lose its tasks to other workers.
        """
        if time.monotonic() < feed.paused_until or feed.queue in self._transport.declarations.postponed:
            return
        try:
            with self._queues.needing_room():
                self._transport.declarations.restore(feed.queue)
            feed.consumer = self._consume(feed.queue)
        except KvError as error:
            if not (error.may_pass or isinstance(error, NotFound | Conflict)):
                raise
            logger.warning("the queue %r was deleted, and can't be declared for now: %s", feed.queue, error)
            feed.paused_until = time.monotonic() + PAUSE_SECS

    def report_dead(self) -> None:
        """Checks the consumed queues for messages that the cluster has marked dead, and reports them."""
        for feed in [feed for feed in self.feeds.values() if not feed.no_ack]:
            self._transport.calls.count_dead(feed)
            count, feed.dead = feed.dead, None
            if count is None:
                continue

            # Recheck periodically even if the count is unchanged: the messages may be different ones, or another worker
            # may have died while reporting them.
            is_stale = count > 0 and time.monotonic() > feed.reported_at + self._queues.lease
            if count == feed.reported_dead and not is_stale:
                continue

            if count > (feed.reported_dead or 0):
                logger.warning("%d messages are dead; `kv topic dead %s` lists them", count, feed.topic.name)
            feed.reported_dead = count
            feed.reported_at = time.monotonic()
            if worker_app() is not None:
                dead.report(self._queues, feed.queue, lambda value: self.Message(json.loads(value), channel=self))

    def _room(self) -> int:
        prefetch: int = self.qos.prefetch_count
        return prefetch - len(self._unacknowledged) if prefetch else _CLAIM_MAX * len(self.feeds)

    def deliver_one(self) -> bool:
        """Passes one claimed message to kombu and returns whether there was one. Raises a feed's permanent error."""
        for tag, feed in list(self.feeds.items()):
            if feed.error is not None:
                # Clear the error, so that the feed retries if the channel stays open.
                error, feed.error = feed.error, None
                raise error

            while feed.claimed and (feed.no_ack or self._room() > 0):
                native = feed.claimed.popleft()
                if not native.is_kept:
                    continue

                delivery = hand_out(native)
                if (message := self._receive(feed.queue, delivery, feed.no_ack)) is not None:
                    # Move this feed to the end, so that the other queues go first next time.
                    self.feeds[tag] = self.feeds.pop(tag)
                    # Send pending acknowledgements now, because the callback may run a long task.
                    if not feed.no_ack:
                        self._transport.calls.send()
                    self._recall_revocation(feed, delivery, message)
                    feed.callback(message)
                    return True
        return False

    def _recall_revocation(self, feed: Feed, delivery: Delivery, message: Any) -> None:
        """Looks up a task's revocation in the cluster, if the worker's in-memory revocations may not include it.

        The worker may have missed the revocation, or its copy may have expired. Other tasks don't incur a read.
        """
        headers = message.headers
        if worker_app() is None or not isinstance(headers, dict) or not isinstance(headers.get("id"), str):
            return

        published = delivery.time.timestamp() if delivery.time else 0
        listening_since = feed.began + _CLOCK_SKEW_SECS
        has_waited = published < max(listening_since, time.time() - _LONG_WAIT_SECS)

        if headers.get("parent_id") or headers.get("retries"):
            # The task's id may have been assigned, and revoked, long before another task published it.
            published = 0
        elif headers.get("eta"):
            # Tasks published by release 0.1.3 don't have this field.
            stated = message.properties.get("published")
            published = stated if isinstance(stated, float) else 0
        elif not has_waited and not headers.get("stamps"):
            return
        revocations.recall(self._queues, headers, published, listening_since)

    def _receive(self, queue: str, delivery: Delivery, no_ack: bool) -> Any:
        """Converts a delivery to a kombu message.

        Returns `None` if the payload is not a valid kombu envelope, or if this channel already holds the message.
        """
        try:
            envelope = json.loads(delivery.value)
            # The envelope's own tag is not unique, because it is the same in every queue of a fanout.
            tag = f"{queue}/{delivery.partition}/{delivery.offset}/{envelope['properties']['delivery_tag']}"
            envelope["properties"]["delivery_tag"] = tag
            envelope["properties"].setdefault("delivery_info", {})["redelivered"] = delivery.attempts > 1
            message = self.Message(envelope, channel=self)
        except Exception as error:
            _declare_dead(queue, delivery, f"it is no envelope of kombu: {error!r}")
            return None

        # After a long outage, a task may be redelivered while it is still running here. The running task then settles
        # the new delivery.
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
            pause = _REQUEUE_SECS[min(delivery.attempts, len(_REQUEUE_SECS)) - 1] if verdict == "retry_after" else 0
            self._transport.settle(topic, verdict, pause, delivery)

    def close(self) -> None:
        self._transport.adopt()
        if not self.closed:
            for tag in list(self.feeds):
                self.basic_cancel(tag)
            self.basic_recover()
            self._transport.flush()
        self.forget()
        super().close()


def _declare_dead(queue: str, delivery: Delivery, reason: str) -> None:
    logger.error("the message at offset %d of the queue %r is not delivered: %s", delivery.offset, queue, reason)
    try:
        delivery.fail(reason, dead=True)
    except KvError as error:
        logger.warning("that message will be redelivered, since it can't be declared dead: %s", error)
