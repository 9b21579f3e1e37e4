"""The queues and bindings that one connection has declared, so that it can restore them if they are deleted."""

from __future__ import annotations

from collections import defaultdict

from kv_client import Guard
from kv_client.celery.queues import Binding, Queues

# The topics of the exclusive queues that this process has declared, on any connection.
_owned: set[str] = set()


class Declarations:
    """Dropping it releases the leases of its temporary queues, and a later sweep deletes those."""

    def __init__(self, queues: Queues) -> None:
        self._queues = queues
        self._leases: dict[str, Guard] = {}
        self._bindings: defaultdict[str, set[Binding]] = defaultdict(set)

    def declare(self, queue: str, *, is_temporary: bool, is_exclusive: bool) -> None:
        if not is_temporary or queue in self._leases:
            self._queues.create(queue, is_temporary=is_temporary)
            return

        lease = self._queues.take_lease(queue)
        is_new = self._queues.create(queue, is_temporary=True)

        # A worker that starts again must not obey the commands for its predecessor, such as a shutdown. One that
        # only connects again keeps them.
        topic = self._queues.topic(queue).name
        if is_exclusive and topic not in _owned:
            if not is_new:
                self._queues.purge(queue)
            _owned.add(topic)
        self._leases[queue] = lease

    def bind(self, binding: Binding) -> None:
        self._queues.bind(binding)
        self._bindings[binding.queue].add(binding)

    def unbind(self, binding: Binding) -> None:
        self._queues.unbind(binding)
        self._bindings.get(binding.queue, set()).discard(binding)

    def delete(self, queue: str) -> None:
        # The bindings of its own temporary queue are known, which spares each `inspect` a scan of all shards.
        bindings = self._bindings.pop(queue, set())
        lease = self._leases.pop(queue, None)
        _owned.discard(self._queues.topic(queue).name)
        self._queues.delete(queue, None if lease is None else {binding.exchange for binding in bindings})

    def restore(self, queue: str) -> None:
        """Declares a queue again that somebody else has deleted."""
        lease = self._queues.take_lease(queue) if queue in self._leases else None
        self._queues.create(queue, is_temporary=lease is not None)
        for binding in self._bindings.get(queue, ()):
            self._queues.bind(binding)

        # Only now, so that `restore_lost` repeats a restore that has failed halfway.
        if lease is not None:
            self._leases[queue] = lease

    def restore_lost(self) -> None:
        """Restores the temporary queues whose leases a long outage has ended."""
        for queue, lease in list(self._leases.items()):
            if lease.is_lost:
                self.restore(queue)
