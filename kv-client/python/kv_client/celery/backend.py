"""The result backend of Celery. Results are keys below `N/results/`, which expire after `result_expires`."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from celery import states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import BackendStoreError
from celery.exceptions import TimeoutError as CeleryTimeoutError

from kv_client import Invalid, KvError, Watch, events
from kv_client._shared import client_for, masked
from kv_client.celery.queues import namespace_of

T = TypeVar("T")

logger = logging.getLogger("kv_client.celery")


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

        self._kv = client_for(url or "")
        self._prefix = f"{namespace}/results/".encode()
        self._retries_max = {**self.retry_policy, **own_options.get("retry_policy", {})}["max_retries"]

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        url: str = self.url or "kv://"
        return url if include_password else masked(url)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, KvError) and exc.may_pass

    def get(self, key: bytes) -> bytes | None:
        entry = self._retried(lambda: self._kv.get(self._prefix + key))
        return None if entry is None else entry.value

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        stored = [self._prefix + key for key in keys]
        return [None if entry is None else entry.value for entry in self._retried(lambda: self._kv.get_many(stored))]

    def set(self, key: bytes, value: bytes | str) -> None:
        try:
            self._retried(lambda: self._kv.put(self._prefix + key, value, ttl=self.expires or None))
        except Invalid as error:
            raise BackendStoreError(f"the result can't be stored: {error}") from error

    def delete(self, key: bytes) -> None:
        self._retried(lambda: self._kv.delete(self._prefix + key))

    def _retried(self, call: Callable[[], T]) -> T:
        """Outlasts an outage, since the result of a finished task would be lost. Each call here can be repeated."""
        retries = 0
        while True:
            try:
                return call()
            except KvError as error:
                if not error.may_pass or retries == self._retries_max:
                    raise
                logger.warning("the result backend tries again: %s", error)
                retries += 1
                time.sleep(1)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_interval: Callable[[], None] | None = None,
    ) -> Any:
        """Watches the result's key, where Celery's own version polls it."""
        self._ensure_not_eager()
        end = math.inf if timeout is None else time.monotonic() + timeout
        meta = self.get_task_meta(task_id)
        if meta["status"] in states.READY_STATES:
            return meta

        key = self._prefix + self.get_key_for_task(task_id)
        with self._retried(lambda: self._kv.watch(key, initial=True, keys_only=True)) as watch:
            while True:
                if on_interval:
                    on_interval()
                left = end - time.monotonic()
                is_written = _wait_for_write(watch, max(min(left, interval or 0.5), 0))

                if is_written or left <= 0:
                    meta = self.get_task_meta(task_id)
                    if meta["status"] in states.READY_STATES:
                        return meta
                if left <= 0:
                    raise CeleryTimeoutError("The operation timed out.")


def _wait_for_write(watch: Watch, timeout: float) -> bool:
    try:
        return isinstance(watch.next(timeout), events.Put | events.Exists)
    except KvError as error:
        if not error.may_pass:
            raise
        return False
