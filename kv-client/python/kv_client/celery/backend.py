"""The Celery result backend. Results are stored under `NAMESPACE/results/` and expire after `result_expires`."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from typing import Any

from celery import current_task, signals, states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import BackendStoreError, TaskRevokedError
from celery.exceptions import TimeoutError as CeleryTimeoutError

from kv_client import Client, DiskFull, Entry, Invalid, KvError, events
from kv_client._shared import check_tls, masked
from kv_client.celery.chords import Chords, tasks_of
from kv_client.celery.clients import current_client, is_in_workers_loop, patient_in_worker
from kv_client.celery.options import check_backend_options, namespace_of
from kv_client.celery.queues import repeatable

logger = logging.getLogger("kv_client.celery")

# Lower and upper bounds on the timeout of each kv call made while waiting for a result.
_CALL_SECS_MIN = 1
_CALL_SECS_MAX = 5

# Whether a task's final result is being stored. Celery calls `store_result` both when a task finishes and for
# `update_state`.
_is_ending = ContextVar("is_ending", default=False)
# Ids of the tasks running in this process. Needed because a task may call `update_state` from another thread.
_running_ids: set[str] = set()


class Backend(KeyValueStoreBackend):
    """A Celery result backend that stores results in kv.

    It uses the namespace from `result_backend_transport_options` if there is one, and otherwise the broker's.
    """

    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True
    # Celery's counter would count a redelivered chord part twice. `Chords` counts it only once.
    implements_incr = False

    def __init__(self, url: str | None = None, **options: Any) -> None:
        super().__init__(url=url, **options)
        own_options = self.app.conf.result_backend_transport_options or {}
        check_tls(url or "", {"redis_backend_use_ssl": self.app.conf.redis_backend_use_ssl})
        check_backend_options(url or "", own_options)
        namespace = namespace_of({**self.app.conf.broker_transport_options, **own_options})

        failure_expires = self.app.conf.get("result_failure_expires")
        self._failure_expires = None if failure_expires is None else self.prepare_expires(failure_expires)
        self._prefix = f"{namespace}/results/".encode()
        self.chords = Chords(self, f"{namespace}/results/chords/")

    @property
    def _kv(self) -> Client:
        return current_client(self.url or "")

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        url: str = self.url or "kv://"
        return url if include_password else masked(url)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, KvError) and exc.may_pass

    def get(self, key: bytes) -> bytes | None:
        entry = self._kv.get(self._prefix + key)
        return None if entry is None else entry.value

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        """Reads several results. During an outage, returns `None` for each, as if no result were ready yet.

        This is only used while waiting for a group and by `Chords.sweep`, both of which check again later.
        """
        stored = [self._prefix + key for key in keys]
        entries: list[Entry | None] = [None] * len(stored)
        with _outlasting():
            entries = self._kv.get_many(stored)
        return [None if entry is None else entry.value for entry in entries]

    def _set_with_state(self, key: bytes, value: bytes | str, state: str) -> None:
        if state == states.FAILURE and self._failure_expires is not None:
            self.set(key, value, expires=self._failure_expires)
        else:
            self.set(key, value)

    def set(self, key: bytes, value: bytes | str, expires: float | None = None) -> None:
        """Stores a result for `expires` seconds, by default `result_expires`. With 0, the result never expires."""
        ttl = (self.expires if expires is None else expires) or None
        try:
            if not (is_in_workers_loop() and self._set_without_waiting(key, value, ttl)):
                self._kv.put(self._prefix + key, value, ttl=ttl)
        except Invalid as error:
            raise BackendStoreError(f"the result can't be stored: {error}") from error

    def _set_without_waiting(self, key: bytes, value: bytes | str, ttl: float | None) -> bool:
        """Tries to store a result with a short timeout, and returns `False` during an outage.

        If the disk is full, logs an error and drops the result. Waiting for disk space would block the worker, whose
        other tasks could free that space.
        """
        with _outlasting():
            try:
                self._kv.put(self._prefix + key, value, ttl=ttl, timeout=_CALL_SECS_MAX)
            except DiskFull as error:
                logger.error("the result %s is lost: %s", key.decode(), error)
            return True
        return False

    def delete(self, key: bytes) -> None:
        self._kv.delete(self._prefix + key)

    # A worker's main process calls these methods to store the result of a task that was revoked, timed out or lost its
    # pool process.

    def store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **options: Any
    ) -> Any:
        if state in states.READY_STATES and self._is_running(task_id):
            self.chords.mark_running(task_id)
            return super().store_result(task_id, result, state, traceback, request, **options)

        # Skip the chord lookup for a successful task that is not part of a group.
        is_alone = state == states.SUCCESS and request is not None and not getattr(request, "group", None)

        with patient_in_worker():
            # Look up the chords first, so that the task's signals and log line follow soon after its result is stored.
            places = self.chords.places_of(task_id) if state in states.READY_STATES and not is_alone else []
            stored = super().store_result(task_id, result, state, traceback, request, **options)
            self.chords.end_part(task_id, places, state, result)
        return stored

    def _is_running(self, task_id: str) -> bool:
        if _is_ending.get():
            return False

        # Also check the current task, which may have started before this module was loaded.
        task = self.app.current_worker_task
        return task_id in _running_ids or (task is not None and task.request.id == task_id)

    def mark_as_done(self, *arguments: Any, **options: Any) -> None:
        with _ending():
            super().mark_as_done(*arguments, **options)

    def mark_as_failure(
        self, task_id: str, exc: Any, traceback: Any = None, request: Any = None, *arguments: Any, **options: Any
    ) -> None:
        """Marks a task as failed, sends its errbacks, and counts the rest of its chain as failed in any chord."""
        with patient_in_worker(), _ending():
            super().mark_as_failure(task_id, exc, traceback, request, *arguments, **options)
            self.chords.break_chain(getattr(request, "chain", None), exc)

    def mark_as_revoked(
        self, task_id: str, reason: str = "", request: Any = None, *arguments: Any, **options: Any
    ) -> None:
        with patient_in_worker(), _ending():
            super().mark_as_revoked(task_id, reason, request, *arguments, **options)
            self.chords.break_chain(getattr(request, "chain", None), TaskRevokedError(reason))

    # Chords

    def apply_chord(self, header_result_args: Any, body: Any, **options: Any) -> None:
        header = self.app.GroupResult(*header_result_args)
        self._forget_earlier_run(header)

        # `max_retries` limits how often Celery's `chord_unlock` task polls, so only that task can honour it.
        if options.get("max_retries") is not None or not tasks_of(header):
            self.fallback_chord_unlock(header, body, **options)
            return

        # Celery passes a countdown of 1 by default, as the delay before the first poll.
        countdown = options.get("countdown") or 0
        with repeatable():
            self.chords.begin(header, body, not_before=time.time() + countdown if countdown > 1 else 0)

    def _forget_earlier_run(self, parts: Any) -> None:
        """Deletes any old results stored under the ids of `parts`, which have not been sent yet.

        A sweep or poll would otherwise mistake an old result for the completion of the new task.
        """
        ids = tasks_of(parts)
        with repeatable():
            entries = self._kv.get_many(self._prefix + self.get_key_for_task(task_id) for task_id in ids)
            if earlier := [task_id for task_id, entry in zip(ids, entries, strict=True) if entry is not None]:
                self._kv.delete_many(self._prefix + self.get_key_for_task(task_id) for task_id in earlier)

        for task_id in earlier:
            self._cache.pop(task_id, None)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._forget_earlier_run(result)
        if not self.chords.extend(current_task.request.id, result):
            raise NotImplementedError("no task was added: this chord is polled, or has counted the calling task before")

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        """Counts a chord part whose result is ignored. All other parts were already counted by `store_result`."""
        with patient_in_worker():
            self.chords.end_part(request.id, self.chords.places_of(request.id), state, result)

    # Waiting for results

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        *arguments: Any,
        on_message: Callable[[Any], None] | None = None,
        on_interval: Callable[[], None] | None = None,
        **options: Any,
    ) -> Iterator[Any]:
        """Yields the results of several tasks as they become ready.

        Unlike Celery's implementation, this reports progress, and counts time spent blocked in an outage towards the
        timeout.
        """
        end = math.inf if timeout is None else time.monotonic() + timeout
        reported: dict[str, bytes | None] = dict.fromkeys(task_ids)

        def between_polls() -> None:
            if on_message is not None:
                self._report_progress(reported, on_message)
            _go_on(end, on_interval)

        options.update(on_message=on_message, on_interval=between_polls)
        for task_id, meta in super().get_many(set(reported), timeout, *arguments, **options):
            reported.pop(task_id, None)
            yield task_id, meta

    def _report_progress(self, reported: dict[str, bytes | None], on_message: Callable[[Any], None]) -> None:
        for task_id, value in zip(reported, self.mget(map(self.get_key_for_task, reported)), strict=True):
            if value is not None and value != reported[task_id]:
                reported[task_id] = value
                if (meta := self.decode_result(value))["status"] not in states.READY_STATES:
                    on_message(meta)

    def wait_for_pending(
        self, result: Any, *arguments: Any, callback: Any = None, propagate: bool = True, **options: Any
    ) -> Any:
        """Waits for a task's result. Unlike Celery's implementation, this supports `on_message`."""
        result._maybe_set_cache(self.wait_for(result.id, *arguments, **options))
        return result.maybe_throw(propagate=propagate, callback=callback)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_interval: Callable[[], None] | None = None,
        on_message: Callable[[Any], None] | None = None,
    ) -> Any:
        """Waits for a task's result by watching its key instead of polling. An outage only prolongs the wait."""
        self._ensure_not_eager()
        key = self._prefix + self.get_key_for_task(task_id)
        end = math.inf if timeout is None else time.monotonic() + timeout

        last = None
        with closing(self._values(key, end, interval or 0.5)) as values:
            for value in values:
                # Skip duplicates: the watch starts by reporting the value that was just read.
                if value is not None and value != last:
                    last = value
                    meta = self.decode_result(value)
                    if on_message is not None:
                        on_message(meta)

                    # Callers expect the failed chord part's exception, which `on_interval` raises, not the body's.
                    if meta["status"] in states.PROPAGATE_STATES:
                        _go_on(math.inf, on_interval)
                    if meta["status"] in states.READY_STATES:
                        return meta
                _go_on(end, on_interval)

    def _values(self, key: bytes, end: float, interval: float) -> Generator[bytes | None, None, None]:
        """Yields a key's current value and then each new value. Yields `None` after each `interval` without one."""
        watch = None
        while True:
            left = max(end - time.monotonic(), 0)
            try:
                if watch is None:
                    # Even if the deadline has passed, allow enough time to read a result that is already available.
                    timeout = min(max(left, _CALL_SECS_MIN), _CALL_SECS_MAX)
                    entry = self._kv.get(key, timeout=timeout)
                    yield None if entry is None else entry.value
                    watch = self._kv.watch(key, initial=True, timeout=timeout)
                else:
                    event = watch.next(min(left, interval))
                    yield event.value if isinstance(event, events.Put | events.Exists) else None
            except KvError as error:
                if not error.may_pass:
                    raise
                if watch is None:
                    time.sleep(min(left, interval))
                yield None


@contextmanager
def _ending() -> Iterator[None]:
    token = _is_ending.set(True)
    try:
        yield
    finally:
        _is_ending.reset(token)


def _count_own_state(task: Any, task_id: str, state: str | None = None, retval: Any = None, **_: Any) -> None:
    """Counts a chord part that set its own final state and then raised `Ignore` or `Reject`.

    Celery doesn't store a result in that case.
    """
    if state not in (states.IGNORED, states.REJECTED) or task.request.is_eager or not isinstance(task.backend, Backend):
        return

    # The task will run again with the same id. `Task.replace` indicates this only through the exception message.
    if getattr(retval, "requeue", False) or str(retval) == "Replaced by new task":
        return

    if places := task.backend.chords.places_of(task_id):
        meta = task.backend.get_task_meta(task_id, cache=False)
        if meta["status"] in states.READY_STATES:
            task.backend.chords.end_part(task_id, places, meta["status"], meta["result"])


signals.task_prerun.connect(lambda task_id, **_: _running_ids.add(task_id), weak=False)
signals.task_postrun.connect(lambda task_id, **_: _running_ids.discard(task_id), weak=False)
signals.task_postrun.connect(_count_own_state)


def _go_on(end: float, on_interval: Callable[[], None] | None) -> None:
    """Runs between two checks for a result. Raises Celery's `TimeoutError` if the deadline `end` has passed."""
    if time.monotonic() >= end:
        raise CeleryTimeoutError("The operation timed out.")

    # For a chain, `on_interval` reads the results of the preceding tasks, which can fail during an outage.
    if on_interval is not None:
        with _outlasting():
            on_interval()


@contextmanager
def _outlasting() -> Iterator[None]:
    try:
        yield
    except KvError as error:
        if not error.may_pass:
            raise
