"""The socket on which Python waits for the results of calls."""

from __future__ import annotations

import socket

from kv_client import _native


class Waiter:
    """A native waiter with its socket, which is readable while calls have ended.

    The wait is one of Python's own. So it frees the GIL, Ctrl-C ends it, and gevent switches to other greenlets.
    """

    def __init__(self, *, blocks: bool) -> None:
        self.calls, descriptor = _native.Waiter.open()
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM, 0, descriptor)
        self.socket.setblocking(blocks)

    def close(self) -> None:
        """Cancels all its calls."""
        self.calls.close()
        self.socket.close()

    def __del__(self) -> None:
        if hasattr(self, "socket"):
            self.close()
