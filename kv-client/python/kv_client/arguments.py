"""The types of arguments."""

from __future__ import annotations

import enum
import os
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import datetime, timedelta
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Final, Literal, TypeAlias, TypedDict, TypeVar

from kv_client._report import warn
from kv_client.errors import Invalid

T = TypeVar("T")

Data: TypeAlias = bytes | bytearray | memoryview | str
"""A key of 1 to 4,096 bytes, or a value of up to 1 MiB. A `str` is stored as UTF-8."""

Time: TypeAlias = float | timedelta
"""A number is seconds."""

Consistency: TypeAlias = Literal["linearizable", "stale"] | Time
"""How fresh a read must be. A time asks for a bounded read, which sees every write that is older than that."""

Durability: TypeAlias = Literal["sync", "async"]
"""A sync write is on a majority's disks when it returns. An async one is only in its leader's memory."""

Start: TypeAlias = str | int | datetime
"""A place in a topic: `"start"`, `"now"`, `"last:50"`, a subscriber's `position`, an offset, or an aware datetime."""


class AnyRevision(enum.Enum):
    """The type of `ANY_REVISION`."""

    ANY_REVISION = enum.auto()

    def __repr__(self) -> str:
        return self.name


ANY_REVISION: Final = AnyRevision.ANY_REVISION
"""The default of `if_revision`: the write has no condition."""

Condition: TypeAlias = int | AnyRevision
"""The revision that a write requires, or 0 for an absent key."""


class PutOptions(TypedDict, total=False):
    """The options of a put that have no bearing on the type of its receipt."""

    ttl: Time | None
    keep_ttl: bool
    return_previous: bool
    timeout: Time | None


@dataclass(frozen=True, slots=True)
class Tls:
    """PEM files for encrypted connections. The client reads them again for each new connection."""

    ca: str | os.PathLike[str]
    """The authorities that the client trusts."""
    cert: str | os.PathLike[str] | None = None
    """The client's own certificate."""
    key: str | os.PathLike[str] | None = None
    """The key of that certificate, unless it is in the same file."""

    def _files(self) -> tuple[str, tuple[str, str] | None]:
        # A daemon changes its directory before it connects.
        ca = os.path.abspath(self.ca)
        if self.cert is not None:
            return ca, (os.path.abspath(self.cert), os.path.abspath(self.key or self.cert))
        if self.key is not None:
            raise Invalid("Tls has a key and no cert; give both")
        return ca, None


class TopicLimits(TypedDict, total=False):
    """The options of a topic that can change. The limits are those of each partition, and `None` is no limit."""

    max_messages: int | None
    max_bytes: int | None
    """1 GiB by default."""
    max_age: Time | None
    """A message is dropped after this time."""
    max_attempts: int | None
    """A message is dead for a group after so many deliveries; 10 by default."""
    when_full: Literal["refuse", "drop_oldest"]
    """By default a publish at a limit raises `Full`."""
    queue: bool
    """Whether a message is deleted once all groups have settled it."""
    min_backoff: Time
    """The pause after the first failed attempt; 10 s by default. It doubles with each further one."""
    max_backoff: Time
    """The longest such pause; 10 s by default."""
    dedup_window: Time
    """The time for which the `id` of a publish is remembered; 5 minutes by default."""


class TopicOptions(TopicLimits, total=False):
    """All options of a topic."""

    partitions: int
    """1 to 64."""
    groups: Sequence[str]
    """The groups that exist from the start."""
    ordered: bool
    """Whether a group gets the messages of each partition one at a time, in their order."""


def listed(items: Iterable[T]) -> list[T]:
    """The items of an argument that takes several. A single key would fall apart into its letters."""
    if isinstance(items, Data):
        raise TypeError(f"give several items, as in a list, and not one {type(items).__name__}")
    return list(items)


def pairs_of(items: Iterable[tuple[T, T]]) -> list[tuple[T, T]]:
    """Pairs of a key and a value. A text of two letters, or a dict of two keys, would pass for one."""
    pairs = []
    for pair in listed(items):
        if not isinstance(pair, tuple) and isinstance(pair, Data | Mapping | Set):
            raise TypeError(f"an item is a pair, not a {type(pair).__name__}; give {{key: value}} or [(key, value)]")
        key, value = pair
        pairs.append((key, value))
    return pairs


def check_has_run(result: object, argument: object) -> None:
    """Refuses the result of a function that has put off the work on its argument."""
    if isinstance(result, CoroutineType):
        result.close()
        raise TypeError("the function has returned a coroutine, which nobody would run; await it, with kv_client.aio")

    # A generator over the function's finished results is harmless.
    if isinstance(result, GeneratorType | AsyncGeneratorType):
        frame = result.gi_frame if isinstance(result, GeneratorType) else result.ag_frame
        if frame and any(variable is argument for variable in frame.f_locals.values()):
            raise TypeError("the function has returned a generator, which nobody would run; use a loop without `yield`")


def native_condition(if_revision: Condition | None) -> int | None:
    """A condition as the native module takes it."""
    if if_revision is None:
        warn(
            "if_revision=None writes without a condition. An async write has no revision, so make that one sync. "
            "Give 0 to require an absent key, or kv_client.ANY_REVISION for no condition"
        )
    return None if if_revision is ANY_REVISION else if_revision


def native_start(start: Start) -> str | int | tuple[float]:
    """A start as the native module takes it."""
    if isinstance(start, datetime):
        if start.utcoffset() is None:
            raise Invalid("the time has no zone; give one, as in datetime.now(UTC)")
        return (start.timestamp(),)
    if not isinstance(start, str | int):
        raise TypeError(f"a start is a str, an offset or a datetime, not {type(start).__name__}")
    return start
