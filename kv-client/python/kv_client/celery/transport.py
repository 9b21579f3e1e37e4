"""The kombu transport. Each instance represents one connection, and all instances in a process share kv clients."""

from __future__ import annotations

import logging
import os
import re
import time
from functools import cached_property
from typing import Any

from celery import signals
from kombu.transport import virtual

import kv_client
from kv_client import Delivery, DiskFull, KvError, Overloaded, Timeout, Topic, Unavailable
from kv_client._shared import check_tls, masked
from kv_client.celery.backend import Backend
from kv_client.celery.calls import Calls, Verdict
from kv_client.celery.channel import Channel
from kv_client.celery.clients import is_patient, worker_app
from kv_client.celery.declarations import Declarations
from kv_client.celery.options import check_broker_options
from kv_client.celery.pools import separate_tls_pools
from kv_client.celery.queues import FULL_DISK_PAUSE_SECS, Queues
from kv_client.celery.shutdown import add_shutdown_step

logger = logging.getLogger("kv_client.celery")

# Maximum interval between a connection's checks of its backoff timers and leases.
_TICK_SECS = 1.0
# Maximum time spent delivering messages before yielding to the event loop.
_TURN_SECS = 0.02

signals.worker_init.connect(add_shutdown_step)
separate_tls_pools()


class Transport(virtual.Transport):
    """A kombu transport for kv.

    It waits for messages on a single socket, in `drain_events` or in Celery's event loop, instead of polling queues.
    """

    Channel = Channel
    can_parse_url = True
    driver_type = "kv"
    driver_name = "kv-client"
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    # Nothing was stored after these errors, so Celery may safely retry. `OutcomeUnknown` is deliberately excluded.
    connection_errors = (*virtual.Transport.connection_errors, Unavailable, Timeout, Overloaded)
    recoverable_connection_errors = connection_errors

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self._begin_process()

        # Move the credentials out of the host name. Celery displays the host name, for example in `inspect stats`, and
        # only masks the password field.
        if found := re.fullmatch(r"kv://([^:@]*):([^@]*)@(.*)", client.hostname or ""):
            client.userid, client.password, addresses = found.groups()
            client.hostname = f"kv://{addresses}"

    def _begin_process(self) -> None:
        self._process_id = os.getpid()
        self._calls: Calls | None = None
        self._declarations: Declarations | None = None
        self._hub: Any = None
        self._timer: Any = None
        self._next_sweep = 0.0
        self._paused_until = 0.0

    def adopt(self) -> None:
        """Resets the transport in a forked child, leaving messages, leases and the event loop to the parent."""
        if self._process_id != os.getpid():
            self._begin_process()
            for channel in self.channels:
                channel.forget()

    @cached_property
    def queues(self) -> Queues:
        return Queues(self._url(), self.client.transport_options)

    @property
    def declarations(self) -> Declarations:
        self.adopt()
        if self._declarations is None:
            self._declarations = Declarations(self.queues)
        return self._declarations

    @property
    def calls(self) -> Calls:
        # Created lazily, because a connection that only publishes doesn't need a socket.
        self.adopt()
        if self._calls is None:
            self._calls = Calls()
        return self._calls

    def _url(self) -> str:
        url: str = self.client.hostname
        if not self.client.password:
            return url
        return f"kv://{self.client.userid}:{self.client.password}@{url.removeprefix('kv://')}"

    def driver_version(self) -> str:
        return kv_client.__version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        # kombu's own password masking fails on a URL with several addresses.
        return self._url() if include_password else masked(self._url(), mask)

    def establish_connection(self) -> Any:
        check_tls(self._url(), {"broker_use_ssl": self.client.ssl})
        check_broker_options(self._url(), self.client.transport_options)

        self.queues.kv.connect(timeout=None if is_patient() else self.client.connect_timeout or None)
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        self.adopt()
        super().close_connection(connection)
        self._leave_event_loop()
        self._declarations = None
        if self._calls is not None:
            self._calls.waiter.close()
            self._calls = None

    def settle(self, topic: Topic, verdict: Verdict, pause: float, delivery: Delivery) -> None:
        """Settles a delivery in the background. With an event loop, the settlement is batched with others."""
        self.calls.settle(topic, verdict, pause, [delivery])
        if self._hub is None:
            self.calls.send()

    def flush(self) -> None:
        """Sends all outstanding settlements, such as acknowledgements, and waits for each to succeed or fail."""
        self.adopt()
        if self._calls is not None:
            self._calls.flush()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Delivers one message, or raises `TimeoutError` if none arrives within `timeout` seconds."""
        self.adopt()
        end = None if timeout is None else time.monotonic() + timeout
        is_last_look = False
        while not self._deliver_one():
            if is_last_look:
                raise TimeoutError("no message arrived in time")
            self._keep_up()

            left = _TICK_SECS if end is None else max(end - time.monotonic(), 0)
            is_last_look = left == 0
            self.calls.collect(min(left, _TICK_SECS))

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._leave_event_loop()
        self._hub = loop
        loop.add_reader(self.calls.waiter.socket.fileno(), self._on_readable)
        loop.on_tick.add(self._on_tick)
        loop.on_close.add(self._leave_event_loop)

        # The loop runs `_on_tick` after each timer. While a warm shutdown waits for tasks, only timers run, so the
        # timer itself sends the settlements.
        self._timer = loop.call_repeatedly(_TICK_SECS, self.calls.send)

    def _leave_event_loop(self, *_: object) -> None:
        hub, self._hub = self._hub, None
        if hub is not None:
            self._timer.cancel()
            hub.on_tick.discard(self._on_tick)
            # Replace the set instead of modifying it, because kombu before 5.7 calls this while iterating over the set.
            hub.on_close = hub.on_close - {self._leave_event_loop}
            if self.calls.waiter.socket.fileno() in hub.readers:
                hub.remove(self.calls.waiter.socket.fileno())
            self.calls.send()

    def _on_readable(self) -> None:
        self.calls.collect(0)

    def _on_tick(self) -> None:
        # The loop calls this after `_on_readable`, and after acknowledgements that free up prefetch capacity.
        self._deliver_some()
        self._keep_up()

    def _deliver_some(self) -> None:
        end = time.monotonic() + _TURN_SECS
        while self._deliver_one():
            # The solo pool runs a task during its delivery, and only acknowledges it in the loop's next iteration.
            if time.monotonic() >= end:
                self.calls.wake_after(0)
                return

    def _deliver_one(self) -> bool:
        return any(channel.deliver_one() for channel in list(self.channels))

    def _keep_up(self) -> None:
        """Starts any settlements and claims that are due, and runs periodic maintenance."""
        self.calls.send_soon()
        for channel in self.channels:
            channel.claim()

        if time.monotonic() >= self._paused_until and any(channel.feeds for channel in self.channels):
            try:
                for channel in self.channels:
                    channel.report_dead()
                self.declarations.restore_lost()
                self._sweep()
            except KvError as error:
                logger.warning("temporary queues, chords and dead tasks can't be maintained for now: %s", error)
                pause = FULL_DISK_PAUSE_SECS if isinstance(error, DiskFull) else _TICK_SECS
                self._paused_until = time.monotonic() + pause

    def _sweep(self) -> None:
        if time.monotonic() < self._next_sweep:
            return
        self._next_sweep = time.monotonic() + self.queues.lease

        has_more = self.queues.sweep()
        if (app := worker_app()) is not None and isinstance(app.backend, Backend):
            has_more |= app.backend.chords.sweep(self.queues)
        if has_more:
            self._next_sweep = time.monotonic() + _TICK_SECS
