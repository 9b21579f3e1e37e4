"""Runs calls for the blocking classes. `_asyncio` has the same functions for the others."""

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
"""The content of a blob."""

RUNS_COROUTINES = False

READ_BYTES = 512 * 1024

# Further waiters are closed after their call.
_IDLE_MAX = 64
_idle: list[Waiter] = []


def run(call: _native.Call[T]) -> T:
    """Waits for the result of a call. If the wait is interrupted, the call is cancelled."""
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
        # A cycle with the traceback would keep the callers' guards and streams alive.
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
    # A socket of eventlet serves only the thread that has made it, so there the pool is that of the first thread.
    return socket.socket.__module__ == "socket" or threading.get_native_id() == os.getpid()


def _borrow() -> Waiter:
    while True:
        try:
            waiter = _idle.pop()
        except IndexError:
            return Waiter(blocks=True)

        # A socket from before eventlet's patches would block all greenlets.
        if type(waiter.socket) is socket.socket and not waiter.calls.is_inherited:
            return waiter


def give_way() -> None:
    """Lets other greenlets run. Threads need no help for that."""
    if _uses_gevent():
        sys.modules["gevent"].sleep(0)


def completed(result: object) -> object:
    """The result of one of the application's functions."""
    return result


def caller() -> object:
    """Tells concurrent callers apart. A thread's id would not, since a later thread may get the same."""
    return threading.current_thread()


def may_be_pooled() -> bool:
    """Whether the calls of this `caller` may come from unrelated requests."""
    return threading.current_thread() is not threading.main_thread()


def chunks_of(source: Source) -> Iterator[Data]:
    """The chunks of a blob's source."""
    if isinstance(source, Data):
        yield source
    elif hasattr(source, "read"):
        # A file that has no data yet returns `None`, which must not pass for its end.
        while (chunk := source.read(READ_BYTES)) not in (b"", ""):
            yield chunk
    elif isinstance(source, Mapping | Set):
        raise TypeError(f"a blob is bytes, a file or chunks in order, not a {type(source).__name__}; encode it first")
    else:
        yield from source


class Pool:
    """Runs the handlers of a worker, on up to `size` threads. They are daemons, so one that hangs holds up no exit."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._threads = 0
        # The worker has at most `size` jobs. `None` ends a thread.
        self._work: queue.Queue[Callable[[], None] | None] = queue.Queue()

    def start(self, work: Callable[[], None]) -> Callable[[], object]:
        """Returns the function that cancels the work, which for a thread does nothing."""
        if self._threads < min(self._size, self._work.unfinished_tasks + 1):
            threading.Thread(target=self._serve, name="kv-worker", daemon=True).start()
            self._threads += 1

        context = contextvars.copy_context()
        self._work.put(lambda: context.run(work))
        return lambda: None

    def close(self) -> None:
        """Lets each thread end after its work."""
        for _ in range(self._threads):
            self._work.put(None)

    def _serve(self) -> None:
        for work in iter(self._work.get, None):
            work()
            self._work.task_done()
