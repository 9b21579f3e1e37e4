"""The parts on writes, starts and reads. tests/bench/storage.md has their method."""

import os
import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from data_set import DataSet
from host import cache, disk_bytes, every, evict
from launcher import KEY_BYTES, MIB, WRITTEN, Counts, fetch, ms
from results import Figures

# Gets find in the page cache what was read within this time.
EVICT_SECS = 0.05
# Checkpoints read ahead, which more frequent evictions would undo.
EVICT_BESIDE_WRITES_SECS = 1


def put_figures(report: Any, used: Mapping[str, float], cluster: DataSet) -> Figures:
    put_bytes = report["operations"] * (KEY_BYTES + cluster.value_bytes)
    yield "puts per second", report["operations_per_second"]
    yield "p99, ms", ms(report, "put", "p99")
    yield "CPU per put, µs", used["cpu"] * 1e6 / report["operations"]
    yield "bytes to checkpoint files per byte put", used[WRITTEN] / put_bytes


def fill(cluster: DataSet) -> Figures:
    report = cluster.fill()
    yield from put_figures(report, cluster.counts(), cluster)


def overwrite(cluster: DataSet) -> Figures:
    node, options = cluster.nodes[0], cluster.options
    sizes: list[float] = []
    bases = set(node.bases())
    bases_before = len(bases)

    def look() -> None:
        beside_log = (path for path in node.directory.iterdir() if path.name != "log")
        sizes.append(disk_bytes(*beside_log) / cluster.data_bytes)
        bases.update(node.bases())

    cluster.cache()
    before = cluster.counts()
    with every(0.2, look):
        count = round(cluster.keys * options.overwrite_share)
        report = cluster.bench(f"--mix put --out 512 --count {count}", options.overwrite_secs)
        # Merges that are due belong to the cost of these puts.
        cluster.settle()
    yield "puts per key", report["operations"] / cluster.keys
    yield "base merges", len(bases) - bases_before
    yield from put_figures(report, cluster.counts() - before, cluster)
    yield "disk without the log per byte of data, median", statistics.median(sizes)
    yield "the same at the peak", max(sizes)
    yield "the same afterwards", sizes[-1]


def cold_puts(cluster: DataSet) -> Figures:
    before = cluster.counts()
    with every(EVICT_BESIDE_WRITES_SECS, cluster.evict):
        began = cluster.nodes[0].age()
        report = cluster.bench(f"--mix put --out 512 --warm-up 0s --duration {cluster.options.secs}s")
        cluster.settle()
        took = cluster.nodes[0].age() - began - 1
    used = cluster.counts() - before
    puts = used.served("put")
    yield "puts per second", report["operations_per_second"]
    yield "the same until checkpoints have caught up", puts / took
    yield "CPU per put, µs", used["cpu"] * 1e6 / puts
    yield "KB from the device per put", used["read_bytes"] / 1000 / puts


def trickle(cluster: DataSet) -> Figures:
    cluster.restart("--checkpoint-ticks 2")
    node = cluster.nodes[0]

    def checkpoint(puts: int) -> None:
        cluster.bench(f"--mix put --out {puts} --count {puts}", value_bytes=128)
        node.until(lambda: node.counts()["kv_shard_table_bytes"] == 0, 0.05)

    checkpoint(1)
    cluster.settle()
    before = cluster.counts()
    for puts in [8] + [4] * 48:
        checkpoint(puts)
    cluster.settle()
    used = cluster.counts() - before
    yield "MiB to checkpoint files", used[WRITTEN] / MIB


def start(cluster: DataSet) -> Figures:
    node = cluster.nodes[0]

    def restart(*cached: Path) -> dict[str, float]:
        node.kill()
        os.sync()
        evict(node.directory)
        for directory in cached:
            cache(directory)
        node.start()
        node.until(lambda: fetch(node.http, "/ready"), 0.02)
        return node.usage()

    beside_log = restart(node.directory / "log")["read_bytes"]
    used = restart()
    ready = node.age()
    yield from start_figures(ready, used)
    yield "read beside the log, % of the data", 100 * beside_log / cluster.data_bytes
    node.until(node.is_proven)
    if "kv_replicas_unproven" in node.counts():
        yield "proof afterwards, s", node.age() - ready
        yield "CPU of the proof, s", node.usage()["cpu"] - used["cpu"]


def start_figures(secs: float, used: Mapping[str, float]) -> Figures:
    yield "until it serves, s", secs
    yield "CPU, s", used["cpu"]
    yield "MiB from the device", used["read_bytes"] / MIB


def cold_gets(cluster: DataSet, out: int, secs: float) -> tuple[Any, Counts]:
    before = cluster.counts()
    with every(EVICT_SECS, cluster.evict):
        # A stream takes 1,024 operations.
        callers = f"--out {out} --connections {out // 1024 + 1}"
        report = cluster.bench(f"--mix get {callers} --warm-up 0s --duration {secs * 1000:.0f}ms")
    return report, cluster.counts() - before


def get_figures(report: Any, count: float, used: Mapping[str, float]) -> Figures:
    yield "gets per second", report["operations_per_second"]
    yield "p99, ms", ms(report, "get", "p99")
    yield "CPU per get, µs", used["cpu"] * 1e6 / count
    yield "KB from the device per get", used["read_bytes"] / 1000 / count


def gets(cluster: DataSet) -> Figures:
    cluster.settle()
    report, used = cold_gets(cluster, 256, cluster.options.secs / 2)
    count = used.served("get")
    yield from get_figures(report, count, used)
    yield "sections read per get", used["kv_index_reads_total"] / count
    yield "KB of sections per get", used["kv_index_read_bytes_total"] / 1000 / count
    yield from slow_gets(cluster, 1, 256, cluster.options.secs / 2)


def slow_gets(cluster: DataSet, delay_ms: int, out: int, secs: float) -> Figures:
    shared, name = cluster.slow_reads, f"reads of {delay_ms} ms"
    shared[0], shared[1], shared[2] = delay_ms * 1000, 0, 0
    try:
        report, used = cold_gets(cluster, out, secs)
    finally:
        shared[0] = 0
    count = used.served("get")
    yield f"{name}: gets per second", report["operations_per_second"]
    yield f"{name}: delayed reads per 100 gets", 100 * (shared[1] + shared[2]) / count
    yield f"{name}: of these on the event loop", 100 * shared[1] / count


def elections(cluster: DataSet) -> Figures:
    def terms() -> int:
        return sum(shard["term"] for shard in cluster.kv("status --wait 1h")["shards"])

    cluster.kv("status --wait 1h --settled")
    for delay_ms in (1, 8):
        before = terms()
        yield from slow_gets(cluster, delay_ms, 3072, cluster.options.secs)
        elected = terms() - before
        yield f"reads of {delay_ms} ms: elections", elected
        if elected:
            # Leaderships would return to their preferred nodes in the next measurement, up to a minute later.
            cluster.restart()
