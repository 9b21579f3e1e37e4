# generate.py derives this file from aio/consumers.py.
"""Groups, whose consumers share the messages of a topic."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Self
from weakref import WeakValueDictionary

from kv_client import _native
from kv_client._blocking import caller, give_way, run
from kv_client._exit import is_failure, is_generator_closed
from kv_client._report import logger, warn
from kv_client._settlements import note_settled
from kv_client._sync.streams import Stream
from kv_client.arguments import Start, Time, listed, native_start
from kv_client.errors import Invalid, KvError, Timeout
from kv_client.results import Message, message_fields

# The pause of a loop after a claim that has failed.
_PAUSE_SECS = 0.5
# A loop warns once it has waited so long beside an unsettled job.
_WARNING_SECS = 1


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Delivery(Message):
    """A message that one consumer has. Unless it is acknowledged, it is delivered again.

    A thread of the client keeps it from other consumers, also while Python holds the GIL. `Consumer` says for how long.
    Its calls raise `Conflict` if they come too late.
    """

    attempts: int
    """The number of the message's deliveries to this group, from 1."""
    id: str
    """Its name for the calls of `Group`, also in another process."""
    _native: _native.Delivery = field(repr=False, compare=False)

    def ack(self) -> None:
        """Settles the message for this group."""
        run(self._native.settle("ack", 0))
        self._note_settled()

    def fail(self, reason: object, *, retry_after: Time | None = None, dead: bool = False) -> None:
        """Reports a failed attempt. The message comes again after the topic's backoff, or after `retry_after`.

        After its last attempt, or at once with `dead`, it is dead, and `Group.dead` shows the reason.
        """
        run(self._native.fail((text_of(reason), retry_after, dead)))
        self._note_settled()

    def retry_after(self, pause: Time) -> None:
        """Gives the message back, for another attempt after this pause."""
        run(self._native.settle("retry_after", pause))
        self._note_settled()

    def release(self) -> None:
        """Gives the message back untried. It is due at once, and this delivery counts as no attempt."""
        run(self._native.settle("release", 0))
        self._note_settled()

    def extend(self, time: Time) -> None:
        """Keeps the message for this time from now.

        The caller takes over by this: the client extends and releases it no more, also if this call fails.
        """
        run(self._native.settle("extend", time))

    def _note_settled(self) -> None:
        """Only the job of a worker needs to know."""


def hand_out(native: _native.Delivery) -> Delivery:
    """Gives a delivery to the application. Until then, dropping it gives it back without the loss of an attempt."""
    message, attempts, name = native.hand_out()
    return Delivery(*message_fields(message), attempts, name, native)


class Consumer:
    """An iterator over deliveries. It claims messages only when it is asked for one.

    A delivery stays hidden until it is settled, Python frees it, its client closes, or `hold` ends. An unsettled one
    then comes again within the visibility time. A clean stop costs it no attempt. A `for` loop waits out outages.
    The loop's variable keeps a skipped delivery alive, so a loop that waits beside one gives a `RuntimeWarning`.

    Other threads can finish their deliveries after this consumer has closed. An exception that closes it gives up only
    the delivery in hand: that of the loop's last turn, or after a failure that of the caller's last `next`.

    It can be read on after an error that `may_pass`. A read that is cancelled loses no message and no attempt.
    """

    def __init__(self, native: _native.Consumer, group: Group, batch: int, visibility: Time) -> None:
        self._native = native
        self._group = group
        self._batch = batch
        self._visibility = visibility
        self._unread: deque[_native.Delivery] = deque()
        self._latest: deque[_native.Custody] = deque()
        # By the hash of the caller, and the delivery's id. A task itself could keep its delivery alive.
        self._handed_out: WeakValueDictionary[tuple[int, str], _native.Delivery] = WeakValueDictionary()
        # The hash of the last read's caller, with its delivery, unless that read was a `claim`.
        self._in_hand: dict[int, _native.Custody] = {}
        self._has_warned = False
        self._is_closed = False

    def next(self, timeout: Time | None = None) -> Delivery | None:
        """The next delivery; `None` once the consumer is closed. Raises `Timeout` if none comes in time."""
        self._begin_read()
        while not (taken := self._take(1)):
            has_claimed = self._claim(self._batch, timeout)
            if self._is_closed:
                return None
            if not has_claimed:
                raise Timeout("no message has come in time; read on")

        self._in_hand = {hash(caller()): taken[0]._native.custody()}
        return self._track(taken)[0]

    def claim(self, count: int = 1, wait: Time | None = 0) -> list[Delivery]:
        """Up to `count` deliveries, at most 128. The list is empty if none comes within `wait`."""
        if self._is_closed:
            raise Invalid("the consumer is closed; make a new one")
        self._begin_read()
        if not self._unread:
            self._claim(count, wait)
        return self._track(self._take(count))

    def _begin_read(self) -> None:
        self._in_hand = {}
        for custody in _drained(self._latest):
            custody.supersede()
        if self._unread:
            give_way()

    def _track(self, deliveries: list[Delivery]) -> list[Delivery]:
        for delivery in deliveries:
            self._latest.append(delivery._native.custody())
            self._handed_out[hash(caller()), delivery.id] = delivery._native
        return deliveries

    def _claim(self, count: int, wait: Time | None) -> bool:
        claimed = run(self._native.claim(count, wait))
        if not self._is_closed:
            self._unread.extend(claimed)
        return bool(claimed)

    def _take(self, count: int) -> list[Delivery]:
        taken: list[Delivery] = []
        with suppress(IndexError):
            while len(taken) < count:
                # One may have gone to another consumer while it has waited here.
                if (native := self._unread.popleft()).is_kept:
                    taken.append(hand_out(native))
        return taken

    def close(self) -> None:
        """Ends a wait at once, and gives back the messages that it has not handed out."""
        self._close(sys.exception())

    def _close(self, error: BaseException | None) -> None:
        # A variable or the traceback would hide the failed delivery until the end of its `hold`.
        if is_failure(error) and (failed := self._in_hand.get(hash(caller()))):
            failed.leave()
        self._in_hand = {}

        for custody in self._custodies():
            # After a generator, only the close of the client can tell a stop from a crash.
            if error is None or is_generator_closed(error):
                custody.close(is_clean=error is None)
            else:
                custody.interrupt(is_failure(error))

        self._is_closed = True
        closing = self._native.close()
        if closing is not None:
            run(closing)
            if unread := self._take(len(self._unread)):
                self._group.release(unread)

    def _custodies(self) -> Iterator[_native.Custody]:
        yield from _drained(self._latest)

        # The deliveries may belong to the parent of a fork.
        with suppress(Invalid):
            yield from [native.custody() for weak in self._handed_out.valuerefs() if (native := weak())]

    def __iter__(self) -> _Loop:
        return _Loop(self)

    def __next__(self) -> Delivery:
        while True:
            try:
                self._wait_beside_unsettled()
                delivery = self.next()
                break
            except KvError as error:
                if not error.may_pass:
                    raise
                logger.warning("a consumer of the group %r will try again: %s", self._group.name, error)
            run(_native.sleep(_PAUSE_SECS))

        if delivery is None:
            raise StopIteration
        return delivery

    def _wait_beside_unsettled(self) -> None:
        """Begins the wait of a loop, and warns if the loop may be waiting for a job that it hides itself."""
        if self._unread or self._has_warned or not self._handed_out:
            return
        self._begin_read()
        if self._claim(self._batch, _WARNING_SECS) or self._is_closed:
            return

        # Only the cluster knows whether a transaction, a `Group` or another process has settled them.
        ids = self._kept_by_caller()
        if ids and len(self._group.extend(ids, self._visibility)) < len(ids):
            self._has_warned = True
            warn(
                "the loop waits beside an unsettled job, which stays hidden while any variable refers to it; "
                "call ack, fail or retry_after for each job, or use Topic.worker for several at once"
            )

    def _kept_by_caller(self) -> list[str]:
        ids = []
        for weak in self._handed_out.valuerefs():
            owner, name = weak.key
            if owner == hash(caller()) and (native := weak()) and native.is_kept:
                ids.append(name)
        return ids

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self._close(error)


class _Loop:
    """One `for` statement over a consumer. It keeps the delivery of its turn, whatever becomes of the variable."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._delivery: Delivery | None = None
        self._custody: _native.Custody | None = None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Delivery:
        if self._custody is not None:
            self._custody.supersede()
        self._custody = None
        self._delivery = None

        self._delivery = self._consumer.__next__()
        self._custody = self._delivery._native.custody()
        return self._delivery

    def __del__(self) -> None:
        # Only the statement refers to this object, so this is the moment of a `break`, a `return` or an exception.
        if self._custody is not None:
            self._custody.leave()


class Group:
    """A group of a topic. Its calls raise `NotFound` without the topic or the group.

    Those that settle take many deliveries, or their ids, and return the ids for which they come too late.
    """

    def __init__(self, client: _native.Client, topic: str, name: str) -> None:
        self._client = client
        self._names = (topic, name)
        self.name = name

    def ack(self, deliveries: Iterable[Delivery | str]) -> list[str]:
        """As `Delivery.ack`."""
        return self._settle(_native.settle, deliveries, "ack", 0)

    def fail(
        self,
        deliveries: Iterable[Delivery | str],
        reason: object,
        *,
        retry_after: Time | None = None,
        dead: bool = False,
    ) -> list[str]:
        """As `Delivery.fail`."""
        failure = (text_of(reason), retry_after, dead)
        return self._settle(_native.fail, deliveries, failure)

    def retry_after(self, deliveries: Iterable[Delivery | str], pause: Time) -> list[str]:
        """As `Delivery.retry_after`."""
        return self._settle(_native.settle, deliveries, "retry_after", pause)

    def release(self, deliveries: Iterable[Delivery | str]) -> list[str]:
        """As `Delivery.release`."""
        return self._settle(_native.settle, deliveries, "release", 0)

    def _settle(
        self, call: Callable[..., _native.Call[list[str]]], deliveries: Iterable[Delivery | str], *verdict: object
    ) -> list[str]:
        ids = _ids_of(deliveries)
        late = run(call(self._client, self._names, ids, *verdict))
        note_settled(self._names, set(ids).difference(late))
        return late

    def extend(self, deliveries: Iterable[Delivery | str], time: Time) -> list[str]:
        """As `Delivery.extend`."""
        deliveries = listed(deliveries)
        call = _native.settle(self._client, self._names, _ids_of(deliveries), "extend", time)
        for delivery in deliveries:
            if isinstance(delivery, Delivery):
                delivery._native.let_go()
        return run(call)

    def add(self) -> bool:
        """Adds the group, and says whether it is new. From now on a queue keeps its messages for it."""
        return run(_native.add_group(self._client, self._names))

    def remove(self) -> bool:
        """Removes the group, and says whether it has existed. Stop its consumers first: they would add it again."""
        return run(_native.remove_group(self._client, self._names))

    def rewind(self, start: Start) -> int:
        """Lets the group begin again at an earlier place, and returns the number of messages that it gets again."""
        return run(_native.rewind(self._client, self._names, native_start(start)))

    def skip(self, to: Start) -> int:
        """Settles its messages before a place unprocessed, and returns their number. `"now"` skips the whole backlog.

        Dead messages stay, as do those that a consumer has. After `OutcomeUnknown`, call it again.
        """
        return run(_native.skip(self._client, self._names, native_start(to)))

    def dead(self) -> Stream[Message]:
        """Its dead messages, each with the `reason` of its last failure."""
        messages = run(_native.dead(self._client, self._names))
        return Stream(messages, lambda found: Message(*message_fields(found)))

    def retry_dead(self) -> int:
        """Gives its dead messages new attempts, and returns their number."""
        return run(_native.tend_dead(self._client, self._names, retries=True, only=None))

    def discard_dead(self) -> int:
        """Settles its dead messages, and returns their number."""
        return run(_native.tend_dead(self._client, self._names, retries=False, only=None))

    def retry_message(self, partition: int, offset: int) -> bool:
        """Gives one dead message new attempts. Returns false if it is not dead, or if 1,024 others are pending."""
        return run(_native.tend_dead(self._client, self._names, retries=True, only=(partition, offset))) > 0

    def discard_message(self, partition: int, offset: int) -> bool:
        """Settles one dead message. Returns false if it is not dead."""
        return run(_native.tend_dead(self._client, self._names, retries=False, only=(partition, offset))) > 0


def _drained(custodies: deque[_native.Custody]) -> Iterator[_native.Custody]:
    # Threads may share a consumer.
    with suppress(IndexError):
        while True:
            yield custodies.popleft()


def _ids_of(deliveries: Iterable[Delivery | str]) -> list[str]:
    return [one.id if isinstance(one, Delivery) else one for one in listed(deliveries)]


def text_of(reason: object) -> str:
    # The text of an exception may hold anything, and the report of a failure must not fail by it.
    return str(reason)[:1_000].encode(errors="backslashreplace").decode()
