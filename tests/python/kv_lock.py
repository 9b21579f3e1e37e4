#!/usr/bin/env python3
"""A lock with a fencing token. It excludes `kv lock` and the Rust client's `lock` of the same name.

    venv/bin/python tests/python/kv_lock.py 127.0.0.1:7101 127.0.0.1:7102 127.0.0.1:7103

Three threads count under the lock, and a former holder tries to write. Exit status 0 if no count is lost and that write
is refused. `lock` and `fenced_put` can be copied into an application.
"""

import contextlib
import random
import secrets
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from typing import Any

import grpc

from kv_put_get import DEADLINE_SECONDS, OPTIONS, detail, stubs

# After these codes another attempt may succeed.
PASSING = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNKNOWN,
)


def acquire(kv: ModuleType, node: Any, name: bytes, ttl_ms: int, wait_seconds: float) -> int:
    """Takes the lock and returns its token. Raises TimeoutError when the wait is over."""
    mine, end = secrets.token_hex(16).encode(), time.monotonic() + wait_seconds
    request = kv.PutWithTtlRequest(put=kv.PutRequest(key=name, value=mine, if_absent=True), ttl_ms=ttl_ms)
    while True:
        try:
            held = node.Get(kv.GetRequest(key=name), timeout=DEADLINE_SECONDS).entry
            if held.revision == 0:
                return int(node.PutWithTtl(request, timeout=DEADLINE_SECONDS).revision)
            if held.value == mine:
                # The answer to an earlier put was lost, and some of its time is used up.
                node.Renew(
                    kv.RenewRequest(key=name, ttl_ms=ttl_ms, if_revision=held.revision), timeout=DEADLINE_SECONDS
                )
                return int(held.revision)
        except grpc.RpcError as error:
            # A broken connection can have any code, but has no detail.
            if error.code() not in (*PASSING, grpc.StatusCode.FAILED_PRECONDITION) and detail(error, kv) is not None:
                raise
        if time.monotonic() >= end:
            raise TimeoutError(f"the lock {name!r} is taken, or the cluster does not answer")
        time.sleep(random.uniform(0.02, 0.2))


@contextlib.contextmanager
def lock(kv: ModuleType, node: Any, name: bytes, ttl_ms: int = 15_000, wait_seconds: float = 60) -> Iterator[Any]:
    """Holds the lock and renews it. Yields its fence: a requirement that holds as long as this holder has the lock."""
    token, released = acquire(kv, node, name, ttl_ms, wait_seconds), threading.Event()

    def renew() -> None:
        while not released.wait(ttl_ms / 4_000):
            # If the lock is lost, the fence says so.
            with contextlib.suppress(grpc.RpcError):
                node.Renew(kv.RenewRequest(key=name, ttl_ms=ttl_ms, if_revision=token), timeout=DEADLINE_SECONDS)

    threading.Thread(target=renew, daemon=True).start()
    try:
        yield kv.Requirement(key=name, revision=token)
    finally:
        released.set()
        # The condition protects a later holder. After a failure the lock expires.
        with contextlib.suppress(grpc.RpcError):
            node.Delete(kv.DeleteRequest(key=name, if_revision=token), timeout=DEADLINE_SECONDS)


def fenced_put(kv: ModuleType, node: Any, fence: Any, key: bytes, value: bytes) -> bool:
    """Writes a key only if the lock is still held. A plain put would also succeed for a holder that was paused."""
    request = kv.TransactRequest(requirements=[fence], mutations=[kv.Mutation(key=key, value=value)])
    return bool(node.Transact(request, timeout=DEADLINE_SECONDS).HasField("committed"))


def main(addresses: list[str]) -> None:
    kv, kv_grpc = stubs()
    node = kv_grpc.KvStub(grpc.insecure_channel("ipv4:" + ",".join(addresses), options=OPTIONS))
    name, key = b"{python}lock", b"{python}count"

    def count() -> int:
        return int(node.Get(kv.GetRequest(key=key), timeout=DEADLINE_SECONDS).entry.value or 0)

    def add(_: int) -> bool:
        with lock(kv, node, name) as fence:
            return fenced_put(kv, node, fence, key, str(count() + 1).encode())

    before = count()
    with ThreadPoolExecutor(3) as threads:
        assert all(threads.map(add, range(12)))
    with lock(kv, node, name) as former:
        # As if the lock had expired while its holder was paused.
        node.Delete(kv.DeleteRequest(key=name), timeout=DEADLINE_SECONDS)
        successor = acquire(kv, node, name, 60_000, 60)
        assert successor > former.revision and not fenced_put(kv, node, former, key, b"0")
    # This fails if the former holder has released its successor's lock.
    node.Delete(kv.DeleteRequest(key=name, if_revision=successor), timeout=DEADLINE_SECONDS)
    assert count() == before + 12
    print("12 of 12 were counted, and a former holder could not write  ok")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    main(sys.argv[1:])
