"""The calls that a connection has under way: claims and settlements, on one waiter and without a thread of Python."""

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

# A claim waits only so long, since the room for which it has asked may be gone by then.
_CLAIM_WAIT_SECS = 1
# The pause after a call that has failed.
PAUSE_SECS = 1
# Each claim and each settlement costs the nodes a sync. So a claim that has emptied its queue is followed by this
# pause, and acknowledgements wait as long. A steady stream of tasks then shares those syncs. A backlog meets no pause.
_GATHER_SECS = 0.02
# A consumer counts the dead messages of its queue so often.
_DEAD_COUNT_SECS = 5


@dataclass(eq=False)
class Feed:
    """The consumer of one queue."""

    queue: str
    topic: Topic
    consumer: Consumer | None
    """`None` while the queue is deleted, or not declared yet."""
    no_ack: bool
    callback: Callable[[Any], None]
    claimed: deque[_native.Delivery] = field(default_factory=deque)
    """The deliveries that kombu has not got yet."""
    claimed_at: float = 0
    claim: int | None = None
    """The number of the claim that is under way."""
    count: int = 0
    """The number of messages for which that claim has asked."""
    paused_until: float = 0
    began: float = field(default_factory=time.time)
    dead: int | None = None
    """The result of a count of dead messages, until the channel has taken it."""
    next_dead_count: float = 0
    reported_dead: int | None = None
    """The number of dead messages at the last report."""
    reported_at: float = 0
    error: Exception | None = None
    """An error that can't pass. The connection raises it."""


@dataclass(eq=False)
class _DeadCount:
    feed: Feed


@dataclass(eq=False)
class _Settlement:
    """One verdict for some deliveries. The runtime keeps them from other workers until it has arrived."""

    topic: Topic
    verdict: Verdict
    pause: float
    deliveries: list[Delivery] = field(default_factory=list)
    is_repeated: bool = False

    def call(self) -> _native.Call[list[str]]:
        ids = [delivery.id for delivery in self.deliveries]
        return _native.settle(self.topic._client, (self.topic.name, GROUP), ids, self.verdict, self.pause)

    def report_late(self, late: list[str]) -> None:
        # A repetition is late if the first try has arrived.
        if late and self.verdict == "ack" and not self.is_repeated:
            message = "%d acknowledgements in %s came too late; their tasks were purged, or run twice"
            logger.warning(message, len(late), self.topic.name)


class Calls:
    """Only the thread that consumes may claim and collect. Pools may settle from any thread."""

    def __init__(self) -> None:
        self.waiter = Waiter(blocks=False)
        self._lock = threading.RLock()
        self._under_way: dict[int, Feed | _Settlement | _DeadCount] = {}
        self._unsent: dict[tuple[str, Verdict, float], _Settlement] = {}
        self._paused_until = 0.0
        self._gathered_until: float | None = None

    def claim(self, feed: Feed, count: int) -> None:
        """Begins a claim, unless the feed has one under way or has to pause."""
        is_paused = feed.error is not None or time.monotonic() < feed.paused_until
        if feed.consumer is None or feed.claim is not None or is_paused:
            return

        with self._lock:
            # After an outage a claim could overtake the acknowledgement of a task, and so run that task again.
            calls = [*self._unsent.values(), *self._under_way.values()]
            repeated = (call for call in calls if isinstance(call, _Settlement) and call.is_repeated)
            if not any(settlement.topic.name == feed.topic.name for settlement in repeated):
                feed.claim = self.waiter.calls.start(feed.consumer._native.claim(count, _CLAIM_WAIT_SECS))
                feed.count = count
                self._under_way[feed.claim] = feed

    def count_dead(self, feed: Feed) -> None:
        """Begins a count of the feed's dead messages, if one is due."""
        if time.monotonic() >= feed.next_dead_count:
            feed.next_dead_count = time.monotonic() + _DEAD_COUNT_SECS
            with self._lock:
                number = self.waiter.calls.start(_native.describe_topic(feed.topic._client, feed.topic.name))
                self._under_way[number] = _DeadCount(feed)

    def cancel(self, feed: Feed) -> None:
        """Ends the claims of a feed. The deliveries that kombu has not got are released."""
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
        """Adds a verdict to those that the next `send` takes."""
        with self._lock:
            settlement = self._unsent.setdefault((topic.name, verdict, pause), _Settlement(topic, verdict, pause))
            settlement.deliveries += deliveries
            settlement.is_repeated |= is_repeated

    def send_soon(self) -> None:
        """The same as `send`, once further verdicts have had time to join."""
        with self._lock:
            if self._gathered_until is None and self._unsent:
                self._gathered_until = self.wake_after(_GATHER_SECS)
            elif self._gathered_until is not None and time.monotonic() >= self._gathered_until:
                self.send()

    def wake_after(self, secs: float) -> float:
        """Makes the socket readable after this time, and returns that moment."""
        moment = time.monotonic() + secs
        self.waiter.calls.start(_native.sleep(secs))
        return moment

    def send(self) -> None:
        """Begins the settlements that wait."""
        with self._lock:
            self._gathered_until = None
            while self._unsent and time.monotonic() >= self._paused_until:
                key, settlement = next(iter(self._unsent.items()))
                self._under_way[self.waiter.calls.start(settlement.call())] = settlement
                del self._unsent[key]

    def collect(self, timeout: float) -> None:
        """Takes the results of the calls that have ended, after waiting up to so long for one."""
        self.waiter.socket.settimeout(timeout)
        try:
            ended = self.waiter.take()
        except (BlockingIOError, TimeoutError):
            return

        with self._lock:
            for number, has_succeeded, result in ended:
                # A wake-up has no owner, and another thread may have cancelled a call just now.
                owner = self._under_way.pop(number, None)
                if isinstance(owner, Feed):
                    self._end_claim(owner, has_succeeded, result)
                elif isinstance(owner, _Settlement):
                    self._end_settlement(owner, has_succeeded, result)
                elif owner is not None and has_succeeded:
                    # A failed count needs no report, since the feed's claims meet the same error.
                    group = status_of(owner.feed.topic.name, result).groups.get(GROUP)
                    owner.feed.dead = None if group is None else group.dead

    def _end_claim(self, feed: Feed, has_succeeded: bool, result: Any) -> None:
        feed.claim = None
        if has_succeeded:
            feed.claimed.extend(result)
            feed.claimed_at = time.monotonic()

            # Control messages come without acknowledgements. A pause would let a task overtake its revocation.
            if 0 < len(result) < feed.count and not feed.no_ack:
                feed.paused_until = self.wake_after(_GATHER_SECS)
        elif isinstance(result, NotFound):
            logger.warning("the queue %r was deleted, and is declared again", feed.queue)
            feed.consumer = None
        elif isinstance(result, KvError) and result.may_pass:
            # A new connection would give the running tasks to other workers, so this one outlasts the outage.
            logger.warning("the queue %r can't be read for now: %s", feed.queue, result)
            feed.paused_until = time.monotonic() + PAUSE_SECS
        else:
            feed.error = result

    def _end_settlement(self, settlement: _Settlement, has_succeeded: bool, result: Any) -> None:
        if has_succeeded:
            settlement.report_late(result)
        elif isinstance(result, KvError) and result.may_pass:
            logger.warning("a settlement in %s has failed, and is repeated: %s", settlement.topic.name, result)
            self.settle(settlement.topic, settlement.verdict, settlement.pause, settlement.deliveries, is_repeated=True)
            self._paused_until = time.monotonic() + PAUSE_SECS
        elif not isinstance(result, NotFound):
            logger.error("a settlement in %s has failed, so its tasks come again: %s", settlement.topic.name, result)

    def flush(self) -> None:
        """Waits until all verdicts have arrived, or have failed once more."""
        with self._lock:
            settlements = list(self._unsent.values())
            self._unsent.clear()

            # Another thread may be waiting on the socket, so those under way are sent again by a wait of their own.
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
                    "a settlement in %s has failed, so its tasks may come again: %s", settlement.topic.name, error
                )
