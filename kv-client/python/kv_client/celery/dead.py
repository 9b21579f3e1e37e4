"""Logs each dead task and records a failure as its result.

The cluster marks a task as dead, possibly after the last worker to run it crashed, so every worker checks for dead
tasks. The key `NAMESPACE/{dead/QUEUE}/PARTITION-OFFSET-TIME` marks a task as reported. It has a time to live while the
report is in progress.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from celery import states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.exceptions import MaxRetriesExceededError
from kombu.serialization import prepare_accept_content

from kv_client import Conflict, Message
from kv_client.celery.clients import worker_app
from kv_client.celery.queues import GROUP, Queues

logger = logging.getLogger("kv_client.celery")


def report(queues: Queues, queue: str, decode: Callable[[bytes], Any]) -> None:
    """Reports the dead tasks in a queue that no worker has reported yet. `decode` converts bytes to a kombu message."""
    topic = queues.topic(queue)
    prefix = queues.dead_prefix(queue)
    marks = {entry.key.decode() for entry in queues.kv.scan(prefix, keys_only=True)}

    for dead in topic.group(GROUP).dead():
        # Include the timestamp, because a recreated topic reuses the same offsets.
        mark = f"{prefix}{dead.partition}-{dead.offset}-{dead.time.timestamp() if dead.time else 0:.0f}"
        if mark in marks:
            marks.remove(mark)
        elif (request := _request_of(dead, decode)) is not None:
            with suppress(Conflict), queues.needing_room():
                queues.kv.put(mark, b"", if_absent=True, ttl=queues.lease)
                if _fail(request, topic.name, dead):
                    queues.kv.put(mark, b"")

    # The remaining markers belong to tasks that were since retried, discarded or purged.
    queues.kv.delete_many(marks)


def _request_of(dead: Message, decode: Callable[[bytes], Any]) -> Any:
    """Returns a dead task's request, or `None` if the message is unreadable, which was already logged on delivery."""
    try:
        message = decode(dead.value)
        message.accept = prepare_accept_content(worker_app().conf.accept_content)
        if isinstance(message.payload, dict):
            # Version 1 of Celery's task protocol has all fields in the message body.
            fields = message.payload
        else:
            args, kwargs, canvas = message.payload
            fields = {"args": args, "kwargs": kwargs, **(canvas or {})}
        request = Context({**message.properties, **message.headers, **fields})
    except Exception:
        return None
    return request if request.id and request.get("task") else None


def _fail(request: Any, topic: str, dead: Message) -> bool:
    """Fails a task along with its chain and chord, and calls its errbacks. Returns whether all of that succeeded."""
    text = (
        f"the task {request.task}[{request.id}] is given up: it was requeued or lost its worker `max_attempts` times. "
        f"`kv topic retry {topic} --message {dead.partition}-{dead.offset}` runs it again"
    )
    logger.error("%s", text)

    app = worker_app()
    backend = app.tasks.get(request.task, app).backend
    try:
        # The last attempt may have succeeded, with only its acknowledgement being lost.
        if isinstance(backend, DisabledBackend) or backend.get_state(request.id) != states.SUCCESS:
            backend.mark_as_failure(request.id, MaxRetriesExceededError(text), request=request)
    except Exception:
        logger.exception("the failure of the task %s can't be recorded for now; a worker will retry", request.id)
        return False
    return True
