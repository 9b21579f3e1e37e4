"""The events of a watch, for a `match` statement."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from kv_client.results import Entry


@dataclass(frozen=True, slots=True)
class Put(Entry):
    """The key was written."""

    key: bytes


@dataclass(frozen=True, slots=True)
class Exists(Entry):
    """The key exists. A watch lists it at its start with `initial`, or after a loss of history."""

    key: bytes


@dataclass(frozen=True, slots=True)
class Delete:
    """The key was deleted."""

    key: bytes
    revision: int


@dataclass(frozen=True, slots=True)
class Expired:
    """The key's time to live has ended."""

    key: bytes
    revision: int


@dataclass(frozen=True, slots=True)
class Progress:
    """No key has changed, but the watch's token may be newer. A quiet watch gets this about every 5 seconds."""


@dataclass(frozen=True, slots=True)
class HistoryLost:
    """The cluster has lost the changes behind the watch's place. All keys that exist follow, and then `Synced`."""


@dataclass(frozen=True, slots=True)
class Synced:
    """All keys that exist have come. A key that no event has named since the start, or since the loss, is absent."""


Event: TypeAlias = Put | Exists | Delete | Expired | Progress | HistoryLost | Synced


def event_of(found: tuple[str, bytes, bytes, int]) -> Event:
    """Makes an event from the tuple of the native module."""
    name, key, value, revision = found
    match name:
        case "Put":
            return Put(value, revision, key)
        case "Exists":
            return Exists(value, revision, key)
        case "Delete":
            return Delete(key, revision)
        case "Expired":
            return Expired(key, revision)
        case "HistoryLost":
            return HistoryLost()
        case "Synced":
            return Synced()
        case _:
            return Progress()
