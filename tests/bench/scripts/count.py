"""Compares `kv count` with `kv scan` on three nodes: the servers' CPU, and the bytes sent.

It measures right after the writes, with keys in memtables, and again when checkpoints have moved them into files. Keys
have 16 bytes and values 128. The bytes are all that cross the loopback interface in the quietest run, so they include
requests, headers, heartbeats, and the traffic of other programs.
"""

import time
from argparse import ArgumentParser
from collections.abc import Callable
from pathlib import Path

from launcher import Cluster, Failure, measured, output


def loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().partition(" lo:")[2].split()[0])


def measure(cluster: Cluster, name: str, count_keys: Callable[[], int], runs: int) -> None:
    sent = []
    began = time.monotonic()
    cpu_before = cluster.cpu_secs()
    for _ in range(runs):
        before = loopback_bytes()
        if (found := count_keys()) != cluster.keys:
            raise Failure(f"{name} has found {found} keys, not {cluster.keys}")
        sent.append(loopback_bytes() - before)

    cpu_ms = 1000 * (cluster.cpu_secs() - cpu_before) / runs
    took_ms = 1000 * (time.monotonic() - began) / runs
    print(f"  {name:5} {min(sent) // 1024:8} KiB sent, {cpu_ms:6.0f} ms of CPU in the servers, {took_ms:6.0f} ms")


def compare(cluster: Cluster, moment: str, runs: int) -> None:
    print(f"{cluster.keys} keys, {moment}")
    # The first read after writes sorts the memtables.
    cluster.kv("count bench/")
    measure(cluster, "count", lambda: cluster.kv("count bench/")["keys"], runs)
    measure(cluster, "scan", lambda: output(*cluster.command("scan bench/")).count("\n"), runs)


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of kv and kv-server")
    parser.add_argument("keys", type=int, nargs="?", default=1_000_000)
    parser.add_argument("runs", type=int, nargs="?", default=5)
    options = parser.parse_args()

    with measured(3, programs=options.programs.resolve()) as cluster:
        cluster.keys = options.keys
        cluster.bench("--fill --out 512 --mix get --count 1", value_bytes=128)
        # Merges of files would count as the CPU of the reads.
        cluster.settle()
        compare(cluster, "right after the writes", options.runs)

        cluster.restart("--checkpoint-ticks 20")
        cluster.rest()
        compare(cluster, "after checkpoints", options.runs)


if __name__ == "__main__":
    main()
