"""Tracks the completion of chords. The process that stores the result of the last part (header task) sends the body.

| key under `NAMESPACE/results/chords/` | value |
|---|---|
| `{CHORD}/head` | a line of JSON with the header's shape and the body's format, followed by the body |
| `{CHORD}/left` | the number of unfinished parts |
| `{CHORD}/parts/PLACE` | the id, state and result of the finished part at position `PLACE` |
| `{CHORD}/lock` | a lock that is held while the body is being sent |
| `tasks/{TASK}/CHORD/PLACE` | marks a task the chord waits for: empty, or `running` if it stored a final state early |

A chord keeps its own copy of each result, so the results themselves may expire or be ignored. Parts are looked up by
task id, because Celery doesn't identify the chord when it fails an unknown task or the body of a nested chord. These
keys and values are persistent formats.
"""

from __future__ import annotations

import json
import logging
import time
import uuid
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

from celery import states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import ResultSet
from kombu import serialization
from kombu.utils.encoding import ensure_bytes

from kv_client import Client, Conflict, KvError, Transaction
from kv_client.celery.bodies import serialized
from kv_client.celery.clients import current_client, patient_in_worker
from kv_client.celery.queues import Queues, quoted

logger = logging.getLogger("kv_client.celery")

# Default time to live of a chord's keys. It cleans up chords that never finish, for example after a purge.
_TTL_SECS = 365 * 24 * 3_600
# Maximum wait for a chord's lock. A process that holds the lock this long is alive, and will send the body itself.
_LOCK_WAIT_SECS = 60
# Maximum number of parts checked per sweep. A sweep blocks its worker, so the rest is left for the next sweep.
_SWEPT_MAX = 256

_RUNNING = b"running"


def tasks_of(result: Any) -> list[str]:
    """Returns the task ids in a result, in order, flattening any nested groups."""
    if isinstance(result, ResultSet):
        return [task_id for inner in result.results for task_id in tasks_of(inner)]
    return [result.id]


class Chords:
    """Manages the chords of one result backend. Every step is safe to repeat when a task is redelivered."""

    def __init__(self, backend: Any, prefix: str) -> None:
        self._backend = backend
        self._prefix = prefix
        self._swept_until: bytes | None = None

        expires = backend.app.conf.get("result_chord_expires")
        self._ttl = _TTL_SECS if expires is None else backend.prepare_expires(expires) or None

    @property
    def _kv(self) -> Client:
        return current_client(self._backend.url or "")

    def _key(self, chord: str, name: str) -> str:
        return f"{self._prefix}{{{chord}}}/{name}"

    def _task_prefix(self, task_id: object) -> str:
        return f"{self._prefix}tasks/{{{quoted(str(task_id))}}}/"

    def places_of(self, task_id: str, *, unless_running: bool = False) -> list[list[str]]:
        """Returns a `[chord id, position]` pair for each position at which a chord is waiting for the task."""
        entries = self._kv.scan(self._task_prefix(task_id))
        return [one.key.decode().split("/")[-2:] for one in entries if not (unless_running and one.value == _RUNNING)]

    def mark_running(self, task_id: str) -> None:
        """Marks a task as still running, so that sweeps don't count it when it stores a final state early."""
        for entry in self._kv.scan(self._task_prefix(task_id)):
            with suppress(Conflict):
                self._kv.put(entry.key, _RUNNING, if_revision=entry.revision, keep_ttl=True)

    def begin(self, header: Any, body: Any, not_before: float) -> None:
        """Stores a chord before its first part is sent. `not_before` is the earliest Unix time to run the body."""
        chord = uuid.uuid4().hex
        ids = tasks_of(header)
        content_type, encoding, payload = serialized(body, self._backend.app)
        fields = {"shape": _shape_of(header), "not_before": not_before, "type": content_type, "encoding": encoding}

        steps = Transaction()
        steps.put(self._key(chord, "head"), f"{json.dumps(fields)}\n".encode() + ensure_bytes(payload), ttl=self._ttl)
        steps.put(self._key(chord, "left"), str(len(ids)), ttl=self._ttl)
        self._kv.transact(steps)

        awaited = {f"{self._task_prefix(task_id)}{chord}/{place:08}": b"" for place, task_id in enumerate(ids)}
        self._kv.put_many(awaited, ttl=self._ttl)

    def extend(self, running_id: str, result: Any) -> bool:
        """Adds tasks to the chord that a running task is part of. Returns whether there is such a chord."""
        places = self.places_of(running_id)
        for chord, _ in places:
            for task_id in tasks_of(result):
                # This position sorts after the header's positions and after earlier additions.
                place = f"added-{time.time_ns()}-{uuid.uuid4().hex}"
                steps = Transaction().increment(self._key(chord, "left"))
                self._kv.transact(steps.put(f"{self._task_prefix(task_id)}{chord}/{place}", b"", ttl=self._ttl))
        return bool(places)

    def end_part(self, task_id: str, places: list[list[str]], state: str, result: Any) -> None:
        """Counts a finished task at each of its chord positions, and sends the body of any completed chord."""
        for chord, place in places:
            part = self._backend.encode([str(task_id), state, self._backend.encode_result(result, state)])
            if self._count(chord, place, part):
                self._finish(chord)

            # Delete the marker last, so that the redelivered task finishes the chord if this process dies. The delete
            # doesn't have to wait for an fsync, because processing a part again has no effect.
            self._kv.delete(f"{self._task_prefix(task_id)}{chord}/{place}", durability="async")

    def break_chain(self, steps: Any, error: BaseException) -> None:
        """Counts the remaining steps of a chain as failed, because they will never run.

        Celery doesn't do this after a revocation. Before version 5.7, it also misses the steps that follow a group.
        """
        for task_id in _ids_of(steps or ()):
            self.end_part(task_id, self.places_of(task_id), states.FAILURE, error)

    def sweep(self, queues: Queues) -> bool:
        """Counts parts that have a result but were never counted, because their worker died.

        Returns whether there are more parts to check.
        """
        entries = list(self._kv.scan(f"{self._prefix}tasks/", after=self._swept_until, limit=_SWEPT_MAX))
        self._swept_until = entries[-1].key if len(entries) == _SWEPT_MAX else None

        ids = [unquote(entry.key.split(b"/")[-3].strip(b"{}")) for entry in entries]
        for task_id, value in zip(ids, self._backend.mget(map(self._backend.get_key_for_task, ids)), strict=True):
            try:
                if value is not None and (meta := self._backend.decode_result(value))["status"] in states.READY_STATES:
                    # Counting blocks until an outage is over, so make sure first that the disk isn't full.
                    queues.check_room()
                    with patient_in_worker():
                        places = self.places_of(task_id, unless_running=True)
                        self.end_part(task_id, places, meta["status"], meta["result"])
            except KvError:
                raise
            except Exception:
                logger.exception("the task %s can't be counted for its chord; a worker will retry", task_id)
        return self._swept_until is not None

    def _count(self, chord: str, place: str, part: bytes | str) -> bool:
        """Stores and counts a part, unless it was already counted. Returns whether all parts have finished."""
        head_key = self._key(chord, "head")
        left_key = self._key(chord, "left")
        part_key = self._key(chord, f"parts/{place}")

        # Use a keys-only scan, because the head can be large and only its revision is needed.
        heads = list(self._kv.scan(head_key, keys_only=True))
        if not heads:
            return False

        steps = Transaction().require(head_key, heads[0].revision).require_absent(part_key)
        steps.get(left_key).increment(left_key, -1).put(part_key, part, ttl=self._ttl)
        with suppress(Conflict):
            reads = self._kv.transact(steps).reads
            if reads and reads[0] is not None:
                return reads[0].number() == 1

        left = self._kv.get(left_key)
        return left is not None and left.number() == 0

    def _finish(self, chord: str) -> None:
        # A part that runs twice may get here concurrently with the last part.
        with suppress(Conflict), self._kv.lock(self._key(chord, "lock"), wait=_LOCK_WAIT_SECS):
            if (head := self._kv.get(self._key(chord, "head"))) is not None:
                self._send_body(chord, head.value)
                self._kv.transact(Transaction().delete(self._key(chord, "head")).delete(self._key(chord, "left")))
                self._kv.delete_prefix(self._key(chord, "parts/"))

    def _send_body(self, chord: str, head: bytes) -> None:
        app = self._backend.app
        line, _, payload = head.partition(b"\n")
        fields = json.loads(line)
        accept = serialization.prepare_accept_content(app.conf.accept_content)
        body = maybe_signature(serialization.loads(payload, fields["type"], fields["encoding"], accept=accept), app=app)

        parts = [entry.value for entry in self._kv.scan(self._key(chord, "parts/"))]
        countdown = fields["not_before"] - time.time()
        options = {"countdown": countdown} if countdown > 0 else {}
        try:
            results = map(self._result_of, parts)
            # Any results left over after filling the header's shape belong to parts that were added later.
            body.apply_async(([*_fill(fields["shape"], results), *results],), **options)
        except Exception as error:
            logger.exception("the chord with the body %s has failed", body.id)
            failure = error if isinstance(error, ChordError) else ChordError(f"the body can't be sent: {error!r}")
            self._backend.chord_error_from_stack(body, failure)
            self.break_chain([body, *(body.options.get("chain") or ())], failure)

    def _result_of(self, part: bytes) -> Any:
        task_id, state, result = self._backend.decode(part)
        if state in states.PROPAGATE_STATES:
            cause = self._backend.exception_to_python(result)
            # All Celery backends use this wording, and applications parse it to find the failed task.
            raise ChordError(f"Dependency {task_id} raised {cause!r}") from cause
        return result


def _ids_of(signatures: Any) -> Iterator[str]:
    """Yields the ids of the tasks that an outer chord may be waiting for. For a nested chord, that is only its body."""
    for signature in signatures:
        match signature:
            case {"subtask_type": "chord", "kwargs": {"body": body}}:
                yield from _ids_of([body])
            case {"subtask_type": "chain" | "group", "kwargs": {"tasks": tasks}}:
                yield from _ids_of(tasks)
            case {"options": {"task_id": task_id}}:
                yield task_id


def _shape_of(result: Any) -> Any:
    """Returns the nesting structure of a result: a list for each group, and 0 for each task."""
    return [_shape_of(inner) for inner in result.results] if isinstance(result, ResultSet) else 0


def _fill(shape: Any, results: Iterator[Any]) -> Any:
    return [_fill(inner, results) for inner in shape] if isinstance(shape, list) else next(results)
