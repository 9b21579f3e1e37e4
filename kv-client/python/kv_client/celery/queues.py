"""The queues and bindings of a namespace `N`, as the cluster stores them.

| what | where |
|---|---|
| a queue | the topic `N.NAME`, with the group `workers` |
| a binding | the key `N/{b/EXCHANGE}/QUEUE/ROUTING_KEY`, whose value is the type of the exchange |
| a temporary queue | also the key `N/{temporary}/QUEUE/`, and a lock `N/{temporary}/QUEUE/ID` for each of its users |

Names in keys are percent-encoded. These are stored formats, which later versions must read.
"""

from __future__ import annotations

import hashlib
import re
import uuid
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, unquote

from kv_client import Client, Conflict, Guard, Invalid, NotFound, OutcomeUnknown, Topic, TopicOptions, Unavailable
from kv_client.celery.clients import current_client

GROUP = "workers"

_TOPIC_NAME_MAX = 128
_TEMPORARY_LIMITS: TopicOptions = {"max_messages": 10_000, "max_age": 300, "when_full": "drop_oldest"}
# A sweep holds up its worker, so it leaves further queues to the next one.
_SWEPT_MAX = 16


@dataclass(frozen=True, slots=True)
class Binding:
    """Leads the messages of an exchange to a queue."""

    exchange: str
    queue: str
    routing_key: str
    exchange_type: str


def namespace_of(options: Mapping[str, Any]) -> str:
    """The namespace that the options of a transport name."""
    namespace: str = options.get("namespace", "celery")
    # With a dot, the topics of one namespace could lie within another.
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", namespace):
        raise Invalid("the option namespace takes 1 to 64 letters, digits, `_` and `-`")
    return namespace


@contextmanager
def repeatable() -> Iterator[None]:
    """A declaration can be repeated whatever its outcome, and it stores no task. So kombu may retry it."""
    try:
        yield
    except OutcomeUnknown as error:
        raise Unavailable(str(error)) from error


class Queues:
    """The blocking calls of a transport."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._url = url
        self.visibility: float = options.get("visibility", 30)
        self.hold: float = options.get("hold", 24 * 3_600)
        self.lease: float = options.get("lease", 60)

        self._namespace = namespace_of(options)
        self._register = f"{self._namespace}/{{temporary}}/"
        self._limits: Any = {
            name: options[name] for name in ("partitions", "max_bytes", "max_attempts") if name in options
        }

    @property
    def kv(self) -> Client:
        return current_client(self._url)

    def topic(self, queue: str) -> Topic:
        name = f"{self._namespace}.{queue}"
        plain = re.sub(r"[^A-Za-z0-9._-]", "_", name)
        if plain != name or len(name) > _TOPIC_NAME_MAX:
            digest = hashlib.sha256(queue.encode()).hexdigest()[:16]
            name = f"{plain[: _TOPIC_NAME_MAX - 1 - len(digest)]}-{digest}"
        return self.kv.topic(name)

    def create(self, queue: str, *, is_temporary: bool = False) -> bool:
        """Creates a queue unless it exists, and says whether it did."""
        options: TopicOptions = {"queue": True, "groups": [GROUP]}
        options.update(_TEMPORARY_LIMITS if is_temporary else self._limits)

        topic = self.topic(queue)
        with repeatable():
            try:
                return topic.create_if_absent(**options)
            except NotFound:
                # A deletion is under way, or was interrupted.
                with suppress(NotFound):
                    topic.delete()
                return topic.create_if_absent(**options)

    def size(self, queue: str) -> int | None:
        """The number of messages that no worker has yet; `None` without the queue."""
        try:
            status = self.topic(queue).describe()
        except NotFound:
            return None
        group = status.groups.get(GROUP)
        return (status.messages if group is None else group.waiting) + status.delayed

    def purge(self, queue: str) -> int:
        topic = self.topic(queue)
        try:
            return topic.purge()
        except NotFound:
            return 0
        except Invalid:
            # A cluster below level 4 has no purge.
            purged = 0
            with topic.consume(GROUP) as consumer:
                while deliveries := consumer.claim(128):
                    purged += len(deliveries) - len(topic.group(GROUP).ack(deliveries))
            return purged

    def delete(self, queue: str, exchanges: Iterable[str] | None = None) -> None:
        """Deletes a queue with its bindings. Unless the caller knows their exchanges, this scans all shards."""
        row = self.kv.get(self._row(queue))
        self._delete(queue, exchanges, None if row is None else row.revision)

    def _delete(self, queue: str, exchanges: Iterable[str] | None, row_revision: int | None) -> None:
        # An owner may return meanwhile. It would not notice the loss of a binding, so the loss of its topic follows.
        prefixes = [f"{self._namespace}/{{b/"] if exchanges is None else map(self._exchange_prefix, exchanges)
        with repeatable():
            for prefix in prefixes:
                self.kv.delete_many(self._key(one) for one in self._scan(prefix) if one.queue == queue)
            with suppress(NotFound):
                self.topic(queue).delete()

            # An owner that has returned has written the row again.
            if row_revision is not None:
                with suppress(Conflict):
                    self.kv.delete(self._row(queue), if_revision=row_revision)

    # Bindings

    def bind(self, binding: Binding) -> None:
        with repeatable():
            self.kv.put(self._key(binding), binding.exchange_type)

    def unbind(self, binding: Binding) -> None:
        with repeatable():
            self.kv.delete(self._key(binding))

    def bindings(self, exchange: str) -> list[Binding]:
        """Reads them anew. A cache would miss the queue for replies that another process has just bound."""
        return self._scan(self._exchange_prefix(exchange))

    def _scan(self, prefix: str) -> list[Binding]:
        found = []
        for entry in self.kv.scan(prefix):
            if names := re.fullmatch(rb"[^/]*/\{b/([^/]*)\}/([^/]*)/([^/]*)", entry.key):
                exchange, queue, routing_key = map(unquote, names.groups())
                found.append(Binding(exchange, queue, routing_key, entry.text()))
        return found

    def _exchange_prefix(self, exchange: str) -> str:
        return f"{self._namespace}/{{b/{_quoted(exchange)}}}/"

    def _key(self, binding: Binding) -> str:
        return f"{self._exchange_prefix(binding.exchange)}{_quoted(binding.queue)}/{_quoted(binding.routing_key)}"

    # Temporary queues

    def take_lease(self, queue: str) -> Guard:
        """Registers a queue as temporary. It stays while the guard does, which the client's thread renews."""
        with repeatable():
            lease = self.kv.lock(f"{self._row(queue)}{uuid.uuid4().hex}", ttl=self.lease, wait=0).acquire()
            self.kv.put(self._row(queue), b"")
        return lease

    def sweep(self) -> bool:
        """Deletes temporary queues that nobody has a lease on. Returns whether more are left."""
        abandoned: dict[bytes, int] = {}
        for entry in self.kv.scan(self._register, keys_only=True):
            # The leases of a queue follow its row.
            name, _, holder = entry.key.removeprefix(self._register.encode()).partition(b"/")
            if holder:
                abandoned.pop(name, None)
            else:
                abandoned[name] = entry.revision

        for name, revision in list(abandoned.items())[:_SWEPT_MAX]:
            self._delete(unquote(name), None, revision)
        return len(abandoned) > _SWEPT_MAX

    def _row(self, queue: str) -> str:
        return f"{self._register}{_quoted(queue)}/"


def _quoted(name: str) -> str:
    return quote(name, safe="")
