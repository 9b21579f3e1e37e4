"""Chooses the client for a call: inside a worker's task, one that waits out an outage."""

from __future__ import annotations

import celery

from kv_client import Client
from kv_client._shared import client_for

_TASK_TIMEOUT_SECS = 3_600


def is_in_task() -> bool:
    """Whether a worker is running a task in this thread."""
    task = celery.current_task
    return bool(task) and not task.request.called_directly and not task.request.is_eager


def current_client(url: str) -> Client:
    """The client for the calling thread.

    Celery fails a task for good if its result, its retry or its successor in a chain can't be stored. A long timeout
    avoids that, and unlike a second try it never stores a message twice.
    """
    return client_for(url, _TASK_TIMEOUT_SECS) if is_in_task() else client_for(url)
