"""Argument types, and helpers that validate and convert arguments."""

from __future__ import annotations

import enum
import os
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import datetime, timedelta
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Final, Literal, TypeAlias, TypedDict, TypeVar

from kv_client.errors import Invalid

T = TypeVar("T")

Data: TypeAlias = bytes | bytearray | memoryview | str
"""A key (1 to 4,096 bytes) or a value (up to 1 MiB). A `str` is encoded as UTF-8."""

Time: TypeAlias = float | timedelta
"""A duration, given as a number of seconds or a `timedelta`."""

Consistency: TypeAlias = Literal["linearizable", "stale"] | Time
"""The consistency level of a read. A duration requests bounded staleness: the read sees all writes older than that."""

Durability: TypeAlias = Literal["sync", "async"]
"""The durability level of a write.

When a sync write returns, it is on disk on a quorum of replicas. When an async write returns, it is only guaranteed to
be in the leader's memory.
"""

Start: TypeAlias = str | int | datetime
"""A position in a topic.

One of `"start"`, `"now"`, a count such as `"last:50"`, a subscriber's `position`, an offset, or a timezone-aware
datetime.
"""


class AnyRevision(enum.Enum):
    """The type of the `ANY_REVISION` sentinel."""

    ANY_REVISION = enum.auto()

    def __repr__(self) -> str:
        return self.name


ANY_REVISION: Final = AnyRevision.ANY_REVISION
"""The default value of `if_revision`, which makes a write unconditional."""

Condition: TypeAlias = int | AnyRevision
"""The revision that a key must have for a write to succeed. 0 requires that the key doesn't exist."""


class PutOptions(TypedDict, total=False):
    """The keyword arguments of `Client.put` that don't affect the type of the returned receipt."""

    ttl: Time | None
    keep_ttl: bool
    return_previous: bool
    timeout: Time | None


@dataclass(frozen=True, slots=True)
class Tls:
    """Paths of the PEM files for TLS connections. The client rereads the files for each new connection."""

    ca: str | os.PathLike[str]
    """Path of the CA certificates that the client trusts."""
    cert: str | os.PathLike[str] | None = None
    """Path of the client certificate."""
    key: str | os.PathLike[str] | None = None
    """Path of the client certificate's private key, if the key is not in the certificate file."""

    def _files(self) -> tuple[str, tuple[str, str] | None]:
        # Use absolute paths, because a daemon may change its working directory before it connects.
        ca = os.path.abspath(self.ca)
        if self.cert is not None:
            return ca, (os.path.abspath(self.cert), os.path.abspath(self.key or self.cert))
        if self.key is not None:
            raise Invalid("Tls has a key but no cert; give both")
        return ca, None


class TopicLimits(TypedDict, total=False):
    """The topic options that can be changed after creation. Limits apply per partition, and `None` means unlimited."""

    max_messages: int | None
    max_bytes: int | None
    """Maximum total size of a partition's messages, in bytes. Defaults to 1 GiB."""
    max_age: Time | None
    """Maximum age of a message. Older messages are dropped."""
    max_attempts: int | None
    """Maximum number of deliveries to a group before a message is marked dead for that group. Defaults to 10."""
    when_full: Literal["refuse", "drop_oldest"]
    """What happens to a publish when a limit is reached. The default, `"refuse"`, raises `Full`."""
    queue: bool
    """Whether the topic is a queue, which deletes each message once all groups have settled it."""
    min_backoff: Time
    """The retry delay after a message's first failed attempt, doubled after each later failure. Defaults to 10 s."""
    max_backoff: Time
    """The maximum retry delay after a failed attempt. Defaults to 10 s."""
    dedup_window: Time
    """How long the `id` of a published message is kept for deduplication. Defaults to 5 minutes."""


class TopicOptions(TopicLimits, total=False):
    """The options for creating a topic, including those in `TopicLimits`."""

    partitions: int
    """Number of partitions, from 1 to 64."""
    groups: Sequence[str]
    """Names of the consumer groups to create together with the topic."""
    ordered: bool
    """Whether a group receives each partition's messages one at a time and in order."""


def listed(items: Iterable[T]) -> list[T]:
    """Converts an iterable argument to a list. Rejects a single key, which would be split into characters or bytes."""
    if isinstance(items, Data):
        raise TypeError(f"give several items, as in a list, and not one {type(items).__name__}")
    return list(items)


def pairs_of(items: Iterable[tuple[T, T]]) -> list[tuple[T, T]]:
    """Converts an iterable argument to a list of key-value pairs.

    Rejects items that would unpack as a pair by accident, such as a two-character string or a dict with two keys.
    """
    pairs = []
    for pair in listed(items):
        if not isinstance(pair, tuple) and isinstance(pair, Data | Mapping | Set):
            raise TypeError(
                f"an item must be a pair, not a {type(pair).__name__}; give {{key: value}} or [(key, value)]"
            )
        key, value = pair
        pairs.append((key, value))
    return pairs


def check_has_run(result: object, argument: object) -> None:
    """Raises `TypeError` if a callback returned a coroutine or generator instead of doing its work on `argument`."""
    if isinstance(result, CoroutineType):
        result.close()
        raise TypeError("the function returned a coroutine, which nobody would run; await it, with kv_client.aio")

    # A generator that only yields results the callback has already computed is harmless.
    if isinstance(result, GeneratorType | AsyncGeneratorType):
        frame = result.gi_frame if isinstance(result, GeneratorType) else result.ag_frame
        if frame and any(variable is argument for variable in frame.f_locals.values()):
            raise TypeError("the function returned a generator, which nobody would run; use a loop without `yield`")


def native_condition(if_revision: Condition | None) -> int | None:
    """Converts an `if_revision` argument to the native module's representation. Rejects `None`."""
    if if_revision is None:
        raise TypeError(
            "if_revision is None, so nothing was written. Give 0 to require an absent key, or kv_client.ANY_REVISION "
            "for no condition. If the revision comes from an async write, make that write sync"
        )
    return None if if_revision is ANY_REVISION else if_revision


def native_start(start: Start) -> str | int | tuple[float]:
    """Converts a topic position to the native module's representation."""
    if isinstance(start, datetime):
        if start.utcoffset() is None:
            raise Invalid("the datetime has no time zone; give one, as in datetime.now(UTC)")
        return (start.timestamp(),)
    if not isinstance(start, str | int):
        raise TypeError(f"a start must be a str, an offset or a datetime, not {type(start).__name__}")
    return start
