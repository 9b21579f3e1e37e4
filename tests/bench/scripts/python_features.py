"""Times each feature of the Python package on a small and a large input, next to redis-py with Valkey.

It uses the clusters of python_cost.py. The arguments select features by name, and the default is all of them. Each
figure is the median of three interleaved rounds, and each round uses new keys.
"""

import os
import sys
import time
from collections.abc import Callable, Iterator
from itertools import islice
from statistics import median
from typing import Any

import kv_client
import redis
from launcher import Failure, measured
from python_cost import start_valkey

ROUNDS = 3
SIZES = (30, 30_000)
VALUE = os.urandom(300)
# A call that can't be batched is repeated at most this many times.
CALLS_MAX = 300
BATCH = 100

# A step yields its name when it has finished. A name that is `None` marks preparation, which isn't timed.
Steps = Iterator[str | None]


def expect(found: int, size: int) -> None:
    if found != size:
        raise Failure(f"expected {size} items, but found {found}")


class OnKv:
    def __init__(self, client: kv_client.Client, name: str, size: int) -> None:
        self.client = client
        self.name = name
        self.size = size
        self.keys = [f"{name}/{number}" for number in range(size)]

    def bulk(self) -> Steps:
        client, prefix = self.client, f"{self.name}/"
        client.put_many(dict.fromkeys(self.keys, VALUE))
        yield "put many keys"
        expect(len(client.get_many(self.keys)), self.size)
        yield "get many keys"
        expect(sum(1 for _ in client.scan(prefix)), self.size)
        yield "scan a prefix"
        expect(client.count(prefix).keys, self.size)
        yield "count a prefix"
        with client.snapshot(prefix) as snapshot:
            expect(sum(1 for _ in snapshot.scan()), self.size)
        yield "scan a snapshot"
        with client.watched_map(prefix) as copy:
            expect(len(copy), self.size)
        yield "load a watched map"
        expect(client.delete_prefix(prefix), self.size)
        yield "delete a prefix"
        client.put_many(dict.fromkeys(self.keys, VALUE), ttl=600)
        yield "put many keys with a TTL"
        expect(client.delete_many(self.keys), self.size)
        yield "delete many keys"

    def calls(self) -> Steps:
        client, keys = self.client, self.keys[:CALLS_MAX]
        for key in keys:
            client.put(key, VALUE)
        yield "put, one at a time"
        for key in keys:
            client.get(key)
        yield "get, one at a time"
        for _ in keys:
            client.increment(self.name)
        yield "increment, one at a time"
        for key in keys:
            with client.lock(f"{key}/lock"):
                pass
        yield "lock and unlock"
        for key in keys:
            client.transact(kv_client.Transaction().put(key, VALUE).increment(self.name))
        yield "transaction of two keys"

    def topics(self) -> Steps:
        topic = self.client.topic(self.name)
        topic.create(groups=["workers"])
        yield "create a topic"
        for first in range(0, self.size, BATCH):
            topic.publish_batch([VALUE] * min(BATCH, self.size - first))
        yield "publish in batches"
        with topic.subscribe("start") as messages:
            expect(sum(1 for _ in islice(messages, self.size)), self.size)
        yield "read a topic"
        left = self.size
        with topic.consume("workers") as consumer:
            while left:
                deliveries = consumer.claim(BATCH, wait=5)
                topic.group("workers").ack(deliveries)
                left -= len(deliveries)
        yield "consume in batches"
        topic.delete()
        yield "delete a topic"

    def blobs(self) -> Steps:
        bucket, data = self.client.blobs(self.name), os.urandom(self.size * 1024)
        yield None
        bucket.put("file", data)
        yield "put a blob"
        download = bucket.get("file")
        expect(len(download.readall()) if download else 0, len(data))
        yield "get a blob"
        bucket.delete("file")
        yield "delete a blob"


class OnValkey:
    """Like kv, it acknowledges a write only when a replica has it too."""

    def __init__(self, client: redis.Redis, name: str, size: int) -> None:
        self.client = client
        self.name = name
        self.size = size
        self.keys = [f"{name}/{number}" for number in range(size)]

    def write(self, commands: Callable[[redis.client.Pipeline], object]) -> None:
        pipeline = self.client.pipeline(transaction=False)
        commands(pipeline)
        pipeline.execute()
        self.client.wait(1, 0)

    def listed(self) -> list[bytes]:
        return list(self.client.scan_iter(f"{self.name}/*", count=1000))

    def bulk(self) -> Steps:
        self.write(lambda pipeline: pipeline.mset(dict.fromkeys(self.keys, VALUE)))
        yield "put many keys"
        expect(len(self.client.mget(self.keys)), self.size)
        yield "get many keys"
        expect(len(self.client.mget(self.listed())), self.size)
        yield "scan a prefix"
        expect(len(self.listed()), self.size)
        yield "count a prefix"
        self.write(lambda pipeline: pipeline.delete(*self.listed()))
        yield "delete a prefix"
        self.write(lambda pipeline: [pipeline.set(key, VALUE, ex=600) for key in self.keys])
        yield "put many keys with a TTL"
        self.write(lambda pipeline: pipeline.delete(*self.keys))
        yield "delete many keys"

    def calls(self) -> Steps:
        client, keys = self.client, self.keys[:CALLS_MAX]
        for key in keys:
            client.set(key, VALUE)
            client.wait(1, 0)
        yield "put, one at a time"
        for key in keys:
            client.get(key)
        yield "get, one at a time"
        for _ in keys:
            client.incr(self.name)
            client.wait(1, 0)
        yield "increment, one at a time"
        for key in keys:
            with client.lock(f"{key}/lock", timeout=15):
                client.wait(1, 0)
            client.wait(1, 0)
        yield "lock and unlock"
        for key in keys:
            transaction = client.pipeline()
            transaction.set(key, VALUE)
            transaction.incr(self.name)
            transaction.execute()
            client.wait(1, 0)
        yield "transaction of two keys"

    def topics(self) -> Steps:
        client, name = self.client, self.name
        self.write(lambda pipeline: pipeline.xgroup_create(name, "workers", mkstream=True))
        yield "create a topic"
        for first in range(0, self.size, BATCH):
            pipeline = client.pipeline(transaction=False)
            for _ in range(min(BATCH, self.size - first)):
                pipeline.xadd(name, {"value": VALUE})
            pipeline.execute()
            client.wait(1, 0)
        yield "publish in batches"
        expect(len(client.xrange(name) or []), self.size)
        yield "read a topic"
        left = self.size
        while left:
            response: Any = client.xreadgroup("workers", "consumer", {name: ">"}, count=BATCH)
            [(_, deliveries)] = response
            client.wait(1, 0)
            client.xack(name, "workers", *(delivery for delivery, _ in deliveries))
            client.wait(1, 0)
            left -= len(deliveries)
        yield "consume in batches"
        self.write(lambda pipeline: pipeline.delete(name))
        yield "delete a topic"

    def blobs(self) -> Steps:
        data = os.urandom(self.size * 1024)
        yield None
        self.write(lambda pipeline: pipeline.set(self.name, data))
        yield "put a blob"
        expect(len(self.client.get(self.name) or b""), len(data))
        yield "get a blob"
        self.write(lambda pipeline: pipeline.delete(self.name))
        yield "delete a blob"


def timed(steps: Steps) -> Iterator[tuple[str, float]]:
    """Returns the name of each step, and its duration in milliseconds."""
    began = time.monotonic()
    for name in steps:
        if name:
            yield name, (time.monotonic() - began) * 1000
        began = time.monotonic()


def main() -> None:
    times: dict[str, dict[tuple[int, str], list[float]]] = {}
    with measured(3, "--log-level error") as cluster, kv_client.Client(cluster.endpoints()) as kv:
        valkey = redis.Redis.from_url(start_valkey(cluster).url)
        kv.ready()
        for size in SIZES:
            for feature in sys.argv[1:] or ("bulk", "calls", "topics", "blobs"):
                for number in range(ROUNDS):
                    name = f"{feature}-{size}-{number}"
                    for system, rival in (("kv", OnKv(kv, name, size)), ("Valkey", OnValkey(valkey, name, size))):
                        for step, ms in timed(getattr(rival, feature)()):
                            times.setdefault(step, {}).setdefault((size, system), []).append(ms)

    columns = [(size, system) for size in SIZES for system in ("kv", "Valkey")]
    print(f"| ms | {' | '.join(f'{system}, {size:,}' for size, system in columns)} |\n{'|---' * 5}|")
    for step, rounds in times.items():
        cells = (f"{median(rounds[column]):,.1f}" if column in rounds else "-" for column in columns)
        print(f"| {step} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
