"""Result types. Remaining times are in seconds, and timestamps are in UTC."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar

from kv_client.arguments import Durability, TopicOptions
from kv_client.errors import HistoryLost, Invalid

if TYPE_CHECKING:
    import typing_extensions

    # `typing.TypeVar` doesn't support defaults before Python 3.13. `typing_extensions` is only available to type
    # checkers.
    _Revision = typing_extensions.TypeVar("_Revision", bound=int | None, covariant=True, default=int | Any)
else:
    _Revision = TypeVar("_Revision", covariant=True)


@dataclass(frozen=True, slots=True)
class _HasValue:
    value: bytes

    def text(self) -> str:
        """Decodes the value as UTF-8. Raises `Invalid` if it is not valid UTF-8."""
        try:
            return self.value.decode()
        except UnicodeDecodeError as error:
            raise Invalid("the value is not valid UTF-8; `value` has its bytes") from error

    def json(self) -> Any:
        """Parses the value as JSON. Raises `Invalid` if it is not valid JSON."""
        import json  # Imported lazily, so that programs that don't read JSON start faster.

        try:
            return json.loads(self.value)
        except (ValueError, RecursionError) as error:
            raise Invalid(f"the value is not valid JSON: {error}") from error

    def number(self) -> int:
        """Parses the value as a counter. Raises `Invalid` if it is not a 64-bit decimal integer."""
        if re.fullmatch(rb"0|-?[1-9][0-9]{0,18}", self.value) and -(2**63) <= int(self.value) < 2**63:
            return int(self.value)
        raise Invalid("the value is not a 64-bit whole number such as 17 or -5")


@dataclass(frozen=True, slots=True)
class Entry(_HasValue):
    """A key's value and revision."""

    revision: int
    """The revision of the key's last write. Revisions increase with every change in the key's shard."""


@dataclass(frozen=True, slots=True)
class KeyEntry(Entry):
    """An entry together with its key. The value is empty if only keys were requested."""

    key: bytes
    ttl: float | None
    """The key's remaining time to live in seconds, or `None` if it never expires."""


@dataclass(frozen=True, slots=True)
class Receipt(Generic[_Revision]):
    """The result of a write. Its type is `Receipt[int]` if the call's arguments guarantee a sync write."""

    revision: _Revision
    """The revision of the write. It is 0 for a delete of a missing key, and `None` for an async write."""
    durability: Durability
    _token: tuple[int, int, int] | None = field(repr=False)
    _previous: tuple[bytes, int] | None = field(repr=False)
    _knowledge: Literal["known", "not asked", "forgotten"] = field(repr=False)

    @property
    def previous(self) -> Entry | None:
        """The key's entry before a write with `return_previous`, or `None` if the key didn't exist.

        Raises `HistoryLost` if the write was retried so late that the shard had already discarded the previous entry.
        """
        if self._knowledge == "not asked":
            raise Invalid("the write did not ask for the previous entry; add return_previous=True")
        if self._knowledge == "forgotten":
            raise HistoryLost("the write is done, but the shard no longer has the previous entry")
        return entry_of(self._previous)


@dataclass(frozen=True, slots=True)
class Totals:
    """Aggregate statistics for a key range, as returned by `count`."""

    keys: int
    key_bytes: int
    value_bytes: int
    counters: int
    """Number of values that are counters. `sum`, `min` and `max` are computed over these values."""
    sum: int
    min: int | None
    max: int | None


@dataclass(frozen=True, slots=True)
class Published:
    """The position of a published message. For a batch, this is the first message, and the others follow it."""

    partition: int
    offset: int
    is_delayed: bool
    """Whether the message is delayed. If so, its final offset will be `offset` or higher."""
    is_duplicate: bool
    """Whether an earlier publish had the same id. If so, nothing was stored, and this is the earlier position."""


@dataclass(frozen=True, slots=True)
class Committed:
    """The result of a committed transaction."""

    revisions: list[int]
    """The revisions of the transaction's puts and deletes, in order, followed by those of its increments."""
    reads: list[Entry | None] | None
    """The result of each get, in order.

    This is `None` if the transaction was resent and its results were too large for the shard to retain.
    """
    published: Published | None


@dataclass(frozen=True, slots=True)
class Commit:
    """What the last run of a transaction function wrote."""

    revisions: dict[bytes, int]
    """The revision of each key that was put, deleted or incremented. Deleting an absent key yields 0. A counter that
    was incremented concurrently may be stored at a later revision."""
    published: Published | None


@dataclass(frozen=True, slots=True)
class Message(_HasValue):
    """A message stored in a topic."""

    key: bytes | None
    partition: int
    offset: int
    time: datetime | None
    """When the message was published or, if it was delayed, when it became due, according to the publisher's clock."""
    reason: str | None
    """For a dead message, the reason why its last attempt failed."""


@dataclass(frozen=True, slots=True)
class DelayedMessage(_HasValue):
    """A delayed message that is not due yet, and therefore has no offset."""

    key: bytes | None
    partition: int
    due_in: float
    """Number of seconds until the message is due."""


@dataclass(frozen=True, slots=True)
class Worked:
    """A worker's job counts by outcome."""

    done: int
    failed: int
    released: int
    """Number of jobs that were released when the worker stopped."""
    lost: int
    """Number of jobs lost because their visibility timeout expired, or whose result may not have been recorded."""


@dataclass(frozen=True, slots=True)
class Dropped:
    """A notification to a subscriber that the next `count` messages of a partition are no longer stored."""

    partition: int
    count: int


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """Counts of the stored messages that a consumer group has not yet settled."""

    name: str
    waiting: int
    """Number of messages that have never been delivered to the group."""
    pending: int
    """Number of messages that are held by a consumer or waiting for a retry."""
    dead: int
    """Number of dead messages, which used up all their attempts or were failed with `dead=True`."""


@dataclass(frozen=True, slots=True)
class PartitionStatus:
    """The status of one partition of a topic."""

    first: int
    """The offset of the oldest stored message."""
    next: int
    """The offset that the next message will get."""
    messages: int
    bytes: int
    dropped: int
    """Number of messages that were dropped because of their age or a limit."""
    delayed: int
    """Number of delayed messages that are not due yet. They are not included in `messages`."""
    delayed_bytes: int
    oldest: datetime | None
    groups: dict[str, GroupStatus]


@dataclass(frozen=True, slots=True)
class TopicStatus:
    """The status of a topic. The counts are read one after another, so they don't form a consistent snapshot."""

    name: str
    options: TopicOptions
    partitions: list[PartitionStatus]
    groups: dict[str, GroupStatus]
    """The status of each consumer group, summed over all partitions and keyed by group name."""

    @property
    def messages(self) -> int:
        """Number of stored messages in all partitions."""
        return sum(partition.messages for partition in self.partitions)

    @property
    def delayed(self) -> int:
        """Number of delayed messages in all partitions that are not due yet."""
        return sum(partition.delayed for partition in self.partitions)


@dataclass(frozen=True, slots=True)
class Blob:
    """A blob's metadata."""

    name: str
    size: int
    sha256: bytes
    modified: datetime
    """When the blob was committed, according to the writer's clock."""
    revision: int


@dataclass(frozen=True, slots=True)
class Collected:
    """The result of garbage collection in a blob bucket."""

    pieces: int
    uploads: int
    """Number of uploads that were removed completely."""
    waiting: int
    """Number of uploads left for a later run, because their lease or grace period has not expired or a disk is full."""


# The native module returns results as tuples. These functions build the result types whose fields need conversion.

_TIMESTAMP_MAX = 253_402_300_799.0


def moment_of(timestamp: float) -> datetime:
    # A writer can supply any timestamp, but `datetime` only supports years up to 9999.
    return datetime.fromtimestamp(min(timestamp, _TIMESTAMP_MAX), UTC)


def entry_of(found: tuple[bytes, int] | None) -> Entry | None:
    return None if found is None else Entry(*found)


def message_fields(found: Any) -> tuple[bytes, bytes | None, int, int, datetime | None, str | None]:
    value, key, partition, offset, timestamp, reason = found
    return value, key, partition, offset, None if timestamp is None else moment_of(timestamp), reason


def blob_of(found: Any) -> Blob:
    name, size, sha256, timestamp, revision = found
    return Blob(name, size, sha256, moment_of(timestamp), revision)


def committed_of(found: Any) -> Committed:
    revisions, reads, published = found
    entries = None if reads is None else [entry_of(read) for read in reads]
    return Committed(revisions, entries, None if published is None else Published(*published))


def commit_of(found: Any) -> Commit:
    revisions, published = found
    return Commit(dict(revisions), None if published is None else Published(*published))


def status_of(name: str, found: Any) -> TopicStatus:
    def by_name(groups: Any) -> dict[str, GroupStatus]:
        return {group[0]: GroupStatus(*group) for group in groups}

    options, partitions, groups = found
    statuses = []
    for numbers, oldest, its_groups in partitions:
        fields: Any = (*numbers, None if oldest is None else moment_of(oldest), by_name(its_groups))
        statuses.append(PartitionStatus(*fields))
    return TopicStatus(name, options, statuses, by_name(groups))
