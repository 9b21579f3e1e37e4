"""Tracks a connection's in-flight claims and settlements. They share one waiter, and need no Python thread."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal

from kv_client import Consumer, Delivery, KvError, NotFound, Topic, _native
from kv_client._blocking import run
from kv_client._waiter import Waiter
from kv_client.celery.queues import GROUP
from kv_client.results import status_of

logger = logging.getLogger("kv_client.celery")

Verdict = Literal["ack", "retry_after", "release"]

# Maximum time that a claim waits for messages. After that, the prefetch capacity it was sized for may be gone.
_CLAIM_WAIT_SECS = 1
# Backoff after a failed call.
PAUSE_SECS = 1
# Batching delay. Each claim and each settlement costs an fsync on the nodes, so the consumer pauses this long after a
# claim that emptied its queue, and buffers acknowledgements for the same time. A steady stream of tasks then shares
# those fsyncs. Claims are not delayed while there is a backlog.
_GATHER_SECS = 0.02
# Interval at which a consumer counts its queue's dead messages.
_DEAD_COUNT_SECS = 5


@dataclass(eq=False)
class Feed:
    """The state of a channel's consumer for one queue."""

    queue: str
    topic: Topic
    consumer: Consumer | None
    """The kv consumer, or `None` while the queue is deleted or not yet declared."""
    no_ack: bool
    callback: Callable[[Any], None]
    claimed: deque[_native.Delivery] = field(default_factory=deque)
    """Claimed deliveries that have not been passed to kombu yet."""
    claimed_at: float = 0
    claim: int | None = None
    """The waiter's call number for the claim in flight, if there is one."""
    count: int = 0
    """Number of messages requested by the claim in flight."""
    paused_until: float = 0
    began: float = field(default_factory=time.time)
    dead: int | None = None
    """The latest count of dead messages, or `None` once the channel has processed it."""
    next_dead_count: float = 0
    reported_dead: int | None = None
    """Number of dead messages at the time of the last report."""
    reported_at: float = 0
    error: Exception | None = None
    """A permanent error from a claim, which the connection will raise."""


@dataclass(eq=False)
class _DeadCount:
    feed: Feed


@dataclass(eq=False)
class _Settlement:
    """A batch of deliveries to settle in the same way, for example by acknowledging them.

    The native runtime keeps them hidden from other workers until the settlement reaches the cluster.
    """

    topic: Topic
    verdict: Verdict
    pause: float
    deliveries: list[Delivery] = field(default_factory=list)
    is_repeated: bool = False

    def call(self) -> _native.Call[list[str]]:
        ids = [delivery.id for delivery in self.deliveries]
        return _native.settle(self.topic._client, (self.topic.name, GROUP), ids, self.verdict, self.pause)

    def report_late(self, late: list[str]) -> None:
        # A retry is reported as late if the first attempt succeeded, so don't warn about retries.
        if late and self.verdict == "ack" and not self.is_repeated:
            message = "%d acknowledgements in %s came too late; their tasks were purged, or run twice"
            logger.warning(message, len(late), self.topic.name)


class Calls:
    """The in-flight calls of one connection.

    Only the consuming thread may call `claim` and `collect`. Worker pools may call `settle` from any thread.
    """

    def __init__(self) -> None:
        self.waiter = Waiter(blocks=False)
        self._lock = threading.RLock()
        self._under_way: dict[int, Feed | _Settlement | _DeadCount] = {}
        self._unsent: dict[tuple[str, Verdict, float], _Settlement] = {}
        self._paused_until = 0.0
        self._gathered_until: float | None = None

    def claim(self, feed: Feed, count: int) -> None:
        """Starts a claim, unless the feed already has one in flight or is paused."""
        is_paused = feed.error is not None or time.monotonic() < feed.paused_until
        if feed.consumer is None or feed.claim is not None or is_paused:
            return

        with self._lock:
            # Don't claim while a settlement is being retried. After an outage, the claim could overtake a task's
            # acknowledgement and run the task again.
            calls = [*self._unsent.values(), *self._under_way.values()]
            repeated = (call for call in calls if isinstance(call, _Settlement) and call.is_repeated)
            if not any(settlement.topic.name == feed.topic.name for settlement in repeated):
                feed.claim = self.waiter.calls.start(feed.consumer._native.claim(count, _CLAIM_WAIT_SECS))
                feed.count = count
                self._under_way[feed.claim] = feed

    def count_dead(self, feed: Feed) -> None:
        """Starts counting the feed's dead messages, if a count is due."""
        if time.monotonic() >= feed.next_dead_count:
            feed.next_dead_count = time.monotonic() + _DEAD_COUNT_SECS
            with self._lock:
                number = self.waiter.calls.start(_native.describe_topic(feed.topic._client, feed.topic.name))
                self._under_way[number] = _DeadCount(feed)

    def cancel(self, feed: Feed) -> None:
        """Cancels a feed's claim, closes its consumer, and releases the deliveries not yet passed to kombu."""
        with self._lock:
            if feed.claim is not None:
                self.waiter.calls.cancel(feed.claim)
                del self._under_way[feed.claim]
                feed.claim = None
        feed.claimed.clear()
        if feed.consumer is not None:
            feed.consumer.close()

    def settle(
        self, topic: Topic, verdict: Verdict, pause: float, deliveries: list[Delivery], *, is_repeated: bool = False
    ) -> None:
        """Queues a settlement for the next call to `send`."""
        with self._lock:
            settlement = self._unsent.setdefault((topic.name, verdict, pause), _Settlement(topic, verdict, pause))
            settlement.deliveries += deliveries
            settlement.is_repeated |= is_repeated

    def send_soon(self) -> None:
        """Starts the batching delay for queued settlements, or calls `send` if that delay has elapsed."""
        with self._lock:
            if self._gathered_until is None and self._unsent:
                self._gathered_until = self.wake_after(_GATHER_SECS)
            elif self._gathered_until is not None and time.monotonic() >= self._gathered_until:
                self.send()

    def wake_after(self, secs: float) -> float:
        """Makes the waiter's socket readable after `secs` seconds, and returns that time on the monotonic clock."""
        moment = time.monotonic() + secs
        self.waiter.calls.start(_native.sleep(secs))
        return moment

    def send(self) -> None:
        """Starts sending the queued settlements, unless sending is paused after a failure."""
        with self._lock:
            self._gathered_until = None
            while self._unsent and time.monotonic() >= self._paused_until:
                key, settlement = next(iter(self._unsent.items()))
                self._under_way[self.waiter.calls.start(settlement.call())] = settlement
                del self._unsent[key]

    def collect(self, timeout: float) -> None:
        """Processes the results of completed calls, waiting up to `timeout` seconds for a call to complete."""
        self.waiter.socket.settimeout(timeout)
        try:
            ended = self.waiter.take()
        except (BlockingIOError, TimeoutError):
            return

        with self._lock:
            for number, has_succeeded, result in ended:
                # There is no owner for a `wake_after` timer, or for a call that another thread just cancelled.
                owner = self._under_way.pop(number, None)
                if isinstance(owner, Feed):
                    self._end_claim(owner, has_succeeded, result)
                elif isinstance(owner, _Settlement):
                    self._end_settlement(owner, has_succeeded, result)
                elif owner is not None and has_succeeded:
                    # A failed count doesn't need to be reported, because the feed's claims get the same error.
                    group = status_of(owner.feed.topic.name, result).groups.get(GROUP)
                    owner.feed.dead = None if group is None else group.dead

    def _end_claim(self, feed: Feed, has_succeeded: bool, result: Any) -> None:
        feed.claim = None
        if has_succeeded:
            feed.claimed.extend(result)
            feed.claimed_at = time.monotonic()

            # Don't pause for control messages, which are consumed without acknowledgements. A pause would let a task
            # overtake its revocation.
            if 0 < len(result) < feed.count and not feed.no_ack:
                feed.paused_until = self.wake_after(_GATHER_SECS)
        elif isinstance(result, NotFound):
            logger.warning("the queue %r was deleted, and is declared again", feed.queue)
            feed.consumer = None
        elif isinstance(result, KvError) and result.may_pass:
            # Retry on this connection, because reconnecting would hand the running tasks to other workers.
            logger.warning("the queue %r can't be read for now: %s", feed.queue, result)
            feed.paused_until = time.monotonic() + PAUSE_SECS
        else:
            feed.error = result

    def _end_settlement(self, settlement: _Settlement, has_succeeded: bool, result: Any) -> None:
        if has_succeeded:
            settlement.report_late(result)
        elif isinstance(result, KvError) and result.may_pass:
            logger.warning("a settlement in %s failed, and will be retried: %s", settlement.topic.name, result)
            self.settle(settlement.topic, settlement.verdict, settlement.pause, settlement.deliveries, is_repeated=True)
            self._paused_until = time.monotonic() + PAUSE_SECS
        elif not isinstance(result, NotFound):
            logger.error(
                "a settlement in %s failed, so its tasks will be redelivered: %s", settlement.topic.name, result
            )

    def flush(self) -> None:
        """Sends all outstanding settlements and waits for them. A settlement that fails here is not retried."""
        with self._lock:
            settlements = list(self._unsent.values())
            self._unsent.clear()

            # Another thread may be waiting on the socket, so cancel in-flight settlements and resend them with a
            # separate waiter.
            for number, owner in list(self._under_way.items()):
                if isinstance(owner, _Settlement):
                    self.waiter.calls.cancel(number)
                    del self._under_way[number]
                    owner.is_repeated = True
                    settlements.append(owner)

        for settlement in settlements:
            try:
                settlement.report_late(run(settlement.call()))
            except NotFound:
                pass
            except KvError as error:
                logger.warning(
                    "a settlement in %s failed, so its tasks may be redelivered: %s", settlement.topic.name, error
                )
