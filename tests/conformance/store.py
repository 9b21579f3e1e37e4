"""Prepares the store for a row, and reports what the row changed."""

import re
from dataclasses import dataclass
from typing import Any

from drivers.base import Driver
from table import hours, milliseconds

PLACEHOLDERS = {"<a message>": r"topics/.*\}m/\d+", "<a piece>": r"(blobs/[^/]+/)c/.*"}


@dataclass(frozen=True)
class Entry:
    value: str
    revision: int
    ttl: str


@dataclass(frozen=True)
class State:
    """All entries of a store, including the records of topics and blobs, and a summary of each topic."""

    entries: dict[str, Entry]
    topics: dict[str, dict[str, Any]]

    def resolve(self, value: Any) -> Any:
        """Converts a request's durations to milliseconds, and fills in the revisions and keys that it refers to."""
        if isinstance(value, list):
            return [self.resolve(item) for item in value]
        if not isinstance(value, dict):
            return value

        resolved = {name: self.resolve(inner) for name, inner in value.items()}
        for name, inner in value.items():
            if name in ("ttl", "delay"):
                resolved[name] = milliseconds(inner)
            elif name in ("revision", "if_revision") and isinstance(inner, str):
                resolved[name] = self.entries[value["key"]].revision + {"current": 0, "wrong": 1}[inner]
            elif name == "key" and inner in PLACEHOLDERS:
                resolved[name] = next(key for key in self.entries if re.fullmatch(PLACEHOLDERS[inner], key))
        return resolved

    def changes_since(self, before: "State") -> dict[str, Any]:
        """Describes the differences from an earlier state, in the notation of the table's `changes`."""
        changes: dict[str, Any] = {}
        for key in sorted(before.entries.keys() | self.entries.keys()):
            entry = self.entries.get(key)
            if entry == before.entries.get(key):
                continue

            if prefix := self._owner(key) or before._owner(key):
                changes[prefix] = self._object_changes(prefix, before)
            elif entry is None:
                changes[key] = False
            else:
                changes[key] = entry.value if entry.ttl == "none" else {"value": entry.value, "ttl": entry.ttl}
        return changes

    def _owner(self, key: str) -> str | None:
        """Returns the prefix of the topic or bucket of which `key` is a record, or `None` for an application's key."""
        topics = [f"topics/{name}/" for name in self.topics]
        buckets = [piece[1] for stored in self.entries if (piece := re.fullmatch(PLACEHOLDERS["<a piece>"], stored))]
        return next((prefix for prefix in topics + buckets if key.startswith(prefix)), None)

    def _object_changes(self, prefix: str, before: "State") -> Any:
        """Returns the changed fields of the topic under `prefix`, or `False` if the topic or bucket is gone."""
        if not any(key.startswith(prefix) for key in self.entries):
            return False
        name = prefix.removeprefix("topics/").removesuffix("/")
        old = before.topics.get(name, {})
        return {
            field: new for field, new in self.topics.get(name, {}).items() if (new or None) != (old.get(field) or None)
        }


class Store:
    """A cluster or a `MemoryKv`, accessed through the Rust driver with all permissions."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self._given: list[dict[str, Any]] = []
        self._state = State({}, {})
        self._is_intact = False

    def prepare(self, given: list[dict[str, Any]]) -> State:
        """Makes the store contain only what the requests in `given` write. Does nothing if it already does."""
        if given != self._given or not self._is_intact:
            self.driver.call("clear", {})
            for request in given:
                [(operation, parameters)] = request.items()
                self.driver.call(operation, self._state.resolve(parameters))
            self._given = given
            self._state = self._dump()

        # Assume that the row changes the store, until `read` shows otherwise.
        self._is_intact = False
        return self._state

    def read(self) -> State:
        """Returns the state after a row's request."""
        state = self._dump()
        self._is_intact = state == self._state
        return state

    def _dump(self) -> State:
        dump = self.driver.call("dump", {})
        entries = {key: Entry(value, revision, hours(ttl_ms)) for key, value, revision, ttl_ms in dump["entries"]}
        return State(entries, dump["topics"])
