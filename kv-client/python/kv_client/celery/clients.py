"""Chooses the client for a call: one that waits out an outage wherever a worker could not repeat the call."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import celery
from celery import signals

from kv_client import Client
from kv_client._shared import client_for

_PATIENT_TIMEOUT_SECS = 3_600

_is_patient = ContextVar("is_patient", default=False)
_worker_app: Any = None


def _note_worker(sender: Any, **_: Any) -> None:
    global _worker_app
    _worker_app = sender.app


# A worker loads its transport before the first signal. With another broker, it loads the backend before the second.
signals.worker_init.connect(_note_worker)
signals.worker_ready.connect(_note_worker)


def worker_app() -> Any:
    """The application whose worker this process belongs to; `None` in any other program."""
    return _worker_app


@contextmanager
def patient_in_worker() -> Iterator[None]:
    """Lets a worker's main process wait as its tasks do."""
    token = _is_patient.set(_worker_app is not None)
    try:
        yield
    finally:
        _is_patient.reset(token)


def _is_in_task() -> bool:
    task = celery.current_task
    return bool(task) and not task.request.called_directly and not task.request.is_eager


def is_in_workers_loop() -> bool:
    """Whether this is a worker outside of its tasks. While it waits here, it takes and acknowledges no tasks."""
    return _worker_app is not None and not _is_in_task()


def is_patient() -> bool:
    """Whether this thread runs a worker's task, or is inside `patient_in_worker`."""
    return _is_patient.get() or _is_in_task()


def current_client(url: str) -> Client:
    """The client for the calling thread.

    Celery fails a task for good if its result, its retry or its successor in a chain can't be stored. A long timeout
    avoids that, and unlike a second try it never stores a message twice.
    """
    return client_for(url, _PATIENT_TIMEOUT_SECS) if is_patient() else client_for(url)
