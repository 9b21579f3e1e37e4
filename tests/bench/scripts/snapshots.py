"""Measures what snapshots cost their readers and the writers. tests/bench/operations.md describes the rows."""

import random
import re
import signal
import subprocess
import time
from argparse import ArgumentDefaultsHelpFormatter, ArgumentParser, Namespace
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from statistics import median
from threading import Event
from typing import Any

import grpc
from distance import DISTANT, DistantCluster
from launcher import ENVIRONMENT, MIB, SCRAPE_PAUSE_SECS, Cluster, Counts, Failure, Node, measured, ms

HOLDS = "kv_write_hold_seconds"
# Fields of SnapshotRequest: `open` with all keys, and `close`. The response to an opening is the field `id`.
OPEN = b"\x12\x00"
CLOSE = b"\x20\x01"
VALUE_BYTES = 128
PUTS = "--mix put --out 64"
READERS = 4
# After a hold a node rests for 19 times as long, and at most ten cuts begin in a second. Openings are timed
# without these waits.
REST_FACTOR = 20
REST_SECS_MIN = 0.15
# Shorter than an election timeout, so that the leaders stay.
FREEZE_SECS = 0.3
# No hold lapses sooner.
LAPSE_SECS = 0.02


class Reader:
    """Opens snapshots at node 1, which must be their coordinator."""

    def __init__(self, cluster: Cluster) -> None:
        cluster.until(lambda: cluster.kv("node list")["level"] >= 5)
        if cluster.kv("shard list")["shards"][0]["leader"] != 1:
            raise Failure("node 1 does not lead the meta shard")

        self.channel = grpc.insecure_channel(cluster.node(1).client, [("grpc.enable_http_proxy", 0)])
        self.call: Callable[..., bytes] = self.channel.unary_unary("/kv.v1.Kv/Snapshot")
        self.open_and_close()

    def open_and_close(self) -> float:
        """Returns the seconds of the opening."""
        began = time.monotonic()
        opened = self.call(OPEN, timeout=60)
        took = time.monotonic() - began
        self.call(opened + CLOSE, timeout=60)
        return took


@contextmanager
def repeating(call: Callable[[], float], threads: int = 1) -> Iterator[list[float]]:
    """Repeats a call until the block ends, and collects its results."""
    results: list[float] = []
    stops = Event()

    def repeat() -> None:
        while not stops.is_set():
            results.append(call())

    with ThreadPoolExecutor(threads) as pool:
        running = [pool.submit(repeat) for _ in range(threads)]
        try:
            yield results
        finally:
            stops.set()
        for thread in running:
            thread.result()


def fresh_counts(node: Node) -> Counts:
    time.sleep(SCRAPE_PAUSE_SECS)
    return node.counts()


def fill(cluster: Cluster, keys: int) -> None:
    cluster.keys = keys
    cluster.value_bytes = VALUE_BYTES
    cluster.bench("--fill --out 512 --mix get --count 1")
    cluster.settle()


def describe_holds(used: Counts) -> str:
    holds = used.get(f"{HOLDS}_count", 0)
    if not holds:
        return "no hold"

    pattern = re.compile(HOLDS + r'_bucket\{cause="snapshot",le="(.*)"\}')
    bound = min(float(found[1]) for name in used if (found := pattern.fullmatch(name)) and used[name] >= holds / 2)
    return f"{holds:.0f} holds, median at most {1000 * bound:g} ms, mean {1000 * used[f'{HOLDS}_sum'] / holds:.2f} ms"


def time_openings(cluster: Cluster, reader: Reader, name: str, options: Namespace) -> None:
    """Prints the times of openings beside a light load, and each node's holds."""
    cluster.keys = 10_000
    before = [fresh_counts(node) for node in cluster.nodes]
    held_secs = sum(counts[f"{HOLDS}_sum"] for counts in before)
    openings = []
    with cluster.load(f"{PUTS} --rate {options.light_rate} --warm-up 0s --duration 1h", VALUE_BYTES):
        time.sleep(1)
        for _ in range(options.openings):
            openings.append(reader.open_and_close())

            time.sleep(REST_SECS_MIN)
            earlier_secs = held_secs
            held_secs = cluster.counts()[f"{HOLDS}_sum"]
            time.sleep(REST_FACTOR * (held_secs - earlier_secs))

    print(f"{name}: median opening {1000 * median(openings):.1f} ms, longest {1000 * max(openings):.1f} ms")
    for number, node in enumerate(cluster.nodes, 1):
        print(f"  node {number}: {describe_holds(node.counts() - before[number - 1])}")


def shards(options: Namespace) -> None:
    for number in options.shards:
        with measured(3, f"--shards {number}", programs=options.programs) as cluster:
            time_openings(cluster, Reader(cluster), f"{number} shards", options)


def slow(options: Namespace) -> None:
    with measured(3, programs=options.programs) as cluster:
        cluster.kv("config set slow-ms 0")
        reader = Reader(cluster)

        # Tracing the event loop too would slow its answers.
        threads = Path(f"/proc/{cluster.node(3).process.pid}/task").iterdir()
        log_thread = next(thread.name for thread in threads if (thread / "comm").read_text() == "log-3\n")
        delay = ["-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=100000"]
        strace = cluster.spawn("strace", ["strace", "-p", log_thread, *delay])

        time_openings(cluster, reader, "node 3 with syncs of 100 ms", options)
        if not any("DELAYED" in line for line in strace.log()):
            raise Failure("strace has delayed no sync")


def distant(options: Namespace) -> None:
    with DistantCluster("", options.programs) as cluster:
        reader = Reader(cluster)
        cluster.to_peers.round_trip_secs = 0.2
        time_openings(cluster, reader, f"node {DISTANT} 200 ms away", options)


def timed_put(connection: HTTPConnection, key: str) -> float:
    time.sleep(0.001)
    began = time.monotonic()
    connection.request("PUT", f"/v1/keys/{key}", b"value")
    answer = connection.getresponse()
    body = answer.read()
    if answer.status >= 300:
        raise Failure(f"a put has failed: {body.decode()}")
    return time.monotonic() - began


def freeze_during_an_opening(cluster: Cluster, reader: Reader, key: str, delay_secs: float) -> float:
    """Returns the seconds of the longest put at node 2."""
    with (
        closing(HTTPConnection(cluster.node(2).http, timeout=60)) as connection,
        repeating(lambda: timed_put(connection, key)) as puts,
        ThreadPoolExecutor() as pool,
    ):
        opening = pool.submit(reader.open_and_close)
        time.sleep(delay_secs)
        cluster.node(3).process.send_signal(signal.SIGSTOP)
        time.sleep(FREEZE_SECS)
        cluster.node(3).process.send_signal(signal.SIGCONT)
        opening.result()
    return max(puts)


def frozen(options: Namespace) -> None:
    with measured(3, "--http-data", programs=options.programs) as cluster:
        cluster.kv("config set slow-ms 0")
        reader = Reader(cluster)
        led = {shard["shard"] for shard in cluster.shards() if shard["leader"] == 2}
        key = next(str(key) for key in count() if cluster.kv(f"put {key} value")["token"]["shard"] in led)
        time.sleep(1)
        opening_secs = reader.open_and_close()

        # A hold is too short to aim at. So the node freezes at random times, and a lapse at node 2 shows a hit.
        hits = []
        for _ in range(options.freezes):
            before = fresh_counts(cluster.node(2))
            put_secs = freeze_during_an_opening(cluster, reader, key, random.uniform(0, opening_secs))
            held_secs = (fresh_counts(cluster.node(2)) - before)[f"{HOLDS}_sum"]
            if held_secs >= LAPSE_SECS:
                hits.append(f"held {1000 * held_secs:.0f} ms, longest put {1000 * put_secs:.0f} ms")
            time.sleep(REST_FACTOR * held_secs)

    print(f"{len(hits)} of {options.freezes} freezes of node 3 fell into a hold", *hits, sep="\n  node 2: ")


def describe_puts(report: Any) -> str:
    rate = report["operations_per_second"]
    return f"{rate:.0f} puts a second, p99 {ms(report, 'put', 'p99'):.1f} ms, errors: {report['errors'] or 0}"


def refusals(used: Counts) -> dict[str, float]:
    """The client repeats a refused put, so only the servers know of it."""
    return {name: times for name, times in used.items() if name.startswith("kv_requests_failed_total{") and times}


def readers(options: Namespace) -> None:
    with measured(3, programs=options.programs) as cluster:
        reader = Reader(cluster)
        fill(cluster, min(options.keys, 100_000))
        before = cluster.fresh_counts()

        print(f"puts beside {READERS} readers that open snapshots in a loop")
        ratios = []
        for _ in range(options.rounds):
            alone = cluster.bench(f"{PUTS} --duration {options.secs}s")
            with repeating(reader.open_and_close, READERS) as openings:
                beside = cluster.bench(f"{PUTS} --duration {options.secs}s")
            ratios.append(beside["operations_per_second"] / alone["operations_per_second"])
            print(f"  alone: {describe_puts(alone)}; beside {len(openings)} snapshots: {describe_puts(beside)}")

        used = cluster.fresh_counts() - before
        print(
            f"  median {median(ratios):.0%} of the throughput; {describe_holds(used)}; refused: {refusals(used) or 0}"
        )


def pin(options: Namespace) -> None:
    with measured(1, "--shards 1 --replication 1 --checkpoint-ticks 72000", programs=options.programs) as cluster:
        reader = Reader(cluster)
        for keys in (1, options.memtable_keys):
            fill(cluster, keys)
            turns_ms = []
            for _ in range(options.openings):
                cluster.kv("put changed value")
                before = cluster.fresh_counts()
                reader.open_and_close()
                turns_ms.append(1000 * (cluster.fresh_counts() - before)["kv_turn_seconds_sum"])

            mib = cluster.counts()["kv_shard_table_bytes"] / MIB
            print(f"turns to pin and free {mib:.1f} MiB: median {median(turns_ms):.2f} ms, first {turns_ms[0]:.2f} ms")


def read_all(cluster: Cluster, words: str, secs_min: float = 0) -> float:
    """Takes the lines of a command at an even pace, checks their number, and returns the seconds."""
    began = time.monotonic()
    lines = 0
    with subprocess.Popen(cluster.command(words), stdout=subprocess.PIPE, env=ENVIRONMENT) as program:
        assert program.stdout
        while piece := program.stdout.read(1 << 16):
            lines += piece.count(b"\n")
            if (ahead_secs := began + secs_min * lines / cluster.keys - time.monotonic()) > 0:
                time.sleep(ahead_secs)

    if program.returncode != 0 or lines != cluster.keys:
        raise Failure(f"kv {words} has ended with {program.returncode} after {lines} of {cluster.keys} keys")
    return time.monotonic() - began


def scan(options: Namespace) -> None:
    with measured(3, programs=options.programs) as cluster:
        fill(cluster, options.keys)
        # The first read after writes sorts the memtables.
        cluster.kv("count bench/")

        def time_count(words: str) -> float:
            began = time.monotonic()
            if cluster.kv(words)["keys"] != cluster.keys:
                raise Failure(f"kv {words} has missed keys")
            return time.monotonic() - began

        # Printing the values would take far longer than reading them, and hide the difference.
        compare("scan bench/ --keys-only", lambda words: read_all(cluster, words), options)
        compare("count bench/", time_count, options)


def compare(words: str, seconds_of: Callable[[str], float], options: Namespace) -> None:
    print(f"kv {words}, of {options.keys} keys")
    ratios = []
    for _ in range(options.rounds):
        plain = seconds_of(words)
        snapshot = seconds_of(f"{words} --snapshot")
        ratios.append(snapshot / plain)
        print(f"  plain {plain:.3f} s, with a snapshot {snapshot:.3f} s")
    print(f"  median {median(ratios):.0%} of the plain time")


def export_with(leaders: str, options: Namespace) -> None:
    with measured(3, programs=options.programs) as cluster:
        cluster.kv(f"config set leaders {leaders}")
        if leaders == "gathered":
            cluster.until(lambda: len({shard["leader"] for shard in cluster.shards()}) == 1, 1)
        fill(cluster, options.keys)
        before = cluster.fresh_counts()

        def pinned_mib() -> float:
            time.sleep(1)
            return max(node.counts()["kv_snapshot_pinned_bytes"] for node in cluster.nodes) / MIB

        rate = f"--rate {options.export_rate}" if options.export_rate else ""
        with cluster.load(f"{PUTS} {rate} --warm-up 0s --duration 6h"), repeating(pinned_mib) as pinned:
            took = read_all(cluster, "export bench/ --snapshot", options.export_secs)

        print(f"an export of {cluster.keys} keys with {leaders} leaders is complete after {took:.0f} s")
        print(f"  {describe_puts(cluster.reports[-1])}; refused: {refusals(cluster.fresh_counts() - before) or 0}")
        print(f"  a node pinned at most {max(pinned):.0f} MiB of memory and files")


def export(options: Namespace) -> None:
    export_with("spread", options)


def gathered(options: Namespace) -> None:
    export_with("gathered", options)


ROWS = {row.__name__: row for row in (shards, slow, distant, frozen, readers, pin, scan, export, gathered)}


def main() -> None:
    parser = ArgumentParser(description=__doc__, formatter_class=ArgumentDefaultsHelpFormatter)
    parser.add_argument("programs", type=Path, help="the directory of kv and kv-server")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS), help="what to measure")
    parser.add_argument("--shards", type=int, nargs="+", default=[12, 100, 1000], help="the clusters of `shards`")
    parser.add_argument("--openings", type=int, default=21, help="of `shards`, `slow`, `distant` and `pin`")
    parser.add_argument("--light-rate", type=int, default=200, help="puts a second beside timed openings")
    parser.add_argument("--freezes", type=int, default=60, help="of `frozen`")
    parser.add_argument("--rounds", type=int, default=5, help="of `readers` and `scan`")
    parser.add_argument("--secs", type=int, default=5, help="of each half of a round of `readers`")
    parser.add_argument("--memtable-keys", type=int, default=62_000, help="of `pin`")
    parser.add_argument("--keys", type=int, default=1_000_000, help="of `scan` and the exports")
    parser.add_argument("--export-secs", type=float, default=600, help="the least duration of an export")
    parser.add_argument("--export-rate", type=int, default=0, help="puts a second beside it; 0 for no limit")
    options = parser.parse_args()

    options.programs = options.programs.resolve()
    for row in options.rows:
        ROWS[row](options)


if __name__ == "__main__":
    main()
