"""Releases the locks and deliveries of a process at its end."""

from __future__ import annotations

import atexit
import functools
import inspect
import signal
import sys
import threading
from collections.abc import Callable

from kv_client import _native
from kv_client.errors import KvError

# Handlers of these signals often exit with the status that a shell would report.
_STATUSES_OF_A_STOP = (None, 0, 128 + signal.SIGINT, 128 + signal.SIGTERM)

last_calls: list[Callable[[], None]] = []
"""What the adapters do at the end of a process, after its threads."""


def is_failure(error: BaseException | None) -> bool:
    """Tells a crash from a request to stop, such as Ctrl-C, a cancellation or `sys.exit(0)`."""
    if isinstance(error, SystemExit):
        return error.code not in _STATUSES_OF_A_STOP

    # The timeout of gevent is no `Exception`.
    gevent = sys.modules.get("gevent")
    return isinstance(error, Exception) or (gevent is not None and isinstance(error, gevent.Timeout))


def is_generator_closed(error: BaseException | None) -> bool:
    """Whether this ends a generator whose caller is gone. It does not tell whether that caller has crashed."""
    if isinstance(error, GeneratorExit):
        return True

    # An event loop that ends cancels the closing of its generators, so they get the cancellation at their `yield`.
    asyncio = sys.modules.get("asyncio")
    if asyncio is None or error is None or not isinstance(error, asyncio.CancelledError):
        return False
    trace = error.__traceback__
    if trace is None or trace.tb_next is not None:
        return False
    return bool(trace.tb_frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR)


@atexit.register
def _end_program() -> None:
    # Python keeps an uncaught exception, but not the status of `sys.exit`.
    error = getattr(sys, "last_value", None)
    _release_all(None if error is None else is_failure(error))


@functools.cache
def prepare(_process_id: int) -> None:
    """Prepares, once in each process, for the end of a child of `multiprocessing`, which skips `atexit`."""
    if "multiprocessing.util" not in sys.modules:
        return
    from multiprocessing import parent_process, util

    def register(_: object) -> None:
        # After the application's own finalizers, which may still need their locks.
        util.Finalize(None, _end_child, exitpriority=-1_000)

    if parent_process() is not None:
        register(None)
    else:
        # This may be a child that still imports the main module. It will forget its finalizers after that.
        util.register_after_fork(_end_child, register)


def _end_child() -> None:
    # Later versions hide the child's exception from finalizers, and a crash must not pass for a clean stop.
    has_failed = is_failure(sys.exception()) or sys.version_info >= (3, 12)

    def release_after_threads() -> None:
        while threads := _other_threads():
            threads[0].join()
        _release_all(has_failed)

    # The child's threads go on after its finalizers, and some end only after the main thread.
    if _other_threads():
        threading.Thread(target=release_after_threads, daemon=False).start()
    else:
        _release_all(has_failed)


def _other_threads() -> list[threading.Thread]:
    ending = (threading.main_thread(), threading.current_thread())
    return [one for one in threading.enumerate() if not one.daemon and one not in ending and one.is_alive()]


def _release_all(has_failed: bool | None) -> None:
    try:
        for call in last_calls:
            call()
    finally:
        _stop_clients(has_failed)


def _stop_clients(has_failed: bool | None) -> None:
    from kv_client._waiter import Waiter  # That module imports this one.

    call = _native.release_all(has_failed)
    if call is None:
        return

    # This ends the waits of daemon threads with an error. They were about to end anyway, so they do it quietly.
    report = threading.excepthook

    def report_others(arguments: threading.ExceptHookArgs) -> None:
        if not isinstance(arguments.exc_value, KvError):
            report(arguments)

    threading.excepthook = report_others
    Waiter(blocks=True).run(call)
