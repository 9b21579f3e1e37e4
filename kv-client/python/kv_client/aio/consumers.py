"""Consumer groups, which distribute a topic's messages among their consumers."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Self
from weakref import WeakValueDictionary

from kv_client import _native
from kv_client._asyncio import caller, give_way, run
from kv_client._exit import is_failure, is_generator_closed
from kv_client._report import logger, warn
from kv_client._settlements import note_settled
from kv_client.aio.streams import Stream
from kv_client.arguments import Start, Time, listed, native_start
from kv_client.errors import Invalid, KvError, Timeout
from kv_client.results import Message, message_fields

# Delay before a consumer loop retries a failed claim.
_PAUSE_SECS = 0.5
# How long a consumer loop waits for a message while it holds an unsettled job before it emits a warning.
_WARNING_SECS = 1


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Delivery(Message):
    """A message delivered to a consumer. The message is redelivered unless it is acknowledged.

    A background thread keeps the message hidden from other consumers, even while Python code holds the GIL. See
    `Consumer` for how long this lasts. The methods raise `Conflict` if they are called too late, when this consumer no
    longer holds the message.
    """

    attempts: int
    """Number of times the message has been delivered to this group, starting at 1."""
    id: str
    """The delivery's id, which can be passed to the methods of `Group`, even in another process."""
    _native: _native.Delivery = field(repr=False, compare=False)

    async def ack(self) -> None:
        """Acknowledges the message, so that it is not delivered to this group again."""
        await run(self._native.settle("ack", 0))
        self._note_settled()

    async def fail(self, reason: object, *, retry_after: Time | None = None, dead: bool = False) -> None:
        """Reports that this attempt failed. The message is redelivered after the topic's backoff or `retry_after`.

        If this was the last allowed attempt, or if `dead` is true, the message is marked dead instead. `Group.dead`
        lists dead messages with their failure reasons.
        """
        await run(self._native.fail((text_of(reason), retry_after, dead)))
        self._note_settled()

    async def retry_after(self, pause: Time) -> None:
        """Returns the message to the group, to be retried after the delay `pause`."""
        await run(self._native.settle("retry_after", pause))
        self._note_settled()

    async def release(self) -> None:
        """Returns the message to the group for immediate redelivery. This delivery doesn't count as an attempt."""
        await run(self._native.settle("release", 0))
        self._note_settled()

    async def extend(self, time: Time) -> None:
        """Keeps the message hidden from other consumers for `time`, measured from now.

        This makes the caller responsible for the delivery: the client no longer extends or releases it automatically,
        even if this call fails.
        """
        await run(self._native.settle("extend", time))

    def _note_settled(self) -> None:
        """Hook that is called when the delivery is settled. Only `Job` needs to record this."""


def hand_out(native: _native.Delivery) -> Delivery:
    """Wraps a native delivery and marks it as handed to the application.

    Before this call, dropping the native delivery releases the message without using up an attempt.
    """
    message, attempts, name = native.hand_out()
    return Delivery(*message_fields(message), attempts, name, native)


class Consumer:
    """An iterator over a consumer group's deliveries. It claims messages only when the application requests one.

    A delivered message stays hidden from other consumers until the delivery is settled (for example with `ack` or
    `fail`) or garbage collected, the client is closed, or `hold` expires. An unsettled message is then redelivered
    within the visibility timeout. A clean shutdown doesn't use up an attempt.

    A `for` loop keeps retrying during outages. The loop variable keeps a skipped delivery alive, so a loop that waits
    for the next message while holding an unsettled delivery emits a `RuntimeWarning`.

    Other threads can still finish their deliveries after the consumer is closed. If an exception closes the consumer,
    only the current delivery is abandoned. That is the delivery of the loop's last iteration or, if the exception is a
    failure rather than a request to stop, the one returned by the caller's last `next` call.

    Reading can continue after an error whose `may_pass` is true. Cancelling a read neither loses a message nor uses up
    an attempt.
    """

    def __init__(self, native: _native.Consumer, group: Group, batch: int, visibility: Time) -> None:
        self._native = native
        self._group = group
        self._batch = batch
        self._visibility = visibility
        self._unread: deque[_native.Delivery] = deque()
        self._latest: deque[_native.Custody] = deque()
        # Keyed by the caller's hash and the delivery id. A reference to the task itself could keep its delivery alive.
        self._handed_out: WeakValueDictionary[tuple[int, str], _native.Delivery] = WeakValueDictionary()
        # The delivery returned by the last read, keyed by the caller's hash. Empty if that read was a `claim`.
        self._in_hand: dict[int, _native.Custody] = {}
        self._has_warned = False
        self._is_closed = False

    async def next(self, timeout: Time | None = None) -> Delivery | None:
        """Returns the next delivery, or `None` once the consumer is closed.

        Raises `Timeout` if no message arrives within `timeout`.
        """
        await self._begin_read()
        while not (taken := self._take(1)):
            has_claimed = await self._claim(self._batch, timeout)
            if self._is_closed:
                return None
            if not has_claimed:
                raise Timeout("no message arrived in time; you can keep reading")

        self._in_hand = {hash(caller()): taken[0]._native.custody()}
        return self._track(taken)[0]

    async def claim(self, count: int = 1, wait: Time | None = 0) -> list[Delivery]:
        """Claims up to `count` messages (at most 128). Returns an empty list if none arrives within `wait`.

        Use this instead of a `for` loop to fetch messages for other threads or tasks. If an exception closes the
        consumer, the loop's last delivery is redelivered even if another thread is still working on it, but claimed
        deliveries stay hidden.
        """
        if self._is_closed:
            raise Invalid("the consumer is closed; make a new one")
        await self._begin_read()
        if not self._unread:
            await self._claim(count, wait)
        return self._track(self._take(count))

    async def _begin_read(self) -> None:
        self._in_hand = {}
        for custody in _drained(self._latest):
            custody.supersede()
        if self._unread:
            await give_way()

    def _track(self, deliveries: list[Delivery]) -> list[Delivery]:
        for delivery in deliveries:
            self._latest.append(delivery._native.custody())
            self._handed_out[hash(caller()), delivery.id] = delivery._native
        return deliveries

    async def _claim(self, count: int, wait: Time | None) -> bool:
        claimed = await run(self._native.claim(count, wait))
        if not self._is_closed:
            self._unread.extend(claimed)
        return bool(claimed)

    def _take(self, count: int) -> list[Delivery]:
        taken: list[Delivery] = []
        with suppress(IndexError):
            while len(taken) < count:
                # A buffered message may have been redelivered to another consumer in the meantime.
                if (native := self._unread.popleft()).is_kept:
                    taken.append(hand_out(native))
        return taken

    async def close(self) -> None:
        """Closes the consumer, interrupts any waiting read, and releases messages that were claimed but not read."""
        await self._close(sys.exception())

    async def _close(self, error: BaseException | None) -> None:
        # Otherwise a reference from a variable or the traceback would hide the failed delivery until `hold` expires.
        if is_failure(error) and (failed := self._in_hand.get(hash(caller()))):
            failed.leave()
        self._in_hand = {}

        for custody in self._custodies():
            # When a generator is closed, we can't distinguish a clean stop from a crash until the client is closed.
            if error is None or is_generator_closed(error):
                custody.close(is_clean=error is None)
            else:
                custody.interrupt(is_failure(error))

        self._is_closed = True
        closing = self._native.close()
        if closing is not None:
            await run(closing)
            if unread := self._take(len(self._unread)):
                await self._group.release(unread)

    def _custodies(self) -> Iterator[_native.Custody]:
        yield from _drained(self._latest)

        # In a forked child, the deliveries may belong to the parent process.
        with suppress(Invalid):
            yield from [native.custody() for weak in self._handed_out.valuerefs() if (native := weak())]

    def __aiter__(self) -> _Loop:
        return _Loop(self)

    async def __anext__(self) -> Delivery:
        while True:
            try:
                await self._wait_beside_unsettled()
                delivery = await self.next()
                break
            except KvError as error:
                if not error.may_pass:
                    raise
                logger.warning("a consumer of the group %r will try again: %s", self._group.name, error)
            await run(_native.sleep(_PAUSE_SECS))

        if delivery is None:
            raise StopAsyncIteration
        return delivery

    async def _wait_beside_unsettled(self) -> None:
        """Waits briefly for a message, and warns if none arrives while the loop still holds an unsettled job.

        The loop may then be waiting for the very job that it is keeping hidden.
        """
        if self._unread or self._has_warned or not self._handed_out:
            return
        await self._begin_read()
        if await self._claim(self._batch, _WARNING_SECS) or self._is_closed:
            return

        # The deliveries may have been settled by a transaction, a `Group` or another process, so check with the
        # cluster.
        ids = self._kept_by_caller()
        if ids and len(await self._group.extend(ids, self._visibility)) < len(ids):
            self._has_warned = True
            warn(
                "the loop is waiting with an unsettled job, which stays hidden while any variable refers to it; "
                "call ack, fail or retry_after for each job, or use Topic.worker for several at once"
            )

    def _kept_by_caller(self) -> list[str]:
        ids = []
        for weak in self._handed_out.valuerefs():
            owner, name = weak.key
            if owner == hash(caller()) and (native := weak()) and native.is_kept:
                ids.append(name)
        return ids

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        await self._close(error)


class _Loop:
    """The iterator for one `for` loop over a consumer.

    It keeps the current iteration's delivery alive, even if the loop variable is reassigned or deleted.
    """

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._delivery: Delivery | None = None
        self._custody: _native.Custody | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivery:
        if self._custody is not None:
            self._custody.supersede()
        self._custody = None
        self._delivery = None

        self._delivery = await self._consumer.__anext__()
        self._custody = self._delivery._native.custody()
        return self._delivery

    def __del__(self) -> None:
        # Only the `for` statement references this object, so this runs on a `break`, a `return` or an exception.
        if self._custody is not None:
            self._custody.leave()


class Group:
    """A handle to a topic's consumer group. Its methods raise `NotFound` if the topic or group doesn't exist.

    The methods that settle messages, such as `ack` and `fail`, accept several deliveries or delivery ids. They return
    the ids of the deliveries that were skipped because their consumer no longer held the message.
    """

    def __init__(self, client: _native.Client, topic: str, name: str) -> None:
        self._client = client
        self._names = (topic, name)
        self.name = name

    async def ack(self, deliveries: Iterable[Delivery | str]) -> list[str]:
        """Acknowledges several deliveries, like `Delivery.ack`.

        Returns the ids of the deliveries that were skipped because their consumer no longer held the message.
        """
        return await self._settle(_native.settle, deliveries, "ack", 0)

    async def fail(
        self,
        deliveries: Iterable[Delivery | str],
        reason: object,
        *,
        retry_after: Time | None = None,
        dead: bool = False,
    ) -> list[str]:
        """Reports a failed attempt for several deliveries, like `Delivery.fail`.

        Returns the ids of the deliveries that were skipped because their consumer no longer held the message.
        """
        failure = (text_of(reason), retry_after, dead)
        return await self._settle(_native.fail, deliveries, failure)

    async def retry_after(self, deliveries: Iterable[Delivery | str], pause: Time) -> list[str]:
        """Schedules several deliveries for a retry after the delay `pause`, like `Delivery.retry_after`.

        Returns the ids of the deliveries that were skipped because their consumer no longer held the message.
        """
        return await self._settle(_native.settle, deliveries, "retry_after", pause)

    async def release(self, deliveries: Iterable[Delivery | str]) -> list[str]:
        """Releases several deliveries for immediate redelivery, like `Delivery.release`.

        Returns the ids of the deliveries that were skipped because their consumer no longer held the message.
        """
        return await self._settle(_native.settle, deliveries, "release", 0)

    async def _settle(
        self, call: Callable[..., _native.Call[list[str]]], deliveries: Iterable[Delivery | str], *verdict: object
    ) -> list[str]:
        ids = _ids_of(deliveries)
        late = await run(call(self._client, self._names, ids, *verdict))
        note_settled(self._names, set(ids).difference(late))
        return late

    async def extend(self, deliveries: Iterable[Delivery | str], time: Time) -> list[str]:
        """Keeps several delivered messages hidden from other consumers for `time`, like `Delivery.extend`.

        Returns the ids of the deliveries that were skipped because their consumer no longer held the message.
        """
        deliveries = listed(deliveries)
        call = _native.settle(self._client, self._names, _ids_of(deliveries), "extend", time)
        for delivery in deliveries:
            if isinstance(delivery, Delivery):
                delivery._native.let_go()
        return await run(call)

    async def add(self) -> bool:
        """Adds the group to the topic and returns whether it is new.

        If the topic is a queue, it retains its messages for this group from now on.
        """
        return await run(_native.add_group(self._client, self._names))

    async def remove(self) -> bool:
        """Removes the group from the topic and returns whether it existed.

        Stop the group's consumers first, or they will add the group again.
        """
        return await run(_native.remove_group(self._client, self._names))

    async def rewind(self, start: Start) -> int:
        """Moves the group back to an earlier position and returns the number of messages that will be redelivered."""
        return await run(_native.rewind(self._client, self._names, native_start(start)))

    async def skip(self, to: Start) -> int:
        """Settles the group's messages before position `to` without processing them, and returns how many were skipped.

        `"now"` skips the whole backlog. Dead messages and messages held by a consumer are not affected. If this raises
        `OutcomeUnknown`, call it again.
        """
        return await run(_native.skip(self._client, self._names, native_start(to)))

    async def dead(self) -> Stream[Message]:
        """Iterates over the group's dead messages. Each message's `reason` describes its last failure."""
        messages = await run(_native.dead(self._client, self._names))
        return Stream(messages, lambda found: Message(*message_fields(found)))

    async def retry_dead(self) -> int:
        """Requeues the group's dead messages for new attempts, and returns how many were requeued.

        A message stays dead if the group already has 1,024 pending messages in its partition.
        """
        return await run(_native.tend_dead(self._client, self._names, retries=True, only=None))

    async def discard_dead(self) -> int:
        """Discards all of the group's dead messages by settling them, and returns how many were discarded."""
        return await run(_native.tend_dead(self._client, self._names, retries=False, only=None))

    async def retry_message(self, partition: int, offset: int) -> bool:
        """Requeues one dead message for new attempts.

        Returns `False` if the message is not dead, or if the group already has 1,024 pending messages in the partition.
        """
        return await run(_native.tend_dead(self._client, self._names, retries=True, only=(partition, offset))) > 0

    async def discard_message(self, partition: int, offset: int) -> bool:
        """Discards one dead message by settling it. Returns `False` if the message is not dead."""
        return await run(_native.tend_dead(self._client, self._names, retries=False, only=(partition, offset))) > 0


def _drained(custodies: deque[_native.Custody]) -> Iterator[_native.Custody]:
    # Several threads may share a consumer, so the deque can become empty at any time.
    with suppress(IndexError):
        while True:
            yield custodies.popleft()


def _ids_of(deliveries: Iterable[Delivery | str]) -> list[str]:
    return [one.id if isinstance(one, Delivery) else one for one in listed(deliveries)]


def text_of(reason: object) -> str:
    # An exception message can contain anything, and must not cause the failure report itself to fail.
    return str(reason)[:1_000].encode(errors="backslashreplace").decode()
