"""Runs native calls for the asyncio classes. `_blocking` provides the same functions for the blocking classes."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import weakref
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from typing import Any, Protocol, TypeAlias, TypeVar, cast

from kv_client import _blocking, _native
from kv_client._waiter import Waiter
from kv_client.arguments import Data

T = TypeVar("T")

RUNS_COROUTINES = True


class AsyncFile(Protocol):
    def read(self, size: int, /) -> Awaitable[Data]: ...


Source: TypeAlias = _blocking.Source | AsyncIterable[Data] | AsyncFile
"""The types that can supply a blob's content."""


class _Dispatcher:
    """Delivers call results to the futures of one event loop.

    All calls on a loop share one waiter, so a single wake-up can complete many calls. The reader callback registered
    with the loop keeps the dispatcher alive.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.waiter = Waiter(blocks=False)
        self.futures: dict[int, asyncio.Future[Any]] = {}

        # Use an empty context, so that the reader callback doesn't retain the first caller's context variables.
        contextvars.Context().run(loop.add_reader, self.waiter.socket.fileno(), self._dispatch)

    def _dispatch(self) -> None:
        try:
            ended = self.waiter.take()
        except BlockingIOError:
            return

        for number, has_succeeded, result in ended:
            future = self.futures.pop(number, None)
            if future is None or future.done():
                continue
            if has_succeeded:
                future.set_result(result)
            else:
                future.set_exception(result)


# Keyed by `id(loop)`. A dispatcher references its loop, so the id can't be reused while the dispatcher exists.
_dispatchers: weakref.WeakValueDictionary[int, _Dispatcher] = weakref.WeakValueDictionary()


async def run(call: _native.Call[T]) -> T:
    """Runs a native call and returns its result. Cancelling the task cancels the call."""
    loop = asyncio.get_running_loop()
    dispatcher = _dispatchers.get(id(loop))
    if dispatcher is None or dispatcher.waiter.calls.is_inherited:
        dispatcher = _dispatchers[id(loop)] = _Dispatcher(loop)

    number = dispatcher.waiter.calls.start(call)
    future: asyncio.Future[T] = loop.create_future()
    dispatcher.futures[number] = future
    try:
        return await future
    except BaseException:
        dispatcher.futures.pop(number, None)
        dispatcher.waiter.calls.cancel(number)
        raise
    finally:
        # The task may be cancelled just after the result arrives. The result may hold a lock, so the traceback must not
        # keep it alive.
        del future


async def give_way() -> None:
    """Yields to the event loop, so that other tasks and timers can run."""
    await asyncio.sleep(0)


async def completed(result: object) -> Any:
    """Returns the result of an application callback, awaiting it first if it is awaitable."""
    return await result if inspect.isawaitable(result) else result


def caller() -> object:
    """Returns an object that identifies the caller among concurrent callers: the current task."""
    return asyncio.current_task()


def may_be_pooled() -> bool:
    """Returns whether the current `caller` may be shared by unrelated requests, which is never true of a task."""
    return False


async def chunks_of(source: Source) -> AsyncIterator[Data]:
    """Yields the chunks of a blob source. Blocking files are read on a thread, to avoid stalling the event loop."""
    if isinstance(source, AsyncIterable) and not _is_async_file(source):
        async for chunk in source:
            yield chunk
    elif hasattr(source, "read"):
        while (chunk := await _read(source.read)) not in (b"", ""):
            yield chunk
    else:
        for chunk in _blocking.chunks_of(cast(_blocking.Source, source)):
            yield chunk


def _is_async_file(source: object) -> bool:
    # An async file may also be iterable by line, but `read` is safer, because a line of binary data can be any length.
    read = getattr(source, "read", None)
    return inspect.iscoroutinefunction(read) and bool(inspect.signature(read).parameters)


async def _read(read: Callable[[int], object]) -> Any:
    if inspect.iscoroutinefunction(read):
        return await read(_blocking.READ_BYTES)
    return await completed(await asyncio.to_thread(read, _blocking.READ_BYTES))


class Pool:
    """Runs each of a worker's handlers as an asyncio task."""

    def __init__(self, _size: int) -> None:
        self._tasks: set[asyncio.Future[None]] = set()

    def start(self, work: Callable[[], Awaitable[None]]) -> Callable[[], object]:
        """Starts `work` as a task and returns a function that cancels it."""
        task = asyncio.ensure_future(work())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

        # Defer the cancellation, because a task that is cancelled before it starts can't report that it finished.
        return lambda: task.get_loop().call_soon(task.cancel)

    def close(self) -> None:
        """Cancels all remaining tasks."""
        for task in self._tasks:
            task.cancel()
