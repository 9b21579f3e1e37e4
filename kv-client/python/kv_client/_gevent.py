"""gevent support. All greenlets of a thread share one waiter, so a pending call needs no file descriptor of its own."""

from __future__ import annotations

import functools
import os
import threading
from typing import Any

import gevent
from gevent.event import AsyncResult

from kv_client import _native
from kv_client._report import log_records
from kv_client._waiter import Waiter
from kv_client.errors import Invalid


class _Dispatcher:
    def __init__(self) -> None:
        self.hub = gevent.get_hub()
        # Log from a separate greenlet, because a `logging` handler may block and the hub must not.
        self.waiter = Waiter(blocks=False, log=functools.partial(gevent.spawn, log_records))
        self.results: dict[int, AsyncResult] = {}
        self._reader: Any = None

    def run(self, call: _native.Call[Any]) -> tuple[bool, Any]:
        number = self.waiter.calls.start(call)
        try:
            self.results[number] = AsyncResult()
            if self._reader is None:
                self._reader = self.hub.loop.io(self.waiter.socket.fileno(), 1)
                self._reader.start(self._dispatch)
            return self.results[number].get()  # type: ignore[no-any-return]
        except BaseException:
            self.waiter.calls.cancel(number)
            raise
        finally:
            self.results.pop(number, None)

            # An idle I/O watcher would prevent `gevent.wait` from returning.
            if not self.results and self._reader is not None:
                self._reader.stop()
                self._reader.close()
                self._reader = None

    def _dispatch(self) -> None:
        try:
            ended = self.waiter.take()
        except BlockingIOError:
            return
        except Invalid as error:
            # These greenlets were waiting when the process forked, and their calls belong to the parent.
            ended = [(number, False, error) for number in self.results]

        for number, has_succeeded, result in ended:
            if number in self.results:
                self.results[number].set((has_succeeded, result))


# Keyed by native thread id, which gevent does not patch.
_dispatchers: dict[int, _Dispatcher] = {}


def run(call: _native.Call[Any]) -> tuple[bool, Any]:
    """Runs a native call from a greenlet. Like `Waiter.run`, returns a success flag and the result or exception."""
    thread = threading.get_native_id()
    dispatcher = _dispatchers.get(thread)
    if dispatcher is None or dispatcher.hub is not gevent.get_hub() or dispatcher.waiter.calls.is_inherited:
        dispatcher = _dispatchers[thread] = _Dispatcher()

    try:
        return dispatcher.run(call)
    finally:
        # Keep an idle dispatcher only for the main thread, because any other thread may exit.
        if not dispatcher.results and thread != os.getpid():
            _dispatchers.pop(thread, None)
