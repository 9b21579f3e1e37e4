"""The result backend of Celery. Results are keys below `N/results/`, which expire after `result_expires`."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from typing import Any

from celery import states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import BackendStoreError
from celery.exceptions import TimeoutError as CeleryTimeoutError

from kv_client import Client, Entry, Invalid, KvError, events
from kv_client._shared import masked
from kv_client.celery.clients import current_client
from kv_client.celery.queues import namespace_of

# The bounds of the timeout of each call within a wait for a result.
_CALL_SECS_MIN = 1
_CALL_SECS_MAX = 5


class Backend(KeyValueStoreBackend):
    """Its namespace is that of `result_backend_transport_options`, or else the broker's."""

    supports_autoexpire = True
    supports_native_join = True
    # A counter would count a redelivered part of a chord twice. So Celery's task `chord_unlock` checks the parts.
    implements_incr = False

    def __init__(self, url: str | None = None, **options: Any) -> None:
        super().__init__(url=url, **options)
        own_options = self.app.conf.result_backend_transport_options or {}
        namespace = namespace_of({**self.app.conf.broker_transport_options, **own_options})

        self._prefix = f"{namespace}/results/".encode()

    @property
    def _kv(self) -> Client:
        return current_client(self.url or "")

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        url: str = self.url or "kv://"
        return url if include_password else masked(url)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, KvError) and exc.may_pass

    def get(self, key: bytes) -> bytes | None:
        entry = self._kv.get(self._prefix + key)
        return None if entry is None else entry.value

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        """Only the wait for a group calls this. In an outage no result is ready yet."""
        stored = [self._prefix + key for key in keys]
        entries: list[Entry | None] = [None] * len(stored)
        with _outlasting():
            entries = self._kv.get_many(stored)
        return [None if entry is None else entry.value for entry in entries]

    def set(self, key: bytes, value: bytes | str) -> None:
        try:
            self._kv.put(self._prefix + key, value, ttl=self.expires or None)
        except Invalid as error:
            raise BackendStoreError(f"the result can't be stored: {error}") from error

    def delete(self, key: bytes) -> None:
        self._kv.delete(self._prefix + key)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        *arguments: Any,
        on_interval: Callable[[], None] | None = None,
        **options: Any,
    ) -> Any:
        """Celery's own version counts only its pauses as time, and not the calls that wait in an outage."""
        end = math.inf if timeout is None else time.monotonic() + timeout
        return super().get_many(task_ids, timeout, *arguments, on_interval=lambda: _go_on(end, on_interval), **options)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_interval: Callable[[], None] | None = None,
    ) -> Any:
        """Watches the result's key, where Celery's own version polls it. An outage is only a longer wait."""
        self._ensure_not_eager()
        key = self._prefix + self.get_key_for_task(task_id)
        end = math.inf if timeout is None else time.monotonic() + timeout

        with closing(self._values(key, end, interval or 0.5)) as values:
            for value in values:
                if value is not None and (meta := self.decode_result(value))["status"] in states.READY_STATES:
                    return meta
                _go_on(end, on_interval)

    def _values(self, key: bytes, end: float, interval: float) -> Generator[bytes | None, None, None]:
        """The present value of a key and each later one, with `None` after each interval without one."""
        watch = None
        while True:
            left = max(end - time.monotonic(), 0)
            try:
                if watch is None:
                    # Even without time left, a result that is ready must be found.
                    timeout = min(max(left, _CALL_SECS_MIN), _CALL_SECS_MAX)
                    entry = self._kv.get(key, timeout=timeout)
                    yield None if entry is None else entry.value
                    watch = self._kv.watch(key, initial=True, timeout=timeout)
                else:
                    event = watch.next(min(left, interval))
                    yield event.value if isinstance(event, events.Put | events.Exists) else None
            except KvError as error:
                if not error.may_pass:
                    raise
                if watch is None:
                    time.sleep(min(left, interval))
                yield None


def _go_on(end: float, on_interval: Callable[[], None] | None) -> None:
    """Runs between two looks for a result, and ends the wait when its time is over."""
    if time.monotonic() >= end:
        raise CeleryTimeoutError("The operation timed out.")

    # For a chain it reads the results of the earlier tasks.
    if on_interval is not None:
        with _outlasting():
            on_interval()


@contextmanager
def _outlasting() -> Iterator[None]:
    try:
        yield
    except KvError as error:
        if not error.may_pass:
            raise
