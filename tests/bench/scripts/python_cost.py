"""The measurements of the script `python` beside this file, which starts the servers and names them in variables.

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
import urllib.request
from collections.abc import Awaitable, Callable, Iterator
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

ROUNDS = 5
CALLERS = 64
KEYS = [f"key/{number}" for number in range(1_000)]
VALUE = bytes(128)
TASKS = 2_000

KV_ADDRESSES = os.environ["KV_ENDPOINTS"].split(",")
VALKEY_PORT = int(os.environ["VALKEY_PORT"])
URLS = {"kv": f"kv://{','.join(KV_ADDRESSES)}", "Valkey": f"redis://127.0.0.1:{VALKEY_PORT}"}
PROCESSES = {"kv": os.environ["KV_PROCESSES"].split(), "Valkey": os.environ["VALKEY_PROCESSES"].split()}
# Celery warns of a worker that runs as root.
QUIET = os.environ | {"PYTHONWARNINGS": "ignore"}
# Each task of Celery adds a byte to this file.
NOTES = Path(os.environ["NOTES"])


@dataclass
class Rival:
    store: str
    run: Callable[[], int]
    """Runs one round, and returns the number of its operations."""


def server_secs(store: str) -> float:
    threads = (thread for process in PROCESSES[store] for thread in Path(f"/proc/{process}/task").iterdir())
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


def compare(title: str, rivals: dict[str, Rival]) -> None:
    rounds: dict[str, list[list[float]]] = {name: [] for name in rivals}
    for _ in range(1 + ROUNDS):
        for name, rival in rivals.items():
            servers_before = server_secs(rival.store)
            caller_before = time.process_time()
            began = time.monotonic()
            count = rival.run()

            rate = count / (time.monotonic() - began)
            caller = (time.process_time() - caller_before) / count * 1e6
            servers = (server_secs(rival.store) - servers_before) / count * 1e6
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


def gets() -> None:
    blocking = kv_client.Client()
    blocking.put_many(dict.fromkeys(KEYS, VALUE))
    valkey = redis.Redis(port=VALKEY_PORT, host="127.0.0.1")
    valkey.mset(dict.fromkeys(KEYS, VALUE))

    messages, services = runpy.run_path(str(Path(__file__).parents[2] / "python/kv_put_get.py"))["stubs"]()

    def by_grpc(channel: Any) -> Callable[[str], Any]:
        stub = services.KvStub(channel)
        return lambda key: stub.Get(messages.GetRequest(key=key.encode()), timeout=5)

    grpc_get = by_grpc(grpc.insecure_channel(KV_ADDRESSES[0]))
    rivals = {
        "kv-client": Rival("kv", lambda: one_by_one(blocking.get, 5_000)),
        "grpcio": Rival("kv", lambda: one_by_one(grpc_get, 5_000)),
        "redis-py": Rival("Valkey", lambda: one_by_one(valkey.get, 5_000)),
    }
    compare("one get at a time", rivals)

    async def open_channel() -> Any:
        return grpc.aio.insecure_channel(KV_ADDRESSES[0])

    with asyncio.Runner() as loop:
        for_asyncio = kv_client.aio.Client()
        async_grpc_get = by_grpc(loop.run(open_channel()))
        async_valkey = redis.asyncio.Redis(port=VALKEY_PORT, host="127.0.0.1")
        rivals = {
            "kv-client": Rival("kv", lambda: side_by_side(loop, for_asyncio.get, 20_000)),
            "grpc.aio": Rival("kv", lambda: side_by_side(loop, async_grpc_get, 20_000)),
            "redis.asyncio": Rival("Valkey", lambda: side_by_side(loop, async_valkey.get, 20_000)),
        }
        compare(f"gets of {CALLERS} tasks", rivals)


def hot_limit() -> None:
    limit = limits.parse("1000000000/hour")

    def rival(loop: asyncio.Runner, store: str, **options: str) -> Rival:
        storage = limits.storage.storage_from_string(f"async+{URLS[store]}", **options)
        limiter = limits.aio.strategies.FixedWindowRateLimiter(storage)
        return Rival(store, lambda: side_by_side(loop, lambda _: limiter.hit(limit), 10_000))

    with asyncio.Runner() as loop:
        rivals = {"kv": rival(loop, "kv"), "Valkey": rival(loop, "Valkey", implementation="redispy")}
        compare(f"hits of one limit by {CALLERS} tasks", rivals)


def note_task() -> None:
    with NOTES.open("ab") as notes:
        notes.write(b".")


def celery_app(store: str) -> Any:
    app = Celery("bench", broker=URLS[store], set_as_current=False)
    app.conf.task_acks_late = True
    app.task(name="note", shared=False)(note_task)
    return app


@contextmanager
def worker(store: str) -> Iterator[None]:
    command = [sys.executable, "-B", __file__, "worker", store]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, env=QUIET, start_new_session=True) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def run_tasks(app: Any) -> int:
    NOTES.write_bytes(b"")
    for _ in range(TASKS):
        app.tasks["note"].delay()

    end = time.monotonic() + 120
    while NOTES.stat().st_size < TASKS:
        if time.monotonic() > end:
            sys.exit("the worker has not run all tasks")
        time.sleep(0.01)
    return TASKS


def kv_requests() -> float:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    total = 0.0
    for port in os.environ["KV_HTTP_PORTS"].split():
        with direct.open(f"http://127.0.0.1:{port}/metrics") as page:
            total += sum(float(line.split()[-1]) for line in page if line.startswith(b"kv_requests_total"))
    return total


def celery() -> None:
    on_kv = celery_app("kv")
    on_valkey = celery_app("Valkey")
    with worker("kv"), worker("Valkey"):
        rivals = {"kv": Rival("kv", lambda: run_tasks(on_kv)), "Valkey": Rival("Valkey", lambda: run_tasks(on_valkey))}
        compare("tasks of Celery, one producer", rivals)

        before = kv_requests()
        run_tasks(on_kv)
        print(f"\ncalls of kv for a task: {(kv_requests() - before) / TASKS:.1f}")

        before = kv_requests()
        time.sleep(20)
        print(f"calls of an idle worker in a second: {(kv_requests() - before) / 20:.1f}")


def footprint() -> None:
    print()
    for module in ("kv_client", "grpc", "redis"):
        script = f"import time; began = time.perf_counter(); import {module}; print(time.perf_counter() - began)"
        secs = [float(subprocess.check_output([sys.executable, "-c", script])) for _ in range(1 + ROUNDS)]
        print(f"import {module}, ms: {spread(tuple(1e3 * one for one in secs[1:]))}")

    client = kv_client.aio.Client()
    with asyncio.Runner() as loop:
        for calls in (100_000, 1_000_000):
            side_by_side(loop, client.get, calls)
            resident_mib = int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE") / 2**20
            print(f"after {calls:,} more calls: {resident_mib:.1f} MiB, {len(os.listdir('/proc/self/fd'))} open files")


def wait_for_replicas() -> None:
    valkey = redis.Redis(port=VALKEY_PORT, host="127.0.0.1")
    time.sleep(1)
    valkey.set("ready", "")
    if valkey.wait(2, 4_000) != 2:
        sys.exit("the replicas of Valkey do not follow")


if __name__ == "__main__":
    if sys.argv[1:2] == ["worker"]:
        celery_app(sys.argv[2]).worker_main(["--quiet", "worker", "--concurrency=2", "--loglevel=ERROR"])
    else:
        wait_for_replicas()
        parts = {"gets": gets, "limits": hot_limit, "celery": celery, "footprint": footprint}
        for part in sys.argv[1:] or parts:
            parts[part]()
