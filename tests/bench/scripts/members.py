"""Measures changes of members and shards, and their cost to clients. `large` has joins and splits of data.

    just members [PARTS...]      by default: remove idle

  remove   One of four nodes is killed and removed at once: the time until all shards have three replicas again.
  repair   The same without the removal. It waits ten minutes and makes no load, so it can run beside other work.
  idle     12 empty shards are split until there are SHARDS (1000): CPU and memory of each node while nobody asks.

Variables set the sizes. The data are MIB (1024) MiB of values of VALUE_BYTES (1024). The load is half puts and half
gets, at RATE operations a second: by default half of what the cluster bears with 64 outstanding. Latency counts from
when an operation was due. Measurements without a change take SECS (10) seconds.
"""

import os
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from idle import print_usage
from launcher import MIB, Cluster, measured, ms

DATA_MIB = int(os.environ.get("MIB", 1024))
VALUE_BYTES = int(os.environ.get("VALUE_BYTES", 1024))
SHARDS = int(os.environ.get("SHARDS", 1000))
SECS = int(os.environ.get("SECS", 10))
# The longest wait for a change.
WAIT_SECS = int(os.environ.get("WAIT_SECS", 900))
# Each shard makes a checkpoint a minute after its split, and is idle only then.
SETTLE_SECS = int(os.environ.get("SETTLE_SECS", 75))

SPLITS_AT_ONCE = 4
LOST_NODE = 2
POLL_SECS = 0.5


@contextmanager
def filled() -> Iterator[Cluster]:
    with measured(4, "--shards 12") as cluster:
        cluster.wait_secs = WAIT_SECS
        cluster.keys = DATA_MIB * MIB // VALUE_BYTES
        cluster.value_bytes = VALUE_BYTES
        cluster.bench("--timeout 60s --fill --out 256 --mix get --count 1")
        cluster.kv("status --wait 120s")
        yield cluster


@contextmanager
def under_load(cluster: Cluster, rate: int, name: str) -> Iterator[None]:
    """Runs the load during the block, and prints its figures under a name."""
    with cluster.load(f"--rate {rate} --out 4096 --warm-up 1s --duration 1h"):
        time.sleep(1.5)
        yield
        # Calls that the last step has delayed count too.
        time.sleep(1)

    report = cluster.reports[-1]
    print(
        f"  {name}: {report['operations_per_second']:.0f} a second for {report['elapsed_seconds']:.0f} s,",
        f"p99 of puts {ms(report, 'put', 'p99'):.1f} ms, of gets {ms(report, 'get', 'p99'):.1f} ms,",
        f"longest call {max(ms(report, 'put', 'max'), ms(report, 'get', 'max')):.1f} ms,",
        f"errors: {report['errors'] or 0}",
    )


def is_healed(cluster: Cluster) -> bool:
    return all(len(set(shard["nodes"]) - {LOST_NODE}) >= 3 for shard in cluster.kv("shard list")["shards"])


def print_healing(lost_mib: float, secs: float, moving_secs: float) -> None:
    moved = f"{lost_mib:.0f} MiB of values, {lost_mib / moving_secs:.1f} MiB a second"
    print(f"  three replicas again {secs:.1f} s after the kill: {moved}")


def remove() -> None:
    print(f"remove: one of four nodes is killed and removed, {DATA_MIB} MiB")
    with filled() as cluster:
        rate = int(os.environ.get("RATE") or cluster.bench(f"--duration {SECS}s")["operations_per_second"] / 2)
        print(f"  load: {rate} operations a second")
        with under_load(cluster, rate, "without a change"):
            time.sleep(SECS)

        lost_mib = cluster.share_of(LOST_NODE) * DATA_MIB
        with under_load(cluster, rate, "meanwhile, with the kill"):
            killed = time.monotonic()
            cluster.kill(LOST_NODE)
            cluster.kv(f"node remove {LOST_NODE}")
            cluster.until(lambda: is_healed(cluster), POLL_SECS)
            secs = time.monotonic() - killed
        print_healing(lost_mib, secs, secs)


def repair() -> None:
    print(f"repair: one of four nodes is killed, and nobody removes it, {DATA_MIB} MiB")
    with filled() as cluster:
        lost_mib = cluster.share_of(LOST_NODE) * DATA_MIB
        killed = time.monotonic()
        cluster.kill(LOST_NODE)

        cluster.until(lambda: any(node["standing"] == "dead" for node in cluster.kv("node list")["nodes"]), POLL_SECS)
        dead_secs = time.monotonic() - killed
        print(f"  declared dead {dead_secs:.1f} s after the kill")

        cluster.until(lambda: is_healed(cluster), POLL_SECS)
        secs = time.monotonic() - killed
        print_healing(lost_mib, secs, secs - dead_secs)


def split_into(cluster: Cluster, count: int) -> None:
    """Splits each shard at most once."""

    def is_split() -> bool:
        shards = cluster.shards()
        return len(shards) >= count and all(shard["leader"] and not shard["splits_into"] for shard in shards)

    before = cluster.shards()
    splits = [f"--timeout 60s shard split {shard['shard']}" for shard in before[: count - len(before)]]
    with ThreadPoolExecutor(SPLITS_AT_ONCE) as callers:
        list(callers.map(cluster.kv, splits))
    cluster.until(is_split, POLL_SECS)


def idle() -> None:
    print(f"idle: 12 empty shards on three nodes are split into {SHARDS}")
    with measured(3, "--shards 12") as cluster:
        cluster.wait_secs = WAIT_SECS
        began = time.monotonic()
        while (count := len(cluster.shards())) < SHARDS:
            split_into(cluster, min(2 * count, SHARDS))
        print(f"  {count} shards after {time.monotonic() - began:.1f} s")

        time.sleep(SETTLE_SECS)
        print_usage(cluster, SECS)


def main() -> None:
    parts = {"remove": remove, "repair": repair, "idle": idle}
    names = sys.argv[1:] or ["remove", "idle"]
    if not set(names) <= set(parts):
        sys.exit(__doc__)

    for name in names:
        parts[name]()


if __name__ == "__main__":
    main()
