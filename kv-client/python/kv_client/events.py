"""The events that a watch yields, designed for use in a `match` statement."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from kv_client.results import Entry


@dataclass(frozen=True, slots=True)
class Put(Entry):
    """A watch event reporting that a key was written."""

    key: bytes


@dataclass(frozen=True, slots=True)
class Exists(Entry):
    """A watch event listing an existing key, at the start of a watch with `initial` or after `HistoryLost`."""

    key: bytes


@dataclass(frozen=True, slots=True)
class Delete:
    """A watch event reporting that a key was deleted."""

    key: bytes
    revision: int


@dataclass(frozen=True, slots=True)
class Expired:
    """A watch event reporting that a key's time to live expired."""

    key: bytes
    revision: int


@dataclass(frozen=True, slots=True)
class Progress:
    """A watch event reporting that no key changed, although the watch's token may have advanced.

    An idle watch receives this event about every 5 seconds.
    """


@dataclass(frozen=True, slots=True)
class HistoryLost:
    """A watch event reporting that the cluster no longer has the changes since the watch's position.

    The watch then lists all existing keys, followed by `Synced`. To receive only the keys that changed whenever the
    cluster still knows them, pass `catch_up=True`. This event also ends a catch-up that is in progress.
    """


@dataclass(frozen=True, slots=True)
class Synced:
    """A watch event reporting that all existing keys have been listed.

    Any key that has not appeared in an event since the start of the watch, or since `HistoryLost`, doesn't exist.
    """


@dataclass(frozen=True, slots=True)
class CatchingUp:
    """A watch event reporting that a watch with `catch_up` has fallen behind the nodes' in-memory history.

    Until `CaughtUp`, each changed key arrives as a `Put`, `Delete` or `Expired` with its latest change, in no
    particular order. Earlier changes may be omitted, so a delete may name a key that you never saw. A watch that
    resumes during a catch-up receives this event again, and may repeat changes.
    """


@dataclass(frozen=True, slots=True)
class CaughtUp:
    """A watch event reporting that a catch-up is complete, and that every change is delivered again.

    Another shard may start a new catch-up afterwards, so this event doesn't mean that all keys are current.
    """


Event: TypeAlias = Put | Exists | Delete | Expired | Progress | HistoryLost | Synced | CatchingUp | CaughtUp


def event_of(found: tuple[str, bytes, bytes, int]) -> Event:
    """Converts a tuple from the native module to an event."""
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
        case "CatchingUp":
            return CatchingUp()
        case "CaughtUp":
            return CaughtUp()
        case _:
            return Progress()
