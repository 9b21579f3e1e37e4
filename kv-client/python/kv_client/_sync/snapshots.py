# generate.py derives this file from aio/snapshots.py.
"""Snapshots, for reading many keys at a single point in time."""

from __future__ import annotations

from collections.abc import Callable
from typing import Self

from kv_client import _native
from kv_client._blocking import run
from kv_client._sync.streams import Stream
from kv_client.arguments import Data, Time
from kv_client.errors import Invalid
from kv_client.results import Entry, KeyEntry, Totals, entry_of


class Snapshot:
    """A consistent, point-in-time view of a key range. Use it in a `with` block, or call `open` and `close`.

    A background thread renews the snapshot for up to six hours. If the cluster loses the snapshot, reads raise
    `HistoryLost`: open a new snapshot and start reading again from the beginning. Reads raise `Invalid` for keys
    outside the range, after the snapshot is closed, and in a forked child process.
    """

    def __init__(self, opening: Callable[[], _native.Call[_native.Snapshot]]) -> None:
        self._opening = opening
        self._opened: _native.Snapshot | None = None
        self._is_closed = False

    def open(self) -> Self:
        """Takes the snapshot, unless it is already open. It includes every write acknowledged before it was taken."""
        if self._opened is None and not self._is_closed:
            opened = run(self._opening())

            # A concurrent caller may have opened the snapshot first. Keep theirs, so that the view never changes.
            self._opened = self._opened or opened

        if self._is_closed:
            self.close()
            raise Invalid("the snapshot is closed; call the client's snapshot() for a new one")
        return self

    def _view(self) -> _native.Snapshot:
        if self._opened is None:
            raise Invalid("the snapshot is not open; use it in a `with` block, or call open()")
        return self._opened

    def get(self, key: Data, *, timeout: Time | None = None) -> Entry | None:
        """Returns the entry for a key, or `None` if the key didn't exist when the snapshot was taken."""
        return entry_of(run(self._view().get(key, timeout)))

    def scan(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        after: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        timeout: Time | None = None,
    ) -> Stream[KeyEntry]:
        """Iterates over keys in byte order, like `Client.scan`. Without a prefix, scans within the snapshot's range."""
        entries = self._view().scan(
            (prefix, start, end), after=after, reverse=reverse, limit=limit, keys_only=keys_only, timeout=timeout
        )
        return Stream(entries, lambda found: KeyEntry(*found))

    def count(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        timeout: Time | None = None,
    ) -> Totals:
        """Counts the keys in a range, totals their sizes in bytes, and sums the values that are counters."""
        return Totals(*run(self._view().count((prefix, start, end), timeout)))

    def close(self) -> None:
        """Releases the snapshot. Any unfinished scans of it fail.

        If the cluster is unreachable, the snapshot expires within a minute.
        """
        self._is_closed = True
        closing = None if self._opened is None else self._opened.close()
        if closing is not None:
            run(closing)

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, *_: object) -> None:
        self.close()
