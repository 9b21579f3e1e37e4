"""Checks `kv backup --every` beside many kept backups, and a backup beside a frozen node. Exits with 1 if one fails.

One series keeps ten backups, while its memory is sampled. Another fills a second store. Then short series take turns in
the two, so that a change in the machine's load hits both. Last, it prints what backups add to a store under load.
"""

import json
import signal
import subprocess
import sys
import time
from argparse import ArgumentParser
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from statistics import median

from launcher import ENVIRONMENT, Cluster, Failure, files

FEW = 10
TURNS = 5
COST_RUNS = 12
MEMORY_GROWTH_MAX = 1.25
# A round of the cut waits so long for a node that does not answer.
STRAGGLER_SECS = 0.5
FROZEN_EXTRA_SECS_MAX = 4


def series(cluster: Cluster, store: Path, keep: int, runs: int) -> Iterator[int]:
    """Takes backups without a pause. After each it yields the resident KiB of `kv`."""
    command = cluster.command(f"backup {store} --every 1ms --keep {keep}")
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=ENVIRONMENT) as process:
        assert process.stdout
        try:
            for _ in range(runs):
                if not process.stdout.readline():
                    raise Failure("the series has ended")
                yield int(Path(f"/proc/{process.pid}/status").read_text().split("VmRSS:")[1].split()[0])
        finally:
            process.terminate()


def keeps_its_memory(cluster: Cluster, runs: int) -> bool:
    """The store does not grow here, and with it the list of backups that each run reads."""
    memory = list(series(cluster, cluster.directory / f"keep-{FEW}", FEW, runs))
    early = memory[runs // 10]
    print(f"memory: {early} KiB after {runs // 10} runs, {memory[runs // 2]} halfway, {memory[-1]} after {runs}")
    return memory[-1] <= MEMORY_GROWTH_MAX * early


def scales(cluster: Cluster, many: int) -> bool:
    stores = {keep: cluster.directory / f"keep-{keep}" for keep in (FEW, many)}
    *_, memory = series(cluster, stores[many], many, many)
    print(f"memory: {memory} KiB beside {many} backups")
    sizes = [stat.st_size for stat in files(stores[many]).values()]
    print(f"each run has added {len(sizes) / many:.1f} objects and {sum(sizes) / many:.0f} bytes")

    pruning: dict[int, list[float]] = {keep: [] for keep in stores}
    others: dict[int, list[float]] = {keep: [] for keep in stores}
    for _ in range(TURNS):
        for keep, store in stores.items():
            began = time.monotonic()
            ends = [time.monotonic() for _ in series(cluster, store, keep, FEW)]
            pruning[keep].append(ends[0] - began)
            others[keep] += [later - earlier for earlier, later in pairwise(ends)]

    for keep in stores:
        print(f"beside {keep}: a run takes {median(others[keep]):.3f} s, with a prune {median(pruning[keep]):.3f} s")
    return median(others[many]) <= 2 * median(others[FEW])


def timed_backup(cluster: Cluster) -> tuple[float, float]:
    """The seconds from the start of `kv backup` to the backup's date, and to its end."""
    store = cluster.directory / "store"
    began = time.time()
    taken = cluster.kv(f"backup {store}")
    manifest = json.loads(next(store.glob(f"backups/*{taken['id']}.json")).read_text())
    return manifest["millis"] / 1000 - began, time.time() - began


def passes_a_frozen_node(cluster: Cluster) -> bool:
    _, healthy = timed_backup(cluster)
    # The first node is the first endpoint, and the one that `kv` would ask first to note the backup.
    cluster.node(1).process.send_signal(signal.SIGSTOP)
    _, electing = timed_backup(cluster)
    dated, frozen = timed_backup(cluster)

    print(f"a backup takes {healthy:.1f} s, {electing:.1f} s as a node freezes, and {frozen:.1f} s from then on")
    print(f"the last one is dated {dated:.1f} s after its start, which must include the wait for that node")
    return frozen <= healthy + FROZEN_EXTRA_SECS_MAX and dated >= STRAGGLER_SECS


def print_cost(cluster: Cluster) -> None:
    """Backups every 10 s of 100 MB, of which 1,000 values of 1 KB are overwritten each second."""
    cluster.keys = 100_000
    cluster.value_bytes = 1_000
    cluster.bench("--fill --count 1")
    store = cluster.directory / "store"

    command = cluster.command(f"backup {store} --every 10s")
    load = cluster.load("--mix put --rate 1000 --duration 1h")
    with load, subprocess.Popen(command, stdout=subprocess.PIPE, env=ENVIRONMENT) as process:
        assert process.stdout
        process.stdout.readline()
        first = files(store)
        taken = [json.loads(process.stdout.readline()) for _ in range(COST_RUNS)]
        process.terminate()

    added = [stat.st_size for path, stat in files(store).items() if path not in first]
    pause_ms = max(one["pause_ms"] for one in taken)
    megabytes = sum(added) / COST_RUNS / 1e6
    print(f"under load each run has added {len(added) / COST_RUNS:.0f} objects and {megabytes:.0f} MB")
    print(f"writes have paused for at most {pause_ms} ms")


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of kv and kv-server")
    parser.add_argument("--backups", type=int, default=1000, help="the number that the larger store keeps")
    options = parser.parse_args()

    with Cluster(3, "--shards 3", programs=options.programs.resolve()) as cluster:
        cluster.keep_busy(20, "load/")
        results = [
            keeps_its_memory(cluster, options.backups),
            scales(cluster, options.backups),
            passes_a_frozen_node(cluster),
        ]
    with Cluster(3, "--memory-bytes 2GiB", programs=options.programs.resolve()) as cluster:
        print_cost(cluster)
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
