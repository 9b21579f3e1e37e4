"""Streams of results (scans, watches and subscriptions), and `WatchedMap`, a local copy of a key prefix."""

from __future__ import annotations

import time
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from typing import Any, Generic, Self, TypeVar, overload

from kv_client import _blocking, _native
from kv_client._asyncio import give_way, run
from kv_client.arguments import Data, Time
from kv_client.errors import KvError
from kv_client.events import Event
from kv_client.results import Dropped, Entry, Message

T = TypeVar("T")

# Maximum time for which a reader consumes buffered items before it yields to other tasks.
_TURN_SECS = 0.001


class Stream(Generic[T]):
    """An iterator over results that prefetches up to 256 items or 1 MiB. It stops when closed or garbage collected.

    A scan, watch or subscriber can continue after an error whose `may_pass` is true. Any other error is raised again by
    every later read, so an incomplete stream never appears complete. Cancelling a read never loses an item.

    Reading from a scan, listing or download that was closed before its end raises `Invalid`.
    """

    _is_endless = False

    def __init__(self, native: _native.Stream, convert: Callable[[Any], T]) -> None:
        self._native = native
        self._convert = convert
        self._turn_end = 0.0

    async def next(self, timeout: Time | None = None) -> T | None:
        """Returns the next item, or `None` at the end of the stream. Raises `Timeout` if `timeout` expires first."""
        item = await self._pop(timeout)
        return None if item is None else self._convert(item)

    async def _pop(self, timeout: Time | None) -> Any:
        if time.monotonic() >= self._turn_end:
            await give_way()
            self._turn_end = time.monotonic() + _TURN_SECS

        while (item := self._native.pop()) is None and not self._native.is_ended:
            await run(self._native.wait(timeout))
        return item

    async def close(self) -> None:
        """Closes the stream and wakes up any waiting reader."""
        self._native.close(self._is_endless)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        item = await self._pop(None)
        if item is None:
            raise StopAsyncIteration
        return self._convert(item)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class EndlessStream(Stream[T]):
    """A stream of changes with no natural end. Closing it ends the iteration normally instead of raising an error."""

    _is_endless = True


class Watch(EndlessStream[Event]):
    """A stream of changes to the watched keys. Each change is delivered once, and in order within its shard.

    The watch resumes automatically after a node failure. With `catch_up`, changes may be omitted or repeated between
    `CatchingUp` and `CaughtUp`.
    """

    @property
    def token(self) -> str:
        """The position after the last event read. Pass it as `after` to resume a watch of the same keys."""
        return self._native.place


class Subscriber(EndlessStream[Message | Dropped]):
    """A stream of a topic's messages. Each message is delivered once, and in order within its partition."""

    @property
    def position(self) -> str:
        """The position after the last message read. Pass it as `start` to resume a subscription from there."""
        return self._native.place


class _ListedKey(bytes):
    """A key that carries the entry it had when a `WatchedMap` listed it.

    `dict(map)` first lists the keys and then looks each one up, by which time a key may have been deleted.
    """

    map_id: int
    found: tuple[bytes, int]

    def __reduce__(self) -> tuple[type[bytes], tuple[bytes]]:
        return bytes, (bytes(self),)


class WatchedMap(Mapping[bytes, Entry]):
    """A local copy of the keys under a prefix, kept up to date by a watch. The map's keys include the prefix.

    The copy lags behind the cluster, even for this client's own writes. During an outage, it keeps its last known
    entries. In a forked child process, the first read blocks until the map has loaded its own copy.
    """

    def __init__(self, native: _native.WatchedMap, load: Callable[[], _native.Call[_native.WatchedMap]]) -> None:
        self._copy = native
        self._load = load
        self._is_closed = False
        self._is_reloaded = False

    def _own_copy(self) -> _native.WatchedMap:
        if self._copy.is_inherited and not self._is_closed:
            copy = _blocking.run(self._load())

            # Another thread may have reloaded the map first.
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
        """Returns the entry for a key, or `default` if the key doesn't exist."""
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
        """Returns a copy of all current entries as a `dict`."""
        return {key: Entry(*found) for key, found in self._own_copy().items()}

    def items(self) -> ItemsView[bytes, Entry]:
        """Returns the items of a snapshot of the map, because keys may be deleted while the caller iterates."""
        return self.snapshot().items()

    def values(self) -> ValuesView[Entry]:
        """Returns the entries of a snapshot of the map."""
        return self.snapshot().values()

    @property
    def error(self) -> KvError | None:
        """The reason why the copy may be stale, or `None`.

        There is an error if the map's watch has ended, or has been failing for 30 seconds.
        """
        try:
            self._own_copy().check()
        except KvError as error:
            return error
        return None

    async def changed(self, timeout: Time | None = None) -> bool:
        """Waits until the map has changed since this method last returned. Returns `False` on timeout."""
        call = self._own_copy().changed(timeout)

        # Any key may have changed between a fork and the reload, so a reload counts as a change.
        has_changed = self._is_reloaded or await run(call)
        if has_changed:
            self._is_reloaded = False
            self._own_copy().mark_seen()
        return has_changed

    async def close(self) -> None:
        """Stops the watch and frees the local copy."""
        self._is_closed = True
        self._copy.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
