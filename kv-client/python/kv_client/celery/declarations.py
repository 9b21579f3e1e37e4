"""Tracks the queues and bindings that a connection declared, so that they can be restored if they are deleted."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable

from kv_client import DiskFull, _native
from kv_client.celery.clients import is_patient, worker_app
from kv_client.celery.queues import Binding, Queues, is_control

logger = logging.getLogger("kv_client.celery")

# Topic names of the control queues that this process has declared, on any connection.
_owned: set[str] = set()


class Declarations:
    """The queues and bindings declared by one connection.

    Dropping this object releases the leases on its temporary queues, and a later sweep cleans those queues up.
    """

    def __init__(self, queues: Queues) -> None:
        self._queues = queues
        self._temporary: set[str] = set()
        self._leases: dict[str, _native.Guard] = {}
        self._bindings: defaultdict[str, set[Binding]] = defaultdict(set)
        self.postponed: set[str] = set()
        """Queues whose declaration is postponed until disk space is available."""

    def declare(self, queue: str, *, is_temporary: bool) -> None:
        if is_temporary:
            self._temporary.add(queue)
        self._write_or_postpone(queue, lambda: self._create(queue))

    def _create(self, queue: str) -> None:
        lease = self._leases.get(queue)
        if queue not in self._temporary or (lease is not None and not lease.is_lost):
            self._queues.create(queue, is_temporary=queue in self._temporary)
            return

        lease = self._queues.take_lease(queue)
        is_new = self._queues.create(queue, is_temporary=True)
        if not is_new:
            self._queues.lift_control_limits(queue)

        # A restarted worker must not execute commands meant for its predecessor, such as a shutdown. A worker that
        # merely reconnects keeps its pending commands.
        topic = self._queues.topic(queue).name
        if is_control(queue) and topic not in _owned:
            if not is_new:
                self._queues.purge(queue)
            _owned.add(topic)

        # A sweep may have removed the bindings while the queue had no lease.
        self._bind_again(queue)
        # Record the lease last, so that `restore_lost` retries a declaration that failed partway.
        self._leases[queue] = lease

    def _write_or_postpone(self, queue: str, write: Callable[[], None]) -> None:
        """Runs `write`, or postpones the declaration if the disk is full and the caller is a worker's main loop.

        A worker must be able to start on a full disk, because only workers can empty the queues.
        """
        if worker_app() is None or is_patient():
            write()
            return

        try:
            with self._queues.needing_room():
                write()
        except DiskFull as error:
            if queue not in self.postponed:
                logger.warning("the queue %r will be declared when the disk has free space: %s", queue, error)
            self.postponed.add(queue)

    def bind(self, binding: Binding) -> None:
        self._write_or_postpone(binding.queue, lambda: self._queues.bind(binding))
        self._bindings[binding.queue].add(binding)

    def _bind_again(self, queue: str) -> None:
        for binding in self._bindings.get(queue, ()):
            self._queues.bind(binding)

    def bindings(self, exchange: str) -> list[Binding]:
        return [one for bindings in self._bindings.values() for one in bindings if one.exchange == exchange]

    def unbind(self, binding: Binding) -> None:
        self._queues.unbind(binding)
        self._bindings.get(binding.queue, set()).discard(binding)

    def delete(self, queue: str) -> None:
        # The bindings of this connection's own temporary queue are known, which saves a scan of all shards on every
        # `inspect`.
        bindings = self._bindings.pop(queue, set())
        lease = self._leases.pop(queue, None)
        self._temporary.discard(queue)
        self.postponed.discard(queue)
        _owned.discard(self._queues.topic(queue).name)
        self._queues.delete(queue, None if lease is None else {binding.exchange for binding in bindings})

    def restore(self, queue: str) -> None:
        """Redeclares a queue that someone else deleted."""
        # Taking a new lease rewrites the queue's registration key. The old lease is held until then.
        if queue in self._leases and not self._leases[queue].is_lost:
            self._leases[queue] = self._queues.take_lease(queue)
        self._create(queue)
        self._bind_again(queue)
        self.postponed.discard(queue)

    def restore_lost(self) -> None:
        """Redeclares postponed queues, and temporary queues whose leases expired during a long outage."""
        for queue in self.postponed | {queue for queue, lease in self._leases.items() if lease.is_lost}:
            with self._queues.needing_room():
                self.restore(queue)
