# generate.py derives this file from aio/streams.py.
"""Results that come one by one, and the local copy of a prefix."""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from typing import Any, Generic, Self, TypeVar

from kv_client import _native
from kv_client._blocking import run
from kv_client.arguments import Data, Time
from kv_client.errors import KvError
from kv_client.events import Event
from kv_client.results import Dropped, Entry, Message

T = TypeVar("T")


class Stream(Generic[T]):
    """An iterator that reads up to 256 items or 1 MiB ahead. It ends when it is closed or collected.

    After an error that `may_pass`, a scan, a watch or a subscriber can be read on. Any other error is raised again by
    each further read, so a stream never seems complete when it is not. A read that is cancelled loses no item.
    """

    def __init__(self, native: _native.Stream, convert: Callable[[Any], T]) -> None:
        self._native = native
        self._convert = convert

    def next(self, timeout: Time | None = None) -> T | None:
        """The next item; `None` at the end. Raises `Timeout` if none comes in time."""
        item = self._pop(timeout)
        return None if item is None else self._convert(item)

    def _pop(self, timeout: Time | None) -> Any:
        while (item := self._native.pop()) is None and not self._native.is_ended:
            run(self._native.wait(timeout))
        return item

    def close(self) -> None:
        """Ends the stream, also for a reader that waits."""
        self._native.close()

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


class Watch(Stream[Event]):
    """The changes of some keys, each once and in order. It resumes by itself when a node fails."""

    @property
    def token(self) -> str:
        """The place behind the events that were read. A later watch of the same keys can begin `after` it."""
        return self._native.place


class Subscriber(Stream[Message | Dropped]):
    """The messages of a topic, each once, and those of a partition in their order."""

    @property
    def position(self) -> str:
        """The place behind the messages that were read. A later subscriber can `start` there."""
        return self._native.place


class WatchedMap(Mapping[bytes, Entry]):
    """A local copy of the keys with a prefix, which a watch keeps up to date. Its keys include the prefix.

    It lags behind the cluster, also behind this client's writes. During an outage it keeps the entries that it had.
    """

    def __init__(self, native: _native.WatchedMap) -> None:
        self._native = native

    def __getitem__(self, key: Data) -> Entry:
        found = self._native.get(key)
        if found is None:
            raise KeyError(key)
        return Entry(*found)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._native.keys())

    def __len__(self) -> int:
        return self._native.count()

    def snapshot(self) -> dict[bytes, Entry]:
        """All entries as they are now."""
        return {key: Entry(*found) for key, found in self._native.items()}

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
            self._native.check()
        except KvError as error:
            return error
        return None

    def changed(self, timeout: Time | None = None) -> bool:
        """Waits for a change since this method last returned, and says whether one has come in time."""
        has_changed = run(self._native.changed(timeout))
        if has_changed:
            self._native.mark_seen()
        return has_changed

    def close(self) -> None:
        """Ends the watch, and frees the copy."""
        self._native.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
