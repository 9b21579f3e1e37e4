"""The socket on which Python waits for the results of calls."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from typing import Any

from kv_client import _exit, _native
from kv_client._report import log_warnings


class Waiter:
    """A native waiter with its socket, which is readable while calls have ended.

    The wait is one of Python's own. So it frees the GIL, Ctrl-C ends it, and gevent switches to other greenlets.
    """

    def __init__(self, *, blocks: bool, log: Callable[[list[str]], object] = log_warnings) -> None:
        _exit.prepare(os.getpid())
        self._log = log
        self.calls, descriptor = _native.Waiter.open()
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM, 0, descriptor)
        self.socket.setblocking(blocks)

    def take(self) -> list[tuple[int, bool, Any]]:
        """The calls that have ended. It waits for one as long as its socket does, or until it logs a warning."""
        # A greenlet that has waited during a fork goes on in the child too. There it must leave the byte to the parent.
        self.socket.recv(1, socket.MSG_PEEK)
        if not self.calls.is_inherited:
            self.socket.recv(64)

        if warnings := _native.take_warnings():
            self._log(warnings)
        return self.calls.take()

    def run(self, call: _native.Call[Any]) -> tuple[bool, Any]:
        """Waits for its only call. Returns whether that has succeeded, and the result or the exception."""
        try:
            self.calls.start(call)
            while not (ended := self.take()):
                pass
        except BaseException:
            self.close()
            raise
        return ended[0][1:]

    def close(self) -> None:
        """Cancels all its calls."""
        if self.calls.is_inherited:
            # A daemon closes the descriptors that it inherits, so this number may be that of another file by now.
            self.socket.detach()
        else:
            self.calls.close()
            self.socket.close()

    def __del__(self) -> None:
        if hasattr(self, "socket"):
            self.close()
