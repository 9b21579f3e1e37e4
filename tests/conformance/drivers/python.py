"""The driver of the Python package."""

from datetime import timedelta
from itertools import takewhile
from typing import Any

import kv_client
from kv_client import events

from drivers.base import TIMEOUT_SECS, Cluster, Driver, Failure, wire_name


class Python(Driver):
    def __init__(self, cluster: Cluster, user: str) -> None:
        self._kv = kv_client.Client(cluster.url(user), timeout=TIMEOUT_SECS)

    def call(self, operation: str, parameters: dict[str, Any]) -> Any:
        try:
            return super().call(operation, with_durations(parameters))
        except kv_client.KvError as error:
            raise Failure(error.kind, wire_name(error.outcome), str(error)) from None

    def close(self) -> None:
        self._kv.close()

    def get(self, key: str) -> str | None:
        return text(self._kv.get(key))

    def ttl(self, key: str) -> int | None:
        entry = self._kv.ttl(key)
        return None if entry is None else round((entry.ttl or 0) * 1000)

    def put(self, **parameters: Any) -> None:
        self._kv.put(**parameters)

    def put_async(self, key: str, value: str) -> None:
        assert self._kv.wait_durable(self._kv.put(key, value, durability="async")) == "durable"

    def delete(self, **parameters: Any) -> None:
        self._kv.delete(**parameters)

    def renew(self, **parameters: Any) -> None:
        self._kv.renew(**parameters)

    def remove_ttl(self, key: str) -> None:
        self._kv.remove_ttl(key)

    def increment(self, **parameters: Any) -> int:
        return self._kv.increment(**parameters)

    def transact(self, **parts: list[dict[str, Any]]) -> list[str | None]:
        transaction = kv_client.Transaction()
        for step, items in parts.items():
            for item in items:
                getattr(transaction, step)(**with_durations(item))
        return [text(read) for read in self._kv.transact(transaction).reads or []]

    def lock(self, key: str) -> None:
        with self._kv.lock(key, wait=0):
            pass

    def scan(self, **parameters: Any) -> list[str]:
        return [entry.key.decode() for entry in self._kv.scan(**parameters)]

    def count(self, **parameters: Any) -> int:
        return self._kv.count(**parameters).keys

    def snapshot(self, **parameters: Any) -> list[str]:
        with self._kv.snapshot(**parameters) as snapshot:
            return [entry.key.decode() for entry in snapshot.scan()]

    def watch(self, prefix: str) -> list[str]:
        with self._kv.watch_prefix(prefix, initial=True) as watch:
            listing = takewhile(lambda event: not isinstance(event, events.Synced), watch)
            return [event.key.decode() for event in listing if isinstance(event, events.Exists)]

    def delete_prefix(self, prefix: str) -> None:
        self._kv.delete_prefix(prefix)

    def create_topic(self, topic: str, **options: Any) -> None:
        self._kv.topic(topic).create(**options)

    def describe_topic(self, topic: str) -> int:
        return self._kv.topic(topic).describe().messages

    def list_topics(self) -> list[str]:
        return self._kv.topics()

    def delete_topic(self, topic: str) -> None:
        self._kv.topic(topic).delete()

    def publish(self, topic: str, **parameters: Any) -> None:
        self._kv.topic(topic).publish(**parameters)

    def subscribe(self, topic: str) -> str | None:
        with self._kv.topic(topic).subscribe("start") as subscriber:
            first = subscriber.next()
            return first.text() if isinstance(first, kv_client.Message) else None

    def ack(self, topic: str, group: str) -> str | None:
        with self._kv.topic(topic).consume(group) as consumer:
            for delivery in consumer.claim():
                delivery.ack()
                return delivery.text()
        return None

    def fail(self, topic: str, group: str) -> None:
        with self._kv.topic(topic).consume(group) as consumer:
            consumer.claim()[0].fail("the job failed")


def with_durations(parameters: dict[str, Any]) -> dict[str, Any]:
    durations = {name: timedelta(milliseconds=parameters[name]) for name in ("ttl", "delay") if name in parameters}
    return parameters | durations


def text(entry: kv_client.Entry | None) -> str | None:
    return None if entry is None else entry.text()
