"""Restores the default SIGTERM action in child processes that are forked while a worker is running.

The children would otherwise inherit the signal handler that stops the worker, which has no effect in a child.
`multiprocessing` terminates its children with SIGTERM, and would then wait for them forever.
"""

from __future__ import annotations

import os
import signal
import threading

running_workers: set[object] = set()

_forking = threading.local()


def _block_sigterm() -> None:
    # Python discards a signal that reaches the child before the fork hooks have run. A blocked signal stays pending.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]) if running_workers else None


def _restore_mask() -> None:
    if _forking.mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _reset_sigterm() -> None:
    if running_workers and callable(signal.getsignal(signal.SIGTERM)):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    running_workers.clear()
    _restore_mask()


os.register_at_fork(before=_block_sigterm, after_in_parent=_restore_mask, after_in_child=_reset_sigterm)
