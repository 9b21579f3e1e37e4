# generate.py derives this file from aio/streams.py.
"""Results that come one by one, and the local copy of a prefix."""

from __future__ import annotations

import time
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from typing import Any, Generic, Self, TypeVar, overload

from kv_client import _blocking, _native
from kv_client._blocking import give_way, run
from kv_client.arguments import Data, Time
from kv_client.errors import KvError
from kv_client.events import Event
from kv_client.results import Dropped, Entry, Message

T = TypeVar("T")

# While items are at hand, a reader lets other tasks run after this time.
_TURN_SECS = 0.001


class Stream(Generic[T]):
    """An iterator that reads up to 256 items or 1 MiB ahead. It ends when it is closed or collected.

    After an error that `may_pass`, a scan, a watch or a subscriber can be read on. Any other error is raised again by
    each further read, so a stream never seems complete when it is not. A read that is cancelled loses no item.
    A scan, a list or a download that was closed before its end raises `Invalid`.
    """

    _is_endless = False

    def __init__(self, native: _native.Stream, convert: Callable[[Any], T]) -> None:
        self._native = native
        self._convert = convert
        self._turn_end = 0.0

    def next(self, timeout: Time | None = None) -> T | None:
        """The next item; `None` at the end. Raises `Timeout` if none comes in time."""
        item = self._pop(timeout)
        return None if item is None else self._convert(item)

    def _pop(self, timeout: Time | None) -> Any:
        if time.monotonic() >= self._turn_end:
            give_way()
            self._turn_end = time.monotonic() + _TURN_SECS

        while (item := self._native.pop()) is None and not self._native.is_ended:
            run(self._native.wait(timeout))
        return item

    def close(self) -> None:
        """Ends the stream, also for a reader that waits."""
        self._native.close(self._is_endless)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        item = self._pop(None)
        if item is None:
            raise StopIteration
        return self._convert(item)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class EndlessStream(Stream[T]):
    """A stream that follows changes. A close is its regular end."""

    _is_endless = True


class Watch(EndlessStream[Event]):
    """The changes of some keys, each once and in order. It resumes by itself when a node fails."""

    @property
    def token(self) -> str:
        """The place behind the events that were read. A later watch of the same keys can begin `after` it."""
        return self._native.place


class Subscriber(EndlessStream[Message | Dropped]):
    """The messages of a topic, each once, and those of a partition in their order."""

    @property
    def position(self) -> str:
        """The place behind the messages that were read. A later subscriber can `start` there."""
        return self._native.place


class _ListedKey(bytes):
    """A key with the entry that it had when its map listed it. `dict(map)` lists the keys, and then looks each up."""

    map_id: int
    found: tuple[bytes, int]

    def __reduce__(self) -> tuple[type[bytes], tuple[bytes]]:
        return bytes, (bytes(self),)


class WatchedMap(Mapping[bytes, Entry]):
    """A local copy of the keys with a prefix, which a watch keeps up to date. Its keys include the prefix.

    It lags behind the cluster, also behind this client's writes. During an outage it keeps the entries that it had.
    In the child of a fork, the first read blocks until the map has loaded a copy of its own.
    """

    def __init__(self, native: _native.WatchedMap, load: Callable[[], _native.Call[_native.WatchedMap]]) -> None:
        self._copy = native
        self._load = load
        self._is_closed = False
        self._is_reloaded = False

    def _own_copy(self) -> _native.WatchedMap:
        if self._copy.is_inherited and not self._is_closed:
            copy = _blocking.run(self._load())

            # Another thread may have been quicker.
            if self._copy.is_inherited:
                self._copy = copy
                self._is_reloaded = True
        return self._copy

    def __getitem__(self, key: Data) -> Entry:
        if (entry := self.get(key)) is not None:
            return entry
        if isinstance(key, _ListedKey) and key.map_id == id(self):
            return Entry(*key.found)
        raise KeyError(key)

    @overload
    def get(self, key: Data) -> Entry | None: ...

    @overload
    def get(self, key: Data, default: Entry | T) -> Entry | T: ...

    def get(self, key: Data, default: object = None) -> object:
        """The entry of a key, or the default if it is absent."""
        found = self._own_copy().get(key)
        return default if found is None else Entry(*found)

    def __contains__(self, key: Any) -> bool:
        return self._own_copy().get(key) is not None

    def __iter__(self) -> Iterator[bytes]:
        for key, found in self._own_copy().items():
            listed = _ListedKey(key)
            listed.map_id = id(self)
            listed.found = found
            yield listed

    def __len__(self) -> int:
        return self._own_copy().count()

    def snapshot(self) -> dict[bytes, Entry]:
        """All entries as they are now."""
        return {key: Entry(*found) for key, found in self._own_copy().items()}

    def items(self) -> ItemsView[bytes, Entry]:
        """The items of a snapshot, since a key may go while the caller iterates."""
        return self.snapshot().items()

    def values(self) -> ValuesView[Entry]:
        """The entries of a snapshot."""
        return self.snapshot().values()

    @property
    def error(self) -> KvError | None:
        """The reason why the copy may be out of date: its watch has ended, or has been failing for 30 seconds."""
        try:
            self._own_copy().check()
        except KvError as error:
            return error
        return None

    def changed(self, timeout: Time | None = None) -> bool:
        """Waits for a change since this method last returned, and says whether one has come in time."""
        call = self._own_copy().changed(timeout)

        # Any key may have changed between a fork and the new copy.
        has_changed = self._is_reloaded or run(call)
        if has_changed:
            self._is_reloaded = False
            self._own_copy().mark_seen()
        return has_changed

    def close(self) -> None:
        """Ends the watch, and frees the copy."""
        self._is_closed = True
        self._copy.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
