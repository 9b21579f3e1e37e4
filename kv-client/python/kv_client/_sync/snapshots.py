# generate.py derives this file from aio/snapshots.py.
"""Reads of many keys at one moment."""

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
    """The keys of a range as they were at one moment. A `with` block opens and closes it, as do `open` and `close`.

    A thread of the client renews it, for up to six hours. If the cluster loses it, reads raise `HistoryLost`: open a
    new one, and read from the start. They raise `Invalid` for keys outside its range, after its close, and in the child
    of a fork.
    """

    def __init__(self, opening: Callable[[], _native.Call[_native.Snapshot]]) -> None:
        self._opening = opening
        self._opened: _native.Snapshot | None = None
        self._is_closed = False

    def open(self) -> Self:
        """Chooses the moment, unless it is open already. The snapshot has every write that was acknowledged before."""
        if self._opened is None and not self._is_closed:
            opened = run(self._opening())

            # Another caller may have been quicker, and the moment must not change.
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
        """Reads a key. Returns `None` if it was absent."""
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
        """Reads keys in byte order, as `Client.scan` does. Without a prefix, it reads within the snapshot's range."""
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
        """Counts the keys of a scan and their bytes, and adds up their counters."""
        return Totals(*run(self._view().count((prefix, start, end), timeout)))

    def close(self) -> None:
        """Frees the snapshot, so its unfinished scans fail. If the cluster can't be told, it expires in a minute."""
        self._is_closed = True
        closing = None if self._opened is None else self._opened.close()
        if closing is not None:
            run(closing)

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, *_: object) -> None:
        self.close()
