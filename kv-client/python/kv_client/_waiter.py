"""The socket-based mechanism with which Python waits for the results of native calls."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from typing import Any

from kv_client import _exit, _native
from kv_client._report import log_records


class Waiter:
    """A native waiter and its socket, which is readable whenever results of completed calls are available.

    The wait is an ordinary Python socket read, so it releases the GIL, can be interrupted by Ctrl-C, and lets gevent
    switch to other greenlets.
    """

    def __init__(self, *, blocks: bool, log: Callable[[list[tuple[bool, str]]], object] = log_records) -> None:
        _exit.prepare(os.getpid())
        self._log = log
        self.calls, descriptor = _native.Waiter.open()
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM, 0, descriptor)
        self.socket.setblocking(blocks)

    def take(self) -> list[tuple[int, bool, Any]]:
        """Returns the completed calls.

        Waits, subject to the socket's blocking mode and timeout, until a call completes or there is something to log.
        """
        # Peek first. A greenlet that was waiting during a fork also resumes in the child, where it must not consume the
        # parent's wake-up byte.
        self.socket.recv(1, socket.MSG_PEEK)
        if not self.calls.is_inherited:
            self.socket.recv(64)

        if records := _native.take_log():
            self._log(records)
        return self.calls.take()

    def run(self, call: _native.Call[Any]) -> tuple[bool, Any]:
        """Runs `call` as this waiter's only call. Returns a success flag and the result or exception."""
        try:
            self.calls.start(call)
            while not (ended := self.take()):
                pass
        except BaseException:
            self.close()
            raise
        return ended[0][1:]

    def close(self) -> None:
        """Closes the waiter and cancels all its calls."""
        if self.calls.is_inherited:
            # A daemon closes its inherited file descriptors, so this descriptor may now refer to a different file.
            self.socket.detach()
        else:
            self.calls.close()
            self.socket.close()

    def __del__(self) -> None:
        if hasattr(self, "socket"):
            self.close()
