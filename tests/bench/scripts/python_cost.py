"""Measures the Python package beside redis-py and grpcio, and Celery and limits on kv beside Valkey.

It starts three nodes of kv, and a primary of Valkey with two replicas, which all sync each write.
Arguments: some of `gets`, `limits`, `celery` and `footprint`; by default all. The rivals of each take turns, and a
figure is the median of its rounds, with the least and the greatest.
"""

import asyncio
import os
import runpy
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import kv_client
import kv_client.celery
import kv_client.limits
import limits
import redis
import redis.asyncio
from celery import Celery
from launcher import ENVIRONMENT, ROOT, Cluster, Server, free_address, measured

ROUNDS = 5
CALLERS = 64
KEYS = [f"key/{number}" for number in range(1_000)]
VALUE = bytes(128)
TASKS = 2_000

# Celery warns of a worker that runs as root.
QUIET = ENVIRONMENT | {"PYTHONWARNINGS": "ignore"}


@dataclass
class Store:
    url: str
    servers: Sequence[Server]

    def cpu_secs(self) -> float:
        return sum(server.cpu_secs() for server in self.servers)


@dataclass
class Rival:
    store: Store
    run: Callable[[], int]
    """Runs one round, and returns the number of its operations."""


def compare(title: str, rivals: dict[str, Rival]) -> None:
    rounds: dict[str, list[list[float]]] = {name: [] for name in rivals}
    for _ in range(1 + ROUNDS):
        for name, rival in rivals.items():
            servers_before = rival.store.cpu_secs()
            caller_before = time.process_time()
            began = time.monotonic()
            count = rival.run()

            rate = count / (time.monotonic() - began)
            caller = (time.process_time() - caller_before) / count * 1e6
            servers = (rival.store.cpu_secs() - servers_before) / count * 1e6
            rounds[name].append([caller, servers, rate])

    # The first round has opened the connections.
    print(f"\n| {title} | caller's CPU, µs | servers' CPU, µs | per second |\n|---|---|---|---|")
    for name, results in rounds.items():
        print(f"| {name} | {' | '.join(map(spread, zip(*results[1:], strict=True)))} |", flush=True)


def spread(figures: tuple[float, ...]) -> str:
    return f"{statistics.median(figures):,.0f} ({min(figures):,.0f} to {max(figures):,.0f})"


def one_by_one(call: Callable[[str], object], count: int) -> int:
    for number in range(count):
        call(KEYS[number % len(KEYS)])
    return count


def side_by_side(loop: asyncio.Runner, call: Callable[[str], Awaitable[object]], count: int) -> int:
    async def caller(first: int) -> None:
        for number in range(first, count, CALLERS):
            await call(KEYS[number % len(KEYS)])

    async def all_callers() -> None:
        await asyncio.gather(*map(caller, range(CALLERS)))

    loop.run(all_callers())
    return count


def gets(cluster: Cluster, kv: Store, valkey: Store) -> None:
    blocking = kv_client.Client(kv.url)
    blocking.put_many(dict.fromkeys(KEYS, VALUE))
    blocking_valkey = redis.Redis.from_url(valkey.url)
    blocking_valkey.mset(dict.fromkeys(KEYS, VALUE))

    messages, services = runpy.run_path(str(ROOT / "tests/python/kv_put_get.py"))["stubs"]()

    def by_grpc(channel: Any) -> Callable[[str], Any]:
        stub = services.KvStub(channel)
        return lambda key: stub.Get(messages.GetRequest(key=key.encode()), timeout=5)

    grpc_get = by_grpc(grpc.insecure_channel(cluster.node(1).client))
    rivals = {
        "kv-client": Rival(kv, lambda: one_by_one(blocking.get, 5_000)),
        "grpcio": Rival(kv, lambda: one_by_one(grpc_get, 5_000)),
        "redis-py": Rival(valkey, lambda: one_by_one(blocking_valkey.get, 5_000)),
    }
    compare("one get at a time", rivals)

    async def open_channel() -> Any:
        return grpc.aio.insecure_channel(cluster.node(1).client)

    with asyncio.Runner() as loop:
        for_asyncio = kv_client.aio.Client(kv.url)
        async_grpc_get = by_grpc(loop.run(open_channel()))
        async_valkey = redis.asyncio.Redis.from_url(valkey.url)
        rivals = {
            "kv-client": Rival(kv, lambda: side_by_side(loop, for_asyncio.get, 20_000)),
            "grpc.aio": Rival(kv, lambda: side_by_side(loop, async_grpc_get, 20_000)),
            "redis.asyncio": Rival(valkey, lambda: side_by_side(loop, async_valkey.get, 20_000)),
        }
        compare(f"gets of {CALLERS} tasks", rivals)


def hot_limit(kv: Store, valkey: Store) -> None:
    limit = limits.parse("1000000000/hour")

    def rival(loop: asyncio.Runner, store: Store, **options: str) -> Rival:
        storage = limits.storage.storage_from_string(f"async+{store.url}", **options)
        limiter = limits.aio.strategies.FixedWindowRateLimiter(storage)
        return Rival(store, lambda: side_by_side(loop, lambda _: limiter.hit(limit), 10_000))

    with asyncio.Runner() as loop:
        rivals = {"kv": rival(loop, kv), "Valkey": rival(loop, valkey, implementation="redispy")}
        compare(f"hits of one limit by {CALLERS} tasks", rivals)


def celery_app(url: str, notes: Path) -> Any:
    """Each of its tasks adds a byte to the notes."""

    def note() -> None:
        with notes.open("ab") as file:
            file.write(b".")

    app = Celery("bench", broker=url, set_as_current=False)
    app.conf.task_acks_late = True
    app.task(name="note", shared=False)(note)
    return app


@contextmanager
def worker(store: Store, notes: Path) -> Iterator[None]:
    command = [sys.executable, "-B", __file__, "worker", store.url, str(notes)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, env=QUIET, start_new_session=True) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def run_tasks(app: Any, notes: Path) -> int:
    notes.write_bytes(b"")
    for _ in range(TASKS):
        app.tasks["note"].delay()

    end = time.monotonic() + 120
    while notes.stat().st_size < TASKS:
        if time.monotonic() > end:
            sys.exit("the worker has not run all tasks")
        time.sleep(0.01)
    return TASKS


def celery(cluster: Cluster, kv: Store, valkey: Store) -> None:
    notes = cluster.directory / "notes"
    on_kv = celery_app(kv.url, notes)
    on_valkey = celery_app(valkey.url, notes)
    with worker(kv, notes), worker(valkey, notes):
        rivals = {
            "kv": Rival(kv, lambda: run_tasks(on_kv, notes)),
            "Valkey": Rival(valkey, lambda: run_tasks(on_valkey, notes)),
        }
        compare("tasks of Celery, one producer", rivals)

        before = cluster.counts()
        run_tasks(on_kv, notes)
        print(f"\ncalls of kv for a task: {(cluster.counts() - before)['kv_requests_total'] / TASKS:.1f}")

        before = cluster.counts()
        time.sleep(20)
        print(f"calls of an idle worker in a second: {(cluster.counts() - before)['kv_requests_total'] / 20:.1f}")


def footprint(kv: Store) -> None:
    print()
    for module in ("kv_client", "grpc", "redis"):
        script = f"import time; began = time.perf_counter(); import {module}; print(time.perf_counter() - began)"
        secs = [float(subprocess.check_output([sys.executable, "-c", script])) for _ in range(1 + ROUNDS)]
        print(f"import {module}, ms: {spread(tuple(1e3 * one for one in secs[1:]))}")

    client = kv_client.aio.Client(kv.url)
    with asyncio.Runner() as loop:
        for calls in (100_000, 1_000_000):
            side_by_side(loop, client.get, calls)
            resident_mib = int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE") / 2**20
            print(f"after {calls:,} more calls: {resident_mib:.1f} MiB, {len(os.listdir('/proc/self/fd'))} open files")


def start_valkey(cluster: Cluster) -> Store:
    ports = [free_address().rpartition(":")[2] for _ in range(3)]
    servers = []
    for port in ports:
        directory = cluster.directory / f"valkey-{port}"
        directory.mkdir()
        flags = f"--bind 127.0.0.1 --port {port} --appendonly yes --appendfsync always --repl-diskless-sync-delay 0"
        if port != ports[0]:
            flags += f" --replicaof 127.0.0.1 {ports[0]}"
        command = ["valkey-server", "--dir", str(directory), "--save", "", *flags.split()]
        servers.append(cluster.spawn(directory.name, command))

    store = Store(f"redis://127.0.0.1:{ports[0]}", servers)
    primary = redis.Redis.from_url(store.url)
    time.sleep(1)
    primary.set("ready", "")
    if primary.wait(2, 4_000) != 2:
        sys.exit("the replicas of Valkey do not follow")
    return store


def main() -> None:
    with measured(3, "--log-level error") as cluster:
        kv = Store(cluster.endpoints(), cluster.nodes)
        valkey = start_valkey(cluster)
        parts: dict[str, Callable[[], None]] = {
            "gets": lambda: gets(cluster, kv, valkey),
            "limits": lambda: hot_limit(kv, valkey),
            "celery": lambda: celery(cluster, kv, valkey),
            "footprint": lambda: footprint(kv),
        }
        for part in sys.argv[1:] or parts:
            parts[part]()


if __name__ == "__main__":
    if sys.argv[1:2] == ["worker"]:
        app = celery_app(sys.argv[2], Path(sys.argv[3]))
        app.worker_main(["--quiet", "worker", "--concurrency=2", "--loglevel=ERROR"])
    else:
        main()
