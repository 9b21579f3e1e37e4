# generate.py derives this file from aio/workers.py.
"""Queue workers. The Rust client claims, extends and settles jobs, and this module runs their handlers."""

from __future__ import annotations

import inspect
import os
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from kv_client import _native
from kv_client._blocking import RUNS_COROUTINES, Pool, completed, give_way, run
from kv_client._exit import is_failure
from kv_client._forks import running_workers
from kv_client._report import logger
from kv_client._settlements import settlements
from kv_client._sync.consumers import Delivery, text_of
from kv_client.arguments import Time, check_has_run
from kv_client.errors import Conflict, Internal, Invalid, KvError, Timeout
from kv_client.results import Worked, message_fields

# Maximum length of one wait for worker events. If a signal arrives just before a wait, or is delivered to another
# thread, Python only handles it after the wait.
_WAIT_SECS = 0.5
# A handler is considered hung if it is still running this long after its `hold` and `grace` have expired.
_HUNG_SECS = 10


@dataclass(frozen=True, slots=True)
class Job(Delivery):
    """A delivery passed to a worker's handler.

    The job is settled automatically when the handler finishes, unless the handler has already settled it.
    """

    _cancellation: threading.Event = field(default_factory=threading.Event, repr=False, compare=False)
    _settlement: threading.Event = field(default_factory=threading.Event, repr=False, compare=False)

    @property
    def is_cancelled(self) -> bool:
        """Whether the worker has cancelled the job. A long-running blocking handler should check this and raise."""
        return self._cancellation.is_set()

    def _note_settled(self) -> None:
        self._settlement.set()


class Worker:
    """Runs a handler for each message of a consumer group: on threads with the blocking client, as tasks with asyncio.

    If the handler returns, its job is acknowledged. If it raises an exception, the exception is logged and the attempt
    fails. The worker keeps each job hidden from other workers while the handler runs, and keeps retrying during
    outages.
    """

    def __init__(
        self,
        client: _native.Client,
        names: tuple[str, str],
        handler: Callable[[Job], object],
        options: dict[str, Any],
    ) -> None:
        if not callable(handler) or inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
            raise TypeError("a handler must be a function of one job, without `yield`")
        if inspect.iscoroutinefunction(handler) and not RUNS_COROUTINES:
            raise TypeError("the handler is a coroutine function; use kv_client.aio for those")

        self._client = client
        self._names = names
        self._handler = handler
        self._options = options
        self._native: _native.Worker | None = None
        self._is_stopped = False
        self._exit: BaseException | None = None
        # The jobs whose handlers are running, keyed by job id.
        self._running: dict[str, _Running] = {}
        self._started_count = 0
        self._last_end = 0.0

    def run(self) -> Worked:
        """Processes jobs until `stop` is called or a permanent error occurs, such as `NotFound` for a deleted topic.

        Ctrl-C, `sys.exit` and cancellation also stop the worker. The exception is re-raised after the drain, the period
        in which running handlers may finish. A second interruption cuts the drain short. Calling `sys.exit` in a
        handler fails that attempt, even with status 0.

        A hung handler continues to occupy its thread. If all threads are still hung 10 s after `hold` and `grace` have
        expired, this method raises `Timeout`. It also raises `Timeout` if hung handlers are all that prevents the
        worker from exiting at `limit` or `until_idle`. A handler that has settled its job is never considered hung.

        A child process forked while the worker runs does not inherit the SIGTERM handler, so `multiprocessing` can
        terminate it. A process pool that starts before the worker does inherit it, so start the pool before you install
        the handler.
        """
        if self._native is not None:
            raise Invalid("a worker can run only once; make a new one")
        self._native, events = _native.work(self._client, *self._names, **self._options)
        if self._is_stopped:
            self.stop()

        pool = Pool(self._options["concurrency"])
        running_workers.add(self)
        try:
            worked = self._serve(events, pool)
        except (KvError, GeneratorExit):
            raise
        except BaseException:
            self.stop()
            with suppress(KvError):
                self._serve(events, pool)
            raise
        finally:
            running_workers.discard(self)
            self._native.stop(drains=False)
            for running in self._running.copy().values():
                running.job._cancellation.set()
            pool.close()

        if self._exit is not None:
            raise self._exit
        return worked

    def stop(self) -> None:
        """Stops claiming jobs and starts draining the running ones.

        This doesn't block, so it is safe to call from any thread or signal handler. A job that fails during the drain,
        or is cancelled at the end of it, is released without using up an attempt.
        """
        self._is_stopped = True
        if self._native is not None:
            self._native.stop(drains=True)

    def _serve(self, events: _native.Stream, pool: Pool) -> Worked:
        while not events.is_ended:
            match events.pop():
                case None:
                    self._check_progress()
                    with suppress(Timeout):
                        run(events.wait(_WAIT_SECS))
                case ("start", delivery, attempt):
                    self._start(delivery, attempt, pool)
                case ("cancel", name) if running := self._running.get(name):
                    running.job._cancellation.set()
                    running.cancel()
                case ("end", numbers):
                    return Worked(*numbers)
        raise Internal("the worker exited without a result; please report this")

    def _check_progress(self) -> None:
        """Raises `Timeout` if hung handlers prevent the worker from making progress.

        A hung thread can only be freed by exiting the process, so the process's supervisor needs to see an error.
        """
        options = self._options
        now = time.monotonic()
        hung_secs = _seconds(options["hold"]) + _seconds(options["grace"]) + _HUNG_SECS
        running = self._running.copy().values()
        if self._is_stopped or not running or any(now - one.began < hung_secs for one in running):
            return

        # Let a handler that has settled its job finish: no other worker would redo the work after the acknowledgement.
        if any(one.job._settlement.is_set() for one in running):
            return

        is_full = len(running) >= options["concurrency"]
        is_idle = options["until_idle"] is not None and now - self._last_end > _seconds(options["until_idle"])
        if is_full or is_idle or self._started_count == options["limit"]:
            raise Timeout(
                f"the worker of {self._names[0]!r} stopped, since all its running handlers hang beyond their `hold`; "
                "restart the process, and give the handler's calls a timeout. No job is lost"
            )

    def _start(self, delivery: _native.Delivery, attempt: _native.Attempt, pool: Pool) -> None:
        message, attempts, name = delivery.hand_out()
        job = Job(*message_fields(message), attempts, name, delivery)
        settlements[self._names, name] = job._settlement
        self._started_count += 1

        # Register the job first, because a thread may finish it before `start` returns.
        running = self._running[name] = _Running(job)
        running.cancel = pool.start(lambda: self._handle(job, attempt))

    def _handle(self, job: Job, attempt: _native.Attempt) -> None:
        reason = None
        try:
            check_has_run(completed(self._handler(job)), job)
        except BaseException as error:
            reason = text_of("".join(traceback.format_exception_only(error)).strip())
            self._report(job, error, reason)
        finally:
            self._last_end = time.monotonic()
            del self._running[job.id]
            attempt.end(reason)

    def _report(self, job: Job, error: BaseException, reason: str) -> None:
        if isinstance(error, SystemExit | KeyboardInterrupt):
            try:
                self._count_exit(job, error, reason)
            finally:
                self._exit = error
                self.stop()
        elif is_failure(error):
            self._log_failure(job, error)
        elif not isinstance(error, GeneratorExit):
            # An event loop cancels all its tasks at shutdown. Yield so that `run` sees its cancellation first and the
            # job doesn't use up an attempt.
            give_way()
            if not (self._is_stopped or job.is_cancelled):
                self._log_failure(job, error)

    def _count_exit(self, job: Job, error: BaseException, reason: str) -> None:
        """Fails the attempt of a job whose handler raised `SystemExit` or `KeyboardInterrupt`.

        Stopping the worker would otherwise release the job without counting the attempt, so the job would keep
        terminating workers forever. Even exit status 0 doesn't acknowledge the job, because the handler may have exited
        partway through.
        """
        is_ctrl_c = isinstance(error, KeyboardInterrupt) and threading.get_native_id() == os.getpid()
        if (is_ctrl_c or self._is_stopped) and not is_failure(error):
            return

        try:
            job.fail(reason)
        except KvError as refusal:
            # The handler settled its job and then exited cleanly, so there is no failure to log.
            if isinstance(refusal, Conflict) and not is_failure(error):
                return
        self._log_failure(job, error)

    def _log_failure(self, job: Job, error: BaseException) -> None:
        message = "a job of %r has failed: partition %d, offset %d, attempt %d"
        logger.error(message, self._names[0], job.partition, job.offset, job.attempts, exc_info=error)


@dataclass(slots=True)
class _Running:
    job: Job
    began: float = field(default_factory=time.monotonic)
    cancel: Callable[[], object] = lambda: None


def _seconds(span: Time) -> float:
    return span.total_seconds() if isinstance(span, timedelta) else float(span)
