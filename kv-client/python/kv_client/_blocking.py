"""Runs calls for the blocking classes. `_asyncio` has the same functions for the others."""

from __future__ import annotations

import atexit
import os
import socket
import sys
import threading
from collections.abc import Iterable, Iterator
from typing import IO, TypeAlias, TypeVar

from kv_client import _native
from kv_client._waiter import Waiter
from kv_client.arguments import Data
from kv_client.errors import KvError

T = TypeVar("T")

Source: TypeAlias = Data | IO[bytes] | Iterable[Data]
"""The content of a blob."""

READ_BYTES = 512 * 1024

# Further waiters are closed after their call.
_IDLE_MAX = 64
_idle: list[Waiter] = []


def run(call: _native.Call[T]) -> T:
    """Waits for the result of a call. If the wait is interrupted, the call is cancelled."""
    uses_pool = _may_use_pool()
    waiter = _borrow() if uses_pool else Waiter(blocks=True)
    try:
        waiter.calls.start(call)
        [(_, has_succeeded, result)] = waiter.take()
    except BaseException:
        waiter.close()
        raise

    if uses_pool and len(_idle) < _IDLE_MAX:
        _idle.append(waiter)

    try:
        if has_succeeded:
            return result  # type: ignore[no-any-return]
        raise result
    finally:
        # A cycle with the traceback would keep the callers' guards and streams alive.
        del result


def _may_use_pool() -> bool:
    # A socket of gevent serves only the thread that has made it, so there the pool is that of the first thread.
    return socket.socket.__module__ == "socket" or threading.get_native_id() == os.getpid()


def _borrow() -> Waiter:
    while True:
        try:
            waiter = _idle.pop()
        except IndexError:
            return Waiter(blocks=True)

        # A socket from before gevent's patches would block all greenlets.
        if type(waiter.socket) is socket.socket and not waiter.calls.is_inherited:
            return waiter


def caller() -> object:
    """Tells concurrent callers apart."""
    return threading.get_ident()


def chunks_of(source: Source) -> Iterator[Data]:
    """The chunks of a blob's source."""
    if isinstance(source, Data):
        yield source
    elif hasattr(source, "read"):
        # A file that has no data yet returns `None`, which must not pass for its end.
        while (chunk := source.read(READ_BYTES)) not in (b"", ""):
            yield chunk
    else:
        yield from source


@atexit.register
def _release_all() -> None:
    error = getattr(sys, "last_value", None)
    call = _native.release_all(has_failed=isinstance(error, Exception))
    if call is None:
        return

    # This ends the waits of daemon threads with an error. They were about to end anyway, so they do it quietly.
    report = threading.excepthook

    def report_others(arguments: threading.ExceptHookArgs) -> None:
        if not isinstance(arguments.exc_value, KvError):
            report(arguments)

    threading.excepthook = report_others
    run(call)
