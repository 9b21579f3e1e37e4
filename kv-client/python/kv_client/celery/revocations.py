"""Stores task revocations in the cluster. Celery only keeps them in the memory of workers running at the time.

A revocation is stored under the key `NAMESPACE/revoked/DIGEST`, where `DIGEST` is a hash of a task id or a stamped
header. The value is the Unix time of the revocation. This is a persistent format.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Mapping
from typing import Any

from kombu import serialization
from kombu.utils.functional import maybe_list

from kv_client.celery.clients import patient_in_worker
from kv_client.celery.queues import Queues, repeatable


def record(queues: Queues, message: dict[str, Any]) -> None:
    """Stores the revocations in an outgoing control message, if the message revokes tasks on all workers."""
    # This process just serialized the body itself, so it is safe to deserialize in any format.
    command = serialization.loads(message["body"], message["content-type"], message["content-encoding"], force=True)
    match command:
        case {"method": "revoke", "arguments": {"task_id": ids}}:
            keys = [_task_key(queues, task_id) for task_id in maybe_list(ids) or ()]
        case {"method": "revoke_by_stamped_headers", "arguments": {"headers": stamps}}:
            # The Celery command line sends a list of `header=value` strings.
            if isinstance(stamps, list):
                stamps = dict(stamp.partition("=")[::2] for stamp in stamps)
            keys = _stamp_keys(queues, stamps)
        case _:
            return

    if not command.get("destination") and not command.get("pattern"):
        with repeatable():
            queues.kv.put_many(dict.fromkeys(keys, str(int(time.time()))), ttl=queues.revocation_ttl)


def recall(queues: Queues, headers: Mapping[str, Any], published: float, listening_since: float) -> None:
    """Adds a task to the local worker's revoked set if the cluster has a revocation for it.

    The worker then discards the task as usual.
    """
    from celery.worker import state  # Imported lazily, so that programs that only publish start faster.

    stamps = headers.get("stamps")
    keys = [_task_key(queues, headers["id"]), *_stamp_keys(queues, stamps if isinstance(stamps, dict) else {})]
    with patient_in_worker():
        by_id, *by_stamps = queues.kv.get_many(keys)

    # A worker never expires revoked stamps, so it only needs those revoked before it started listening.
    entries = [by_id, *(entry for entry in by_stamps if entry is not None and entry.number() < listening_since)]

    # An id or stamp may be reused once Celery would have expired its revocation.
    if any(entry is not None and published < entry.number() + state.REVOKE_EXPIRES for entry in entries):
        state.revoked.add(headers["id"])


def _task_key(queues: Queues, task_id: object) -> str:
    return _key(queues, f"task {task_id}")


def _stamp_keys(queues: Queues, stamps: Mapping[str, Any]) -> list[str]:
    return [_key(queues, f"stamp {name}={value}") for name in stamps for value in maybe_list(stamps[name]) or ()]


def _key(queues: Queues, subject: str) -> str:
    return f"{queues.namespace}/revoked/{hashlib.sha256(subject.encode(errors='replace')).hexdigest()[:32]}"
