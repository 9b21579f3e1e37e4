# generate.py derives this file from aio/topics.py.
"""Topics, which provide publish/subscribe with replay, and job queues."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Unpack

from kv_client import _native
from kv_client._blocking import run
from kv_client._sync.consumers import Consumer, Group
from kv_client._sync.streams import Stream, Subscriber
from kv_client._sync.workers import Job, Worker
from kv_client.arguments import Data, Start, Time, TopicLimits, TopicOptions, listed, native_start
from kv_client.errors import Invalid
from kv_client.results import DelayedMessage, Dropped, Message, Published, TopicStatus, message_fields, status_of


class Topic:
    """A handle to a topic.

    If the topic doesn't exist, every operation except `create` and `create_if_absent` raises `NotFound`.
    """

    def __init__(self, client: _native.Client, name: str) -> None:
        self._client = client
        self.name = name

    def create(self, **options: Unpack[TopicOptions]) -> None:
        """Creates the topic. See `TopicOptions` for the keyword arguments. Raises `Conflict` if it already exists."""
        run(_native.create_topic(self._client, self.name, options, if_absent=False))

    def create_if_absent(self, **options: Unpack[TopicOptions]) -> bool:
        """Creates the topic if it doesn't exist, and returns whether it was created.

        An existing topic keeps its options, but gets those of the `groups` that it doesn't have yet.
        """
        return run(_native.create_topic(self._client, self.name, options, if_absent=True))

    def describe(self) -> TopicStatus:
        """Returns the topic's options, its message counts, and the progress of its consumer groups."""
        return status_of(self.name, run(_native.describe_topic(self._client, self.name)))

    def configure(self, *, only_new_messages: bool = False, **changes: Unpack[TopicLimits]) -> None:
        """Changes the given options of the topic, and leaves the others unchanged.

        Stored messages keep their expiry times, so changing `max_age` raises `Invalid` unless the topic is empty or
        `only_new_messages` is set.
        """
        if fixed := sorted(changes.keys() & {"partitions", "groups", "ordered"}):
            raise Invalid(f"configure can't change {' and '.join(fixed)}")
        status = self.describe()
        run(_native.configure_topic(self._client, self.name, {**status.options, **changes}, only_new_messages))

    def delete(self) -> None:
        """Deletes the topic, including its messages and groups. If this raises `OutcomeUnknown`, call it again."""
        run(_native.delete_topic(self._client, self.name))

    def purge(self) -> int:
        """Deletes the topic's messages, including delayed, pending and dead ones, and returns how many were deleted."""
        return run(_native.purge_topic(self._client, self.name))

    def publish(
        self,
        value: Data,
        *,
        key: Data | None = None,
        delay: Time | None = None,
        id: Data | None = None,
        timeout: Time | None = None,
    ) -> Published:
        """Publishes a message, which is stored exactly once. Raises `Full` if the topic has reached a limit.

        Messages with the same `key` go to the same partition. A message is not delivered until its `delay` has elapsed.
        Within the topic's `dedup_window`, publishing again with the same `id` and `key` stores nothing.
        """
        call = _native.publish(self._client, self.name, [value], key=key, delay=delay, id=id, timeout=timeout)
        return Published(*run(call))

    def publish_batch(
        self,
        values: Iterable[Data],
        *,
        key: Data | None = None,
        delay: Time | None = None,
        id: Data | None = None,
        timeout: Time | None = None,
    ) -> Published:
        """Publishes a batch of messages to one partition atomically and in order.

        A batch holds 1 to 128 messages, with a total size of at most 2 MiB.
        """
        if isinstance(values, Mapping):
            raise TypeError("a batch must be a list of messages, and a dict would give only its keys; encode it first")
        call = _native.publish(self._client, self.name, listed(values), key=key, delay=delay, id=id, timeout=timeout)
        return Published(*run(call))

    def subscribe(self, start: Start = "now") -> Subscriber:
        """Subscribes to all of the topic's messages, beginning at `start`.

        Raises `HistoryLost` if `start` is a position from before the topic was deleted or restored.
        """
        return Subscriber(run(_native.subscribe(self._client, self.name, native_start(start))), _received_of)

    def history(self, *, partition: int = 0, before: int | None = None, limit: int = 50) -> list[Message]:
        """Returns a page of a partition's most recent stored messages, in ascending offset order.

        If `before` is given, only messages with lower offsets are returned. A page holds up to `limit` messages (1 to
        128), but is cut short at about 1 MiB. To get the previous page, pass the offset of this page's first message as
        `before`. Only an empty page means that there are no older messages.
        """
        page = run(_native.history(self._client, self.name, partition=partition, before=before, limit=limit))
        return [Message(*message_fields(found)) for found in page]

    def delayed(self) -> Stream[DelayedMessage]:
        """Iterates over the messages whose delay has not yet elapsed, by partition and then in publication order."""
        return Stream(run(_native.delayed(self._client, self.name)), lambda found: DelayedMessage(*found))

    def worker(
        self,
        group: str,
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        visibility: Time = 30,
        hold: Time = 3_600,
        drain: Time = 5,
        grace: Time = 1,
        limit: int | None = None,
        until_idle: Time | None = None,
    ) -> Worker:
        """Creates a worker for a consumer group. `Worker.run` then calls `handler` for each message.

        Args:
            concurrency: Maximum number of handlers that run concurrently, from 1 to 1,024.
            visibility: The visibility timeout. If this process dies, its jobs are redelivered to other workers after
                this time.
            hold: Maximum running time of a handler. After this time the handler is cancelled and the attempt fails.
            drain: How long running handlers may continue after the worker is stopped, before they are cancelled.
            grace: How long a cancelled handler has to finish before its job may be redelivered to another worker.
            limit: If set, the worker exits after this many jobs.
            until_idle: If set, the worker exits after this long without a job, and also exits on an outage instead of
                retrying.
        """
        options = {
            "concurrency": concurrency,
            "visibility": visibility,
            "hold": hold,
            "drain": drain,
            "grace": grace,
            "limit": limit,
            "until_idle": until_idle,
        }
        return Worker(self._client, (self.name, group), handler, options)

    def consume(
        self,
        group: str,
        *,
        visibility: Time = 30,
        hold: Time = 3_600,
        batch: int = 1,
        max_bytes: int | None = None,
    ) -> Consumer:
        """Joins a consumer group, whose consumers share the topic's messages.

        A new group starts at the oldest stored message. A queue that has groups raises `NotFound` for any other group,
        until you add it with `Group.add` or `create_if_absent`.

        If this process dies, its messages are redelivered to other consumers after `visibility`. While the process is
        alive, it holds each message for up to `hold`. Each claim fetches at most `batch` messages and `max_bytes` bytes
        (16 MiB by default).
        """
        call = _native.consume(
            self._client, (self.name, group), visibility=visibility, hold=hold, batch=batch, max_bytes=max_bytes
        )
        return Consumer(run(call), self.group(group), batch, visibility)

    def group(self, name: str) -> Group:
        """Returns a handle to the consumer group with the given name, without creating the group."""
        return Group(self._client, self.name, name)

    def __repr__(self) -> str:
        return f"<Topic {self.name!r}>"


def _received_of(found: Any) -> Message | Dropped:
    return Message(*message_fields(found)) if isinstance(found[0], bytes) else Dropped(*found)
