"""Runs the calls of all greenlets of a thread on one waiter, so that a waiting call takes no file descriptor."""

from __future__ import annotations

import functools
import os
import threading
from typing import Any

import gevent
from gevent.event import AsyncResult

from kv_client import _native
from kv_client._report import log_warnings
from kv_client._waiter import Waiter
from kv_client.errors import Invalid


class _Dispatcher:
    def __init__(self) -> None:
        self.hub = gevent.get_hub()
        # A handler of `logging` may wait, which the hub itself must not.
        self.waiter = Waiter(blocks=False, log=functools.partial(gevent.spawn, log_warnings))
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

            # An idle reader would keep `gevent.wait` from returning.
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
            # These greenlets were waiting during a fork, and their calls have stayed with the parent.
            ended = [(number, False, error) for number in self.results]

        for number, has_succeeded, result in ended:
            if number in self.results:
                self.results[number].set((has_succeeded, result))


# By the kernel's id of the thread, which gevent does not patch.
_dispatchers: dict[int, _Dispatcher] = {}


def run(call: _native.Call[Any]) -> tuple[bool, Any]:
    """As `Waiter.run`."""
    thread = threading.get_native_id()
    dispatcher = _dispatchers.get(thread)
    if dispatcher is None or dispatcher.hub is not gevent.get_hub() or dispatcher.waiter.calls.is_inherited:
        dispatcher = _dispatchers[thread] = _Dispatcher()

    try:
        return dispatcher.run(call)
    finally:
        # Only the first thread is sure to live on.
        if not dispatcher.results and thread != os.getpid():
            _dispatchers.pop(thread, None)
