"""Runs calls for the asyncio classes. `_blocking` has the same functions for the others."""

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
"""The content of a blob."""


class _Dispatcher:
    """The one waiter of an event loop, so that one wake-up serves many calls. The loop's reader keeps it alive."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.waiter = Waiter(blocks=False)
        self.futures: dict[int, asyncio.Future[Any]] = {}

        # The reader must not keep the context variables of its first caller.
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


# By the id of the loop, which no other loop can get while its dispatcher exists.
_dispatchers: weakref.WeakValueDictionary[int, _Dispatcher] = weakref.WeakValueDictionary()


async def run(call: _native.Call[T]) -> T:
    """Waits for the result of a call. If the task is cancelled, so is the call."""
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
        # A cancellation may come just after the result. The traceback must not keep that, since it may hold a lock.
        del future


async def give_way() -> None:
    """Lets the other tasks and the timers of the loop run."""
    await asyncio.sleep(0)


async def completed(result: object) -> Any:
    """The result of one of the application's functions, which may or may not be async."""
    return await result if inspect.isawaitable(result) else result


def caller() -> object:
    """Tells concurrent callers apart."""
    return asyncio.current_task()


def may_be_pooled() -> bool:
    """Whether the calls of this `caller` may come from unrelated requests."""
    return False


async def chunks_of(source: Source) -> AsyncIterator[Data]:
    """The chunks of a blob's source. A blocking file is read on a thread, so that it does not stall the loop."""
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
    # Such a file may also be an iterable of lines, and a line of binary data can have any length.
    read = getattr(source, "read", None)
    return inspect.iscoroutinefunction(read) and bool(inspect.signature(read).parameters)


async def _read(read: Callable[[int], object]) -> Any:
    if inspect.iscoroutinefunction(read):
        return await read(_blocking.READ_BYTES)
    return await completed(await asyncio.to_thread(read, _blocking.READ_BYTES))


class Pool:
    """Runs the handlers of a worker, each as a task."""

    def __init__(self, _size: int) -> None:
        self._tasks: set[asyncio.Future[None]] = set()

    def start(self, work: Callable[[], Awaitable[None]]) -> Callable[[], object]:
        """Returns the function that cancels the work."""
        task = asyncio.ensure_future(work())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

        # A task that is cancelled before its first step could not report its end.
        return lambda: task.get_loop().call_soon(task.cancel)

    def close(self) -> None:
        """Cancels the tasks that are left."""
        for task in self._tasks:
            task.cancel()
