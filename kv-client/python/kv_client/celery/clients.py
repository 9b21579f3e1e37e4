"""Selects the client for a call. Calls that a worker can't retry get a long timeout, so that they survive outages."""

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


# A worker loads its transport before `worker_init`. With a different broker, it loads the backend before
# `worker_ready`.
signals.worker_init.connect(_note_worker)
signals.worker_ready.connect(_note_worker)


def worker_app() -> Any:
    """Returns the Celery application of the worker that this process belongs to, or `None` outside a worker."""
    return _worker_app


@contextmanager
def patient_in_worker() -> Iterator[None]:
    """Gives calls made in this context by a worker's main process the same long timeout as calls made by tasks."""
    token = _is_patient.set(_worker_app is not None)
    try:
        yield
    finally:
        _is_patient.reset(token)


def _is_in_task() -> bool:
    task = celery.current_task
    return bool(task) and not task.request.called_directly and not task.request.is_eager


def is_in_workers_loop() -> bool:
    """Returns whether the caller is in a worker's main loop rather than in a task.

    While the main loop is blocked, the worker can't claim or acknowledge tasks.
    """
    return _worker_app is not None and not _is_in_task()


def is_patient() -> bool:
    """Returns whether calls use the long timeout, which they do in a worker's task and inside `patient_in_worker`."""
    return _is_patient.get() or _is_in_task()


def current_client(url: str) -> Client:
    """Returns the client for the calling thread, which has a long timeout if `is_patient` is true.

    Celery fails a task permanently if its result, its retry or the next task in its chain can't be stored. A long
    timeout avoids that and, unlike retrying the call, never stores a message twice.
    """
    return client_for(url, _PATIENT_TIMEOUT_SECS) if is_patient() else client_for(url)
