"""The types of arguments."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal, TypeAlias, TypedDict, TypeVar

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
"""A place in a topic: `"start"`, `"now"`, a subscriber's `position`, an offset, or a time with its zone."""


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


def native_start(start: Start) -> str | int | tuple[float]:
    """A start as the native module takes it."""
    if isinstance(start, datetime):
        if start.utcoffset() is None:
            raise Invalid("the time has no zone; give one, as in datetime.now(UTC)")
        return (start.timestamp(),)
    if not isinstance(start, str | int):
        raise TypeError(f"a start is a str, an offset or a datetime, not {type(start).__name__}")
    return start
