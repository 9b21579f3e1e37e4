"""The results of calls. Times that are left are seconds, and moments are in UTC."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar

from kv_client.arguments import Durability, TopicOptions
from kv_client.errors import HistoryLost, Invalid

if TYPE_CHECKING:
    import typing_extensions

    # Only checkers of types know that module, and `typing` has no defaults before Python 3.13.
    _Revision = typing_extensions.TypeVar("_Revision", bound=int | None, covariant=True, default=int | Any)
else:
    _Revision = TypeVar("_Revision", covariant=True)


@dataclass(frozen=True, slots=True)
class _HasValue:
    value: bytes

    def text(self) -> str:
        """The value as UTF-8. Raises `Invalid` if it is none."""
        try:
            return self.value.decode()
        except UnicodeDecodeError as error:
            raise Invalid("the value is no UTF-8; `value` has its bytes") from error

    def json(self) -> Any:
        """The value, parsed as JSON. Raises `Invalid` if it is none."""
        import json  # Programs that read no JSON start faster without it.

        try:
            return json.loads(self.value)
        except (ValueError, RecursionError) as error:
            raise Invalid(f"the value is no JSON: {error}") from error

    def number(self) -> int:
        """The value as the number of a counter. Raises `Invalid` if it is none."""
        if re.fullmatch(rb"0|-?[1-9][0-9]{0,18}", self.value) and -(2**63) <= int(self.value) < 2**63:
            return int(self.value)
        raise Invalid("the value is no whole number of 64 bits, written as in 17 or -5")


@dataclass(frozen=True, slots=True)
class Entry(_HasValue):
    """The value of a key."""

    revision: int
    """The revision of the write. It grows with every change in the key's shard."""


@dataclass(frozen=True, slots=True)
class KeyEntry(Entry):
    """An entry with its key. The value is empty if only keys were asked for."""

    key: bytes
    ttl: float | None
    """The seconds that the key has left; `None` if it lives for ever."""


@dataclass(frozen=True, slots=True)
class Receipt(Generic[_Revision]):
    """The result of a write. It is a `Receipt[int]` if the call shows that the write is sync."""

    revision: _Revision
    """The revision of the write: 0 for the delete of an absent key, and `None` for an async write."""
    durability: Durability
    _token: tuple[int, int, int] | None = field(repr=False)
    _previous: tuple[bytes, int] | None = field(repr=False)
    _knowledge: Literal["known", "not asked", "forgotten"] = field(repr=False)

    @property
    def previous(self) -> Entry | None:
        """The entry before a write with `return_previous`; `None` if the key was absent.

        Raises `HistoryLost` if the write was sent again so late that the shard had forgotten the entry.
        """
        if self._knowledge == "not asked":
            raise Invalid("the write did not ask for the previous entry; add return_previous=True")
        if self._knowledge == "forgotten":
            raise HistoryLost("the write is done, but the shard has forgotten the previous entry")
        return entry_of(self._previous)


@dataclass(frozen=True, slots=True)
class Totals:
    """The result of a count."""

    keys: int
    key_bytes: int
    value_bytes: int
    counters: int
    """The number of values that are counters. `sum`, `min` and `max` are of these."""
    sum: int
    min: int | None
    max: int | None


@dataclass(frozen=True, slots=True)
class Published:
    """The place of a published message. The further messages of a batch follow it."""

    partition: int
    offset: int
    is_delayed: bool
    """Whether it waits for its delay. It will get this offset or a higher one."""
    is_duplicate: bool
    """Whether an earlier publish had the same id. This is the place of that one, and nothing new is stored."""


@dataclass(frozen=True, slots=True)
class Committed:
    """The result of a transaction."""

    revisions: list[int]
    """The revision of each put and delete, in their order. Those of increments follow."""
    reads: list[Entry | None] | None
    """The result of each get. `None` if the transaction was sent again, and the shard has forgotten its long reads."""
    published: Published | None


@dataclass(frozen=True, slots=True)
class Message(_HasValue):
    """A message of a topic."""

    key: bytes | None
    partition: int
    offset: int
    time: datetime | None
    """When it was published, or a delayed one was due, by the publisher's clock."""
    reason: str | None
    """Of a dead message: why its last attempt has failed."""


@dataclass(frozen=True, slots=True)
class DelayedMessage(_HasValue):
    """A message that is not due yet, and so has no offset."""

    key: bytes | None
    partition: int
    due_in: float
    """The seconds that are left of its delay."""


@dataclass(frozen=True, slots=True)
class Worked:
    """The numbers of a worker's jobs, by their ends."""

    done: int
    failed: int
    released: int
    """Those that were given back at the stop."""
    lost: int
    """Those that the group has taken back, or whose result may not have reached it."""


@dataclass(frozen=True, slots=True)
class Dropped:
    """Tells a subscriber that the next messages of a partition are gone."""

    partition: int
    count: int


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """The numbers of stored messages that a group has not settled."""

    name: str
    waiting: int
    """Those that were never delivered."""
    pending: int
    """Those that a consumer has, or that wait for another attempt."""
    dead: int
    """Those that have used up their attempts."""


@dataclass(frozen=True, slots=True)
class PartitionStatus:
    """The state of a partition."""

    first: int
    """The offset of the oldest stored message."""
    next: int
    """The offset of the next message."""
    messages: int
    bytes: int
    dropped: int
    """The number of messages that age or a limit has dropped."""
    delayed: int
    """The number of delayed messages that are not due yet. They do not count in `messages`."""
    delayed_bytes: int
    oldest: datetime | None
    groups: dict[str, GroupStatus]


@dataclass(frozen=True, slots=True)
class TopicStatus:
    """The state of a topic. Its numbers are read one after the other, and not at one moment."""

    name: str
    options: TopicOptions
    partitions: list[PartitionStatus]
    groups: dict[str, GroupStatus]
    """Each group by its name, over all partitions."""

    @property
    def messages(self) -> int:
        """The number of stored messages."""
        return sum(partition.messages for partition in self.partitions)

    @property
    def delayed(self) -> int:
        """The number of delayed messages that are not due yet."""
        return sum(partition.delayed for partition in self.partitions)


@dataclass(frozen=True, slots=True)
class Blob:
    """The description of a blob."""

    name: str
    size: int
    sha256: bytes
    modified: datetime
    """The time of its commit, by the writer's clock."""
    revision: int


@dataclass(frozen=True, slots=True)
class Collected:
    """The result of a collection of garbage."""

    pieces: int
    uploads: int
    """The uploads that it has removed completely."""
    waiting: int
    """The uploads that it has left for later, because their lease or their grace time still runs."""


# The native module gives results as tuples. These functions make the classes that need more than their fields.

_TIMESTAMP_MAX = 253_402_300_799.0


def moment_of(timestamp: float) -> datetime:
    # A writer may have named any time, and `datetime` ends with the year 9999.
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


def status_of(name: str, found: Any) -> TopicStatus:
    def by_name(groups: Any) -> dict[str, GroupStatus]:
        return {group[0]: GroupStatus(*group) for group in groups}

    options, partitions, groups = found
    statuses = []
    for numbers, oldest, its_groups in partitions:
        fields: Any = (*numbers, None if oldest is None else moment_of(oldest), by_name(its_groups))
        statuses.append(PartitionStatus(*fields))
    return TopicStatus(name, options, statuses, by_name(groups))
