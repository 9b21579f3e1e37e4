"""Releases a process's locks and deliveries when it exits."""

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

# Exit statuses that indicate a clean stop. SIGINT and SIGTERM handlers often exit with the status that a shell would
# report for the signal.
_STATUSES_OF_A_STOP = (None, 0, 128 + signal.SIGINT, 128 + signal.SIGTERM)

last_calls: list[Callable[[], None]] = []
"""Callbacks that the adapters register to run at process exit, after the process's threads have finished."""

# Locks and registrations that are still active, but that the application no longer refers to.
_abandoned: set[Callable[[], bool]] = set()


def keep_while_active(is_active: Callable[[], bool]) -> None:
    """Keeps a lock or registration alive, given its bound method that says whether it is still active.

    Call this from a finalizer. Freeing the native object would release the lock or delete the key, although the
    application may still rely on it.
    """
    _abandoned.difference_update([method for method in _abandoned.copy() if not method()])
    _abandoned.add(is_active)


def is_failure(error: BaseException | None) -> bool:
    """Returns whether `error` is a failure, as opposed to a request to stop (Ctrl-C, cancellation or `sys.exit(0)`)."""
    if isinstance(error, SystemExit):
        return error.code not in _STATUSES_OF_A_STOP

    # `gevent.Timeout` is not a subclass of `Exception`.
    gevent = sys.modules.get("gevent")
    return isinstance(error, Exception) or (gevent is not None and isinstance(error, gevent.Timeout))


def is_generator_closed(error: BaseException | None) -> bool:
    """Returns whether `error` is closing an abandoned generator. This doesn't reveal whether its caller crashed."""
    if isinstance(error, GeneratorExit):
        return True

    # At shutdown, an event loop cancels the tasks that close its async generators, so the generators receive
    # `CancelledError` at their `yield`.
    asyncio = sys.modules.get("asyncio")
    if asyncio is None or error is None or not isinstance(error, asyncio.CancelledError):
        return False
    trace = error.__traceback__
    if trace is None or trace.tb_next is not None:
        return False
    return bool(trace.tb_frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR)


@atexit.register
def _end_program() -> None:
    # Python records an uncaught exception in `sys.last_value`, but doesn't record the status passed to `sys.exit`.
    error = getattr(sys, "last_value", None)
    _release_all(None if error is None else is_failure(error))


@functools.cache
def prepare(_process_id: int) -> None:
    """Registers exit cleanup for `multiprocessing` children, which skip `atexit` handlers. Runs once per process."""
    if "multiprocessing.util" not in sys.modules:
        return
    from multiprocessing import parent_process, util

    def register(_: object) -> None:
        # Run after the application's own finalizers, which may still need their locks.
        util.Finalize(None, _end_child, exitpriority=-1_000)

    if parent_process() is not None:
        register(None)
    else:
        # This may be a child that is still importing the main module, after which its finalizers are cleared.
        util.register_after_fork(_end_child, register)


def _end_child() -> None:
    # Python 3.12 and later hide the child's exception from finalizers. Assume a failure there, so that a crash is never
    # mistaken for a clean stop.
    has_failed = is_failure(sys.exception()) or sys.version_info >= (3, 12)

    def release_after_threads() -> None:
        while threads := _other_threads():
            threads[0].join()
        _release_all(has_failed)

    # The child's threads keep running after its finalizers, and some only exit after the main thread does.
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
    from kv_client._waiter import Waiter  # Imported here to avoid a circular import.

    call = _native.release_all(has_failed)
    if call is None:
        return

    # Stopping the clients makes pending calls in daemon threads fail. Those threads are about to be terminated anyway,
    # so suppress their tracebacks.
    report = threading.excepthook

    def report_others(arguments: threading.ExceptHookArgs) -> None:
        if not isinstance(arguments.exc_value, KvError):
            report(arguments)

    threading.excepthook = report_others
    Waiter(blocks=True).run(call)
