"""Runs native calls for the blocking classes. `_asyncio` provides the same functions for the asyncio classes."""

from __future__ import annotations

import contextvars
import os
import queue
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from typing import IO, Any, TypeAlias, TypeVar

from kv_client import _native
from kv_client._waiter import Waiter
from kv_client.arguments import Data

T = TypeVar("T")

Source: TypeAlias = Data | IO[bytes] | Iterable[Data]
"""The types that can supply a blob's content."""

RUNS_COROUTINES = False

READ_BYTES = 512 * 1024

# Maximum number of idle waiters kept for reuse. Any others are closed after their call.
_IDLE_MAX = 64
_idle: list[Waiter] = []


def run(call: _native.Call[T]) -> T:
    """Runs a native call and blocks until it returns a result. Interrupting the wait cancels the call."""
    if _uses_gevent():
        from kv_client import _gevent

        has_succeeded, result = _gevent.run(call)
    else:
        has_succeeded, result = _run_on_own_waiter(call)

    try:
        if has_succeeded:
            return result  # type: ignore[no-any-return]
        raise result
    finally:
        # Break the reference cycle with the traceback, which would keep the callers' guards and streams alive.
        del result


def _uses_gevent() -> bool:
    return socket.socket.__module__.startswith("gevent.")


def _run_on_own_waiter(call: _native.Call[Any]) -> tuple[bool, Any]:
    uses_pool = _may_use_pool()
    waiter = _borrow() if uses_pool else Waiter(blocks=True)
    ended = waiter.run(call)

    if uses_pool and len(_idle) < _IDLE_MAX:
        _idle.append(waiter)
    return ended


def _may_use_pool() -> bool:
    # An eventlet socket only works on the thread that created it, so under eventlet only the main thread uses the pool.
    return socket.socket.__module__ == "socket" or threading.get_native_id() == os.getpid()


def _borrow() -> Waiter:
    while True:
        try:
            waiter = _idle.pop()
        except IndexError:
            return Waiter(blocks=True)

        # A socket created before eventlet's monkey patching would block all greenlets.
        if type(waiter.socket) is socket.socket and not waiter.calls.is_inherited:
            return waiter


def give_way() -> None:
    """Yields to other greenlets under gevent. Threads are preempted, so they don't need to yield."""
    if _uses_gevent():
        sys.modules["gevent"].sleep(0)


def completed(result: object) -> object:
    """Returns the result of an application callback unchanged. The asyncio version awaits it."""
    return result


def caller() -> object:
    """Returns an object that identifies the caller among concurrent callers: the current thread.

    A thread id would not work, because a later thread may reuse it.
    """
    return threading.current_thread()


def may_be_pooled() -> bool:
    """Returns whether the current `caller` may be a pool thread that is shared by unrelated requests."""
    return threading.current_thread() is not threading.main_thread()


def chunks_of(source: Source) -> Iterator[Data]:
    """Yields the chunks of a blob source."""
    if isinstance(source, Data):
        yield source
    elif hasattr(source, "read"):
        # A non-blocking file returns `None` if no data is available yet, which must not be mistaken for end of file.
        while (chunk := source.read(READ_BYTES)) not in (b"", ""):
            yield chunk
    elif isinstance(source, Mapping | Set):
        raise TypeError(
            f"a blob must be bytes, a file or chunks in order, not a {type(source).__name__}; encode it first"
        )
    else:
        yield from source


class Pool:
    """Runs a worker's handlers on up to `size` threads. They are daemon threads, so a hung handler can't block exit."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._threads = 0
        # Unbounded, because the worker has at most `size` jobs at a time. `None` makes a thread exit.
        self._work: queue.Queue[Callable[[], None] | None] = queue.Queue()

    def start(self, work: Callable[[], None]) -> Callable[[], object]:
        """Schedules `work` on a thread. Returns a cancel function that does nothing, as threads can't be cancelled."""
        if self._threads < min(self._size, self._work.unfinished_tasks + 1):
            threading.Thread(target=self._serve, name="kv-worker", daemon=True).start()
            self._threads += 1

        context = contextvars.copy_context()
        self._work.put(lambda: context.run(work))
        return lambda: None

    def close(self) -> None:
        """Makes each thread exit once it has finished its work."""
        for _ in range(self._threads):
            self._work.put(None)

    def _serve(self) -> None:
        for work in iter(self._work.get, None):
            work()
            self._work.task_done()
