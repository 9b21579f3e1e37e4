"""Runs calls for the asyncio classes. `_blocking` has the same functions for the others."""

from __future__ import annotations

import asyncio
import contextvars
import weakref
from collections.abc import AsyncIterable, AsyncIterator
from typing import Any, TypeAlias, TypeVar

from kv_client import _blocking, _native
from kv_client._waiter import Waiter
from kv_client.arguments import Data

T = TypeVar("T")

Source: TypeAlias = _blocking.Source | AsyncIterable[Data]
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


def caller() -> object:
    """Tells concurrent callers apart."""
    return asyncio.current_task()


async def chunks_of(source: Source) -> AsyncIterator[Data]:
    """The chunks of a blob's source. A file is read on a thread, so that a slow disk does not stall the loop."""
    if isinstance(source, AsyncIterable):
        async for chunk in source:
            yield chunk
    elif hasattr(source, "read"):
        while (chunk := await asyncio.to_thread(source.read, _blocking.READ_BYTES)) not in (b"", ""):
            yield chunk
    else:
        for chunk in _blocking.chunks_of(source):
            yield chunk
