# generate.py derives this file from aio/topics.py.
"""Topics: publish and subscribe with replay, and queues."""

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
    """A topic. All calls but those that create it raise `NotFound` if it does not exist."""

    def __init__(self, client: _native.Client, name: str) -> None:
        self._client = client
        self.name = name

    def create(self, **options: Unpack[TopicOptions]) -> None:
        """Creates the topic, with the keywords of `TopicOptions`. Raises `Conflict` if it exists."""
        run(_native.create_topic(self._client, self.name, options, if_absent=False))

    def create_if_absent(self, **options: Unpack[TopicOptions]) -> bool:
        """Creates the topic unless it exists, and says whether it did. One that exists keeps its options."""
        return run(_native.create_topic(self._client, self.name, options, if_absent=True))

    def describe(self) -> TopicStatus:
        """Reads its options, its depth, and the progress of its groups."""
        return status_of(self.name, run(_native.describe_topic(self._client, self.name)))

    def configure(self, **changes: Unpack[TopicLimits]) -> None:
        """Changes the options that are named, and keeps the others."""
        if fixed := sorted(changes.keys() & {"partitions", "groups", "ordered"}):
            raise Invalid(f"configure can't change {' and '.join(fixed)}")
        status = self.describe()
        run(_native.configure_topic(self._client, self.name, {**status.options, **changes}))

    def delete(self) -> None:
        """Deletes the topic with its messages and groups. After `OutcomeUnknown`, call it again."""
        run(_native.delete_topic(self._client, self.name))

    def purge(self) -> int:
        """Deletes its messages, also delayed, pending and dead ones, and returns their number."""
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
        """Stores a message once. Raises `Full` at a limit of the topic.

        Messages with one `key` go to one partition. Nobody gets a message before its `delay` has passed. A further
        publish with the same `id` and key stores nothing, within the topic's `dedup_window`.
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
        """Publishes 1 to 128 messages of together 2 MiB to one partition: all in their order, or none."""
        if isinstance(values, Mapping):
            raise TypeError("a batch is a list of messages, and a dict would give only its keys; encode it first")
        call = _native.publish(self._client, self.name, listed(values), key=key, delay=delay, id=id, timeout=timeout)
        return Published(*run(call))

    def subscribe(self, start: Start = "now") -> Subscriber:
        """Follows all messages. Raises `HistoryLost` for a position from before a deletion or a restore."""
        return Subscriber(run(_native.subscribe(self._client, self.name, native_start(start))), _received_of)

    def history(self, *, partition: int = 0, before: int | None = None, limit: int = 50) -> list[Message]:
        """The newest stored messages of a partition before an offset, or before its end, in ascending order.

        A page has up to `limit` messages, 1 to 128, and ends early at about 1 MiB. For the page before it, pass the
        offset of its first message. Only an empty page means that there are no older messages.
        """
        page = run(_native.history(self._client, self.name, partition=partition, before=before, limit=limit))
        return [Message(*message_fields(found)) for found in page]

    def delayed(self) -> Stream[DelayedMessage]:
        """The messages that wait for their delay, by partition, in the order in which they were published."""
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
        """A worker of a group. `Worker.run` calls the handler for each message.

        Args:
            concurrency: So many handlers run at once, 1 to 1,024.
            visibility: If this process dies, its jobs go to other workers after this time.
            hold: A handler that runs for longer is cancelled, and its attempt has failed.
            drain: The time that running handlers have after a stop. Then they are cancelled.
            grace: The time that a cancelled handler has to end, before another worker may get its job.
            limit: The worker ends after so many jobs.
            until_idle: The worker ends after this time without a job. Such a worker also ends at an outage.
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
        """Joins a group, whose consumers share the messages. A new group begins at the oldest stored message.

        If this process dies, its messages go to other consumers after `visibility`. While it lives, it keeps each for
        up to `hold`. One claim takes up to `batch` messages and `max_bytes`, which is 16 MiB by default.
        """
        call = _native.consume(
            self._client, (self.name, group), visibility=visibility, hold=hold, batch=batch, max_bytes=max_bytes
        )
        return Consumer(run(call), self.group(group), batch, visibility)

    def group(self, name: str) -> Group:
        """The group with this name. Its first consumer creates it."""
        return Group(self._client, self.name, name)

    def __repr__(self) -> str:
        return f"<Topic {self.name!r}>"


def _received_of(found: Any) -> Message | Dropped:
    return Message(*message_fields(found)) if isinstance(found[0], bytes) else Dropped(*found)
