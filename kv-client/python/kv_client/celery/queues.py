"""Stores the queues and bindings of a namespace `N` in the cluster.

| object | stored as |
|---|---|
| a queue | the topic `N.NAME`, with the consumer group `workers` |
| a binding | the key `N/{b/EXCHANGE}/QUEUE/ROUTING_KEY`, whose value is the exchange type |
| a temporary queue | also a registration key `N/{temporary}/QUEUE/`, and a lock `N/{temporary}/QUEUE/ID` per lease |

Names in keys are percent-encoded. These are persistent formats, which later versions must be able to read.
"""

from __future__ import annotations

import hashlib
import logging
import re
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, unquote

import celery

from kv_client import (
    Client,
    Conflict,
    DiskFull,
    NotFound,
    OutcomeUnknown,
    Topic,
    TopicOptions,
    Transaction,
    Unavailable,
    _native,
)
from kv_client._blocking import run
from kv_client.celery.clients import current_client, worker_app
from kv_client.celery.options import DEFAULT_HOLD_SECS, QUEUE_OPTIONS, namespace_of

logger = logging.getLogger("kv_client.celery")

GROUP = "workers"

_TOPIC_NAME_MAX = 128
_CONTROL_AGE_SECS = 300
_CONTROL_LIMITS: TopicOptions = {"max_messages": 10_000, "max_age": _CONTROL_AGE_SECS, "when_full": "drop_oldest"}
# Maximum number of queues cleaned up per sweep. A sweep blocks its worker, so the rest is left for the next sweep.
_SWEPT_MAX = 16
# How long a full disk is assumed to stay full. After that, a probe write with a short timeout checks again.
FULL_DISK_PAUSE_SECS = 5
_PROBE_SECS = 0.5


@dataclass(frozen=True, slots=True)
class Binding:
    """A rule that routes messages from an exchange to a queue."""

    exchange: str
    queue: str
    routing_key: str
    exchange_type: str


def is_control(queue: str) -> bool:
    """Returns whether a queue carries Celery commands, replies or events, which, unlike tasks, soon become obsolete."""
    app = worker_app() or celery.current_app
    return queue.endswith(".pidbox") or queue.startswith(("celeryev.", f"{app.conf.event_queue_prefix}."))


def is_short_lived(queue: str, arguments: Mapping[str, Any]) -> bool:
    """Returns whether a queue is temporary even without `auto_delete`.

    With `control_queue_durable` or `event_queue_durable`, Celery relies on the broker to expire such a queue and its
    messages. An event queue that asks to keep its events for longer than a temporary one would is not included.
    """
    ttl = arguments.get("message_ttl")
    return queue.endswith(".pidbox") or (is_control(queue) and ttl is not None and ttl <= _CONTROL_AGE_SECS)


def _is_private(queue: str) -> bool:
    """Returns whether a queue has a random name, as a `Broadcast` queue does, so that no later process will read it."""
    return re.fullmatch(r"(bcast\.|amq\.gen-)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", queue) is not None


@contextmanager
def repeatable() -> Iterator[None]:
    """Converts `OutcomeUnknown` to `Unavailable`, so that kombu may retry the operation.

    Use this for operations such as declarations, which are idempotent and don't store a task.
    """
    try:
        yield
    except OutcomeUnknown as error:
        raise Unavailable(str(error)) from error


class Queues:
    """The transport's blocking operations on queues and bindings."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._url = url
        self.visibility: float = options.get("visibility", 30)
        self.hold: float = options.get("hold", DEFAULT_HOLD_SECS)
        self.lease: float = options.get("lease", 60)
        self.revocation_ttl: float = options.get("revocation_ttl", 30 * 24 * 3_600)

        self.namespace = namespace_of(options)
        self._register = f"{self.namespace}/{{temporary}}/"
        self._limits: Any = {name: options[name] for name in QUEUE_OPTIONS if name in options}
        self._found_full_at: float | None = None
        self._abandoned_since: dict[tuple[str, int], float] = {}

    @property
    def kv(self) -> Client:
        return current_client(self._url)

    def topic(self, queue: str) -> Topic:
        name = f"{self.namespace}.{queue}"
        plain = re.sub(r"[^A-Za-z0-9._-]", "_", name)
        if plain != name or len(name) > _TOPIC_NAME_MAX:
            digest = hashlib.sha256(queue.encode()).hexdigest()[:16]
            name = f"{plain[: _TOPIC_NAME_MAX - 1 - len(digest)]}-{digest}"
        return self.kv.topic(name)

    def dead_prefix(self, queue: str) -> str:
        return f"{self.namespace}/{{dead/{quoted(queue)}}}/"

    @contextmanager
    def needing_room(self) -> Iterator[None]:
        """Raises `DiskFull` immediately while the disk is known to be full, so that writes don't wait for a timeout."""
        if self._found_full_at is not None and time.monotonic() < self._found_full_at + FULL_DISK_PAUSE_SECS:
            raise DiskFull(
                "the cluster's disk was full a moment ago, so nothing was stored; free some space, and try again"
            )

        try:
            if self._found_full_at is not None:
                self.check_room(_PROBE_SECS)
                self._found_full_at = None
            yield
        except DiskFull:
            self._found_full_at = time.monotonic()
            raise

    def check_room(self, timeout: float | None = None) -> None:
        """Makes a small probe write, which raises `DiskFull` if there is no disk space."""
        with repeatable():
            self.kv.put(f"{self.namespace}/probe", b"", ttl=1, timeout=timeout)

    def create(self, queue: str, *, is_temporary: bool = False) -> bool:
        """Creates a queue if it doesn't exist, and returns whether it was created."""
        options: TopicOptions = {"queue": True, "groups": [GROUP]}
        options.update(_CONTROL_LIMITS if is_temporary and is_control(queue) else self._limits)

        topic = self.topic(queue)
        with repeatable():
            try:
                return topic.create_if_absent(**options)
            except NotFound:
                # A deletion of the topic is in progress or was interrupted. Complete it first.
                with suppress(NotFound):
                    topic.delete()
                return topic.create_if_absent(**options)

    def lift_control_limits(self, queue: str) -> None:
        """Removes the control queue limits from a temporary task queue.

        Release 0.1.3 applied those limits to all temporary queues, which caused tasks to be dropped.
        """
        topic = self.topic(queue)
        with repeatable(), suppress(NotFound):
            if not is_control(queue) and topic.describe().options.items() >= _CONTROL_LIMITS.items():
                topic.configure(max_messages=None, max_age=None, when_full="refuse", only_new_messages=True)

    def size(self, queue: str) -> int | None:
        """Returns the number of messages not yet delivered to a worker, or `None` if the queue doesn't exist."""
        try:
            status = self.topic(queue).describe()
        except NotFound:
            return None
        group = status.groups.get(GROUP)
        return (status.messages if group is None else group.waiting) + status.delayed

    def purge(self, queue: str) -> int:
        try:
            return self.topic(queue).purge()
        except NotFound:
            return 0

    def delete(self, queue: str, exchanges: Iterable[str] | None = None) -> None:
        """Deletes a queue and its bindings. Unless `exchanges` is given, finding the bindings scans all shards."""
        row = self.kv.get(self._row(queue))

        # Delete the topic after the bindings. Other connections that use the queue detect a missing topic, but not a
        # missing binding.
        with repeatable():
            self.kv.delete_many(self._binding_keys(queue, exchanges))
            self._delete_topic(queue)

            # Keep the registration key if someone rewrote it by redeclaring the queue in the meantime.
            if row is not None:
                with suppress(Conflict):
                    self.kv.delete(self._row(queue), if_revision=row.revision)

    def _delete_topic(self, queue: str) -> None:
        with suppress(NotFound):
            self.topic(queue).delete()
        if not is_control(queue):
            self.kv.delete_prefix(self.dead_prefix(queue))

    # Bindings

    def bind(self, binding: Binding) -> None:
        # Skip the write if the binding exists. Every worker and publisher redeclares its bindings, which must work even
        # on a full disk.
        stored = self.kv.get(self._key(binding))
        if stored is None or stored.text() != binding.exchange_type:
            with repeatable():
                self.kv.put(self._key(binding), binding.exchange_type)

    def unbind(self, binding: Binding) -> None:
        with repeatable():
            self.kv.delete(self._key(binding))

    def bindings(self, exchange: str) -> list[Binding]:
        """Reads an exchange's bindings from the cluster.

        They are not cached, because a cache would miss a reply queue that another process has just bound.
        """
        return self._scan(self._exchange_prefix(exchange))

    def _binding_keys(self, queue: str, exchanges: Iterable[str] | None = None) -> list[str]:
        prefixes = [f"{self.namespace}/{{b/"] if exchanges is None else map(self._exchange_prefix, exchanges)
        return [self._key(one) for prefix in prefixes for one in self._scan(prefix) if one.queue == queue]

    def _scan(self, prefix: str) -> list[Binding]:
        found = []
        for entry in self.kv.scan(prefix):
            if names := re.fullmatch(rb"[^/]*/\{b/([^/]*)\}/([^/]*)/([^/]*)", entry.key):
                exchange, queue, routing_key = map(unquote, names.groups())
                found.append(Binding(exchange, queue, routing_key, entry.text()))
        return found

    def _exchange_prefix(self, exchange: str) -> str:
        return f"{self.namespace}/{{b/{quoted(exchange)}}}/"

    def _key(self, binding: Binding) -> str:
        return f"{self._exchange_prefix(binding.exchange)}{quoted(binding.queue)}/{quoted(binding.routing_key)}"

    # Temporary queues

    def take_lease(self, queue: str) -> _native.Guard:
        """Registers a queue as temporary and takes a lease on it.

        The queue is kept for as long as the returned guard is alive. The client's background thread renews the lease.
        """
        holder = uuid.uuid4().hex
        name = self._row(queue) + holder
        with repeatable():
            # A native guard is released in the background when it is dropped, so an outage can't block closing.
            lease = run(_native.lock(self.kv._native, name, ttl=self.lease, wait=0, value=holder))
            self.kv.put(self._row(queue), b"")
        return lease

    def sweep(self) -> bool:
        """Cleans up temporary queues on which nobody holds a lease. Returns whether more remain to be cleaned up."""
        abandoned: dict[bytes, int] = {}
        for entry in self.kv.scan(self._register, keys_only=True):
            # A queue's leases sort directly after its registration key.
            name, _, holder = entry.key.removeprefix(self._register.encode()).partition(b"/")
            if holder:
                abandoned.pop(name, None)
            else:
                abandoned[name] = entry.revision

        # After a long outage, live workers have lost their leases too, so give task queues one more lease period.
        now = time.monotonic()
        rows = [(unquote(name), revision) for name, revision in abandoned.items()]
        self._abandoned_since = {row: self._abandoned_since.get(row, now) for row in rows}
        due = [row for row in rows if is_control(row[0]) or now >= self._abandoned_since[row] + self.lease]

        for queue, revision in due[:_SWEPT_MAX]:
            # If the owner comes back, it rewrites the registration key, which causes a `Conflict` here.
            with suppress(Conflict):
                self._retire(queue, revision)
        return len(due) > _SWEPT_MAX

    def _retire(self, queue: str, row_revision: int) -> None:
        """Unbinds an abandoned queue, and deletes it unless it holds tasks that a later worker could run."""
        row = self._row(queue)
        for key in self._binding_keys(queue):
            self.kv.transact(Transaction().require(row, row_revision).delete(key))

        tasks = 0
        if not is_control(queue):
            with suppress(NotFound):
                status = self.topic(queue).describe()
                tasks = status.messages + status.delayed

        current = self.kv.get(row)
        if current is None or current.revision != row_revision:
            return

        if not tasks:
            self._delete_topic(queue)
        elif _is_private(queue):
            logger.warning("the queue %r is deleted with %d messages, since its only consumer has exited", queue, tasks)
            self._delete_topic(queue)
        else:
            logger.warning("the queue %r has no consumer, and keeps its %d messages for the next one", queue, tasks)
        self.kv.delete(row, if_revision=row_revision)

    def _row(self, queue: str) -> str:
        return f"{self._register}{quoted(queue)}/"


def quoted(name: str) -> str:
    return quote(name, safe="")
