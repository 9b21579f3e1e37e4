"""The parts on moves and splits. tests/bench/storage.md has their method."""

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from data_set import DataSet
from host import busy_percent, cpu_ticks, every
from launcher import KEY_BYTES, MIB, Failure, Node, ms
from results import Figures

JOIN_SHARDS = 8
# The share of the keys that is overwritten before latencies are measured. It leaves a major compaction nearly due.
AGED_SHARE = 0.2


@contextmanager
def postponed(failures: list[Failure]) -> Iterator[None]:
    """Keeps a failure for later, so that a change that does not end still has its figures."""
    try:
        yield
    except Failure as failure:
        failures.append(failure)


def member_figures(data_bytes: float, secs: float, used: Mapping[str, float]) -> Figures:
    yield "MiB of data moved", data_bytes / MIB
    yield "time, s", secs
    yield "MiB per second", data_bytes / MIB / secs
    yield "MiB per CPU-second of the receiver", data_bytes / MIB / used["cpu"]
    yield "peak memory of the receiver, MiB", used["VmHWM"]


def member(cluster: DataSet) -> Figures:
    with cluster.undone():
        cluster.evict()
        node = cluster.join()
        moved = cluster.until_joined()
        node.until(node.is_proven)
        yield from member_figures(moved, node.age(), node.usage())


def repeated_bases(lines: list[tuple[int, str]]) -> Iterator[str]:
    """Explains each base that a node was sent again, from the lines that the nodes with these numbers have logged."""
    sent = [(json.loads(line), node) for node, line in lines if "Raft snapshot of a whole shard" in line]
    senders: dict[tuple[str, str], int] = {}
    for event, node in sorted(sent, key=lambda each: each[0]["timestamp"]):
        if before := senders.get((event["shard"], event["to"])):
            why = f"node {node} sent both" if before == node else f"the leader changed from node {before} to {node}"
            yield f"{event['timestamp']} node {event['to']} got another base of shard {event['shard']}: {why}"
        senders[event["shard"], event["to"]] = node


def join(cluster: DataSet) -> Figures:
    rate = JOIN_SHARDS * cluster.options.move_mib * MIB / 4 / (KEY_BYTES + cluster.value_bytes)
    received: set[tuple[Path, str, int]] = set()
    failures: list[Failure] = []

    def look() -> None:
        # A base that a further round keeps is a hard link. That of the meta shard is tiny.
        for path, stat in node.bases().items():
            if path.parent.name.startswith("staging-") and stat.st_size > MIB / 8:
                received.add((path.parents[1], path.name, stat.st_ino))

    with cluster.undone():
        logged = {node: len(node.log()) for node in cluster.nodes}
        yield "move rate, MiB per second", cluster.options.move_mib
        yield "puts per second, offered", rate
        with cluster.load(f"--mix put --rate {rate} --out 1024 --warm-up 0s --duration 1h"), postponed(failures):
            node = cluster.join()
            with every(0.1, look):
                cluster.until_joined()
            yield "time, s", node.age()
        yield "puts per second, done", cluster.reports[-1]["operations_per_second"]
        yield "replicas moved", sum(len(cluster.nodes) in shard["nodes"] for shard in cluster.shards())
        yield "bases received", len(received)
        lines = [(int(each.directory.name), line) for each, old in logged.items() for line in each.log()[old:]]
        for sentence in repeated_bases(lines):
            print(f"  {sentence}")
        yield "peak memory of the receiver, MiB", node.usage()["VmHWM"]
    if failures:
        raise failures[0]


def large_bases(node: Node) -> set[Path]:
    """The base files of a node, except the tiny one of the meta shard. A major compaction adds a new name."""
    return {path for path, stat in node.bases().items() if stat.st_size > MIB / 8}


def under_load(cluster: DataSet, change: Figures) -> Figures:
    """Clients' latency before a change and during it. The change happens when its figures are taken."""
    cluster.cache()
    cluster.bench(f"--mix put --out 256 --count {max(1, round(cluster.keys * AGED_SHARE))}")
    cluster.settle()
    yield "load, operations per second", cluster.options.rate

    # The limit on calls in flight is high, so that waiting puts don't hold back gets.
    load = f"--rate {cluster.options.rate} --out 16384 --connections 2 --warm-up 1s --duration 1h"
    node = cluster.nodes[0]
    with cluster.load(load):
        bases, began, ticks = large_bases(node), time.monotonic(), cpu_ticks()
        time.sleep(cluster.options.quiet_secs)
        node.until(lambda: large_bases(node) - bases, 0.5)
        yield "window before, s", time.monotonic() - began
        yield "CPU use before, %", busy_percent(ticks)
    before = cluster.reports[-1]

    failures: list[Failure] = []
    with cluster.load(load), postponed(failures):
        time.sleep(1.2)
        ticks = cpu_ticks()
        yield from change
        # Calls that the last step has delayed count too.
        time.sleep(1)
        yield "CPU use meanwhile, %", busy_percent(ticks)
    during = cluster.reports[-1]
    for operation in ("put", "get"):
        yield f"p99 of {operation}s before, ms", ms(before, operation, "p99")
        yield f"p99 of {operation}s meanwhile, ms", ms(during, operation, "p99")
    yield "longest call meanwhile, ms", max(ms(during, operation, "max") for operation in ("put", "get"))
    if failures:
        raise failures[0]


def move(cluster: DataSet) -> Figures:
    def change() -> Figures:
        node = cluster.join()
        yield "MiB of data moved", cluster.until_joined() / MIB
        yield "time, s", node.age()

    with cluster.undone():
        yield from under_load(cluster, change())


def split_shard(cluster: DataSet) -> Figures:
    whole = [max(node.bases().items(), key=lambda base: base[1].st_size)[0] for node in cluster.nodes]

    def both_serve() -> bool:
        shards = cluster.shards()
        return len(shards) == 2 and all(shard["leader"] and not shard["splits_into"] for shard in shards)

    def is_halved(old: Path) -> bool:
        bases = [base for node in cluster.nodes for base in node.bases().items() if old.parents[1] in base[0].parents]
        return not old.exists() and 0 < sum(stat.st_size for _, stat in bases) < 0.6 * cluster.data_bytes

    began = time.monotonic()
    cluster.kv("shard split 1")
    cluster.nodes[0].until(both_serve, 0.25)
    yield "until both shards serve, s", time.monotonic() - began
    cluster.nodes[0].until(lambda: all(map(is_halved, whole)), 0.25)
    yield "until the old half has left all disks, s", time.monotonic() - began


def split(cluster: DataSet) -> Figures:
    with cluster.undone():
        cluster.cache()
        before = cluster.counts()
        yield from split_shard(cluster)
        used = cluster.counts() - before
        yield "log of a node, MiB", used["kv_log_written_bytes_total"] / MIB / len(cluster.nodes)
        yield "CPU of a node, s", used["cpu"] / len(cluster.nodes)


def busy_split(cluster: DataSet) -> Figures:
    with cluster.undone():
        yield from under_load(cluster, split_shard(cluster))
