"""The client: it writes over HTTP, tells the ledger, and reads everything back."""

import base64
import json
import threading
import time
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from random import Random

from ledger import Ledger, Write
from nodes import UNKNOWN, Node

PAUSE_SECS = 0.04
REUSED_KEYS = 16


class Workload:
    def __init__(self, nodes: list[Node], ledger: Ledger, random: Random, value_bytes: int) -> None:
        self.nodes = nodes
        self.ledger = ledger
        self.random = random
        self.value_bytes = value_bytes
        self.numbers = count()
        self.sent = 0
        self.bursts_due = 0

    def write(self, node: Node, key: str, value: bytes | None) -> bool:
        status, _ = node.call("DELETE" if value is None else "PUT", f"/v1/keys/{key}?timeout=10s", value)
        is_acknowledged = 200 <= status < 300
        if is_acknowledged or status == UNKNOWN:
            checksum = None if value is None else zlib.crc32(value)
            self.ledger.add(key, Write(checksum, time.time() if is_acknowledged else None))
        return is_acknowledged

    def put_new_key(self, node: Node) -> bool:
        """No later write hides the loss of such a key."""
        return self.write(node, f"once-{next(self.numbers):05}", self.random.randbytes(40))

    def burst(self, node: Node) -> None:
        """Pushes a shard's earlier writes out of its log, which would otherwise make up for any lost checkpoint.

        With the least budget, a shard keeps 2 MiB of log.
        """
        key = f"burst-{next(self.numbers):05}"
        for value in [b"x" * 750_000] * 3 + [None]:
            if not self.write(node, key, value):
                return

    def write_until(self, done: threading.Event) -> None:
        while not done.wait(PAUSE_SECS):
            self.sent += 1
            node = self.random.choice(self.nodes)
            if self.bursts_due:
                self.bursts_due -= 1
                self.burst(node)
            elif self.random.random() < 0.6:
                self.put_new_key(node)
            else:
                value = self.random.randbytes(self.value_bytes) if self.random.random() < 0.85 else None
                self.write(node, f"reused-{self.random.randrange(REUSED_KEYS)}", value)

    @contextmanager
    def running(self, first_writes: int) -> Iterator[None]:
        """Writes until the block ends. The block begins after some writes, however slow the machine is."""
        begins_at = self.sent + first_writes
        done = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(self.write_until, done)
            try:
                while self.sent < begins_at and not writer.done():
                    time.sleep(0.1)
                yield
            finally:
                done.set()
            writer.result()


def read_all(node: Node) -> dict[str, int] | None:
    """The checksum of each key's value, or None if some shard does not answer."""
    served = {}
    path = "/v1/keys?limit=1000"
    while path:
        status, body = node.call("GET", path)
        if status != 200:
            return None

        page = json.loads(body)
        for entry in page["entries"]:
            value = base64.b64decode(entry["value64"]) if "value64" in entry else entry["value"].encode()
            served[entry["key"]] = zlib.crc32(value)
        path = page["next"]
    return served
