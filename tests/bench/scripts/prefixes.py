"""Times counting, scanning, backing up and deleting all keys of a prefix, through `kv` and through `etcdctl`.

Each round starts a new three-node cluster of each system, one after the other. `etcd` and `etcdctl` must be in PATH.
"""

import base64
import json
import os
import random
import subprocess
import time
from argparse import ArgumentParser
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from launcher import ENVIRONMENT, Cluster, Failure, Server, fetch, free_address, output, until

NODES = 3
PREFIX = "item/"
# The number of keys in each of the transactions that fill etcd. Its requests are limited to 1.5 MiB.
ETCD_BATCH_KEYS = 2_000
# The pause before each command, in which the servers finish the background work of the previous one.
PAUSE_SECS = 0.2

Entries = list[tuple[bytes, bytes]]


def generate_entries(keys: int, value_bytes: int) -> Entries:
    """Returns keys in random order, with random text as their values."""
    generator = random.Random(1)
    return [
        (b"%s%011d" % (PREFIX.encode(), number), base64.b64encode(generator.randbytes(value_bytes))[:value_bytes])
        for number in generator.sample(range(keys), keys)
    ]


class Tool:
    """The command-line tool of a running cluster. Its methods return the seconds that a command took."""

    def __init__(self, command: Sequence[str], directory: Path, keys: int) -> None:
        self.command = command
        self.directory = directory
        self.keys = keys

    def run(self, words: str, out: int = subprocess.PIPE) -> tuple[float, bytes]:
        """Runs a command, and returns its seconds and its output."""
        time.sleep(PAUSE_SECS)
        began = time.monotonic()
        ran = subprocess.run([*self.command, *words.split()], stdout=out, stderr=subprocess.PIPE, env=ENVIRONMENT)
        secs = time.monotonic() - began
        if ran.returncode != 0:
            raise Failure(f"{words}: {ran.stderr.decode().strip()}")
        return secs, ran.stdout

    def time_total(self, words: str) -> float:
        """Times a command that must end by printing the number of keys."""
        secs, printed = self.run(words)
        if printed.split()[-1:] != [b"%d" % self.keys]:
            raise Failure(f"{words} printed {printed!r}")
        return secs

    def time_listing(self, words: str) -> float:
        """Times a command with its output discarded, and runs it again to check that it prints every key."""
        secs, _ = self.run(words, subprocess.DEVNULL)
        _, printed = self.run(words)
        if sum(line.startswith(PREFIX.encode()) for line in printed.splitlines()) != self.keys:
            raise Failure(f"{words} did not print every key")
        return secs

    def count(self) -> float:
        return self.time_total(f"count {PREFIX}")

    def scan(self) -> float:
        return self.time_listing(f"scan {PREFIX} -o raw")

    def back_up(self, name: str) -> float:
        secs, _ = self.run(f"backup {self.directory / name}")
        self.run(f"backup verify {self.directory / name}")
        return secs

    def delete(self) -> float:
        return self.time_total(f"del --prefix {PREFIX} --yes")


class Etcdctl(Tool):
    def count(self) -> float:
        return self.time_total(f"get --prefix {PREFIX} --count-only --write-out fields")

    def scan(self) -> float:
        return self.time_listing(f"get --prefix {PREFIX}")

    def back_up(self, name: str) -> float:
        return self.run(f"snapshot save {self.directory / name}")[0]

    def delete(self) -> float:
        return self.time_total(f"del --prefix {PREFIX}")


@contextmanager
def filled_kv(programs: Path, entries: Entries) -> Iterator[Tool]:
    with Cluster(NODES, programs=programs) as cluster:
        cluster.import_lines(b'{"key":"%s","value":"%s"}\n' % entry for entry in entries)
        yield Tool([str(cluster.client), "--endpoints", cluster.endpoints()], cluster.directory, len(entries))


def start_etcd(directory: Path, cleanup: ExitStack) -> str:
    """Starts the members of etcd, which `cleanup` stops, and returns the leader's address."""
    servers = []
    peers = {f"etcd-{number}": f"http://{free_address()}" for number in range(NODES)}
    members = ",".join(f"{name}={peer}" for name, peer in peers.items())
    addresses = [free_address() for _ in peers]
    for (name, peer), address in zip(peers.items(), addresses, strict=True):
        flags = (
            f"--name {name} --data-dir {directory / name} --initial-cluster {members} "
            f"--listen-peer-urls {peer} --initial-advertise-peer-urls {peer} "
            f"--listen-client-urls http://{address} --advertise-client-urls http://{address} "
            f"--max-txn-ops {ETCD_BATCH_KEYS} --quota-backend-bytes {8 << 30}"
        )
        servers.append(Server(directory / name, ["etcd", *flags.split()]))
        cleanup.callback(servers[-1].kill)

    def leaders() -> list[str]:
        return [address for address in addresses if "\netcd_server_is_leader 1" in fetch(address, "/metrics")]

    until(leaders, servers, pause_secs=0.1, limit_secs=60)
    return leaders()[0]


@contextmanager
def filled_etcd(entries: Entries) -> Iterator[Tool]:
    with TemporaryDirectory(prefix="etcd-cluster-") as directory, ExitStack() as cleanup:
        leader = start_etcd(Path(directory), cleanup)
        for start in range(0, len(entries), ETCD_BATCH_KEYS):
            puts = [
                {"request_put": {"key": base64.b64encode(key).decode(), "value": base64.b64encode(value).decode()}}
                for key, value in entries[start : start + ETCD_BATCH_KEYS]
            ]
            if not fetch(leader, "/v3/kv/txn", json.dumps({"success": puts}).encode()):
                raise Failure("etcd rejected a transaction")
        yield Etcdctl(["etcdctl", "--endpoints", leader, "--command-timeout", "5m"], Path(directory), len(entries))


def one_round(tool: Tool) -> dict[str, float]:
    """Returns the seconds of each operation. In kv, the first backup moves the keys from the memtables to files."""
    os.sync()
    return {
        "count, just written": tool.count(),
        "scan, just written": tool.scan(),
        "full backup, just written": tool.back_up("first"),
        "count": tool.count(),
        "scan": tool.scan(),
        "full backup": tool.back_up("second"),
        "delete": tool.delete(),
    }


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("systems", nargs="+", help="the directories of the builds of kv to compare, and the word etcd")
    parser.add_argument("--keys", type=int, default=200_000, help="the number of keys")
    parser.add_argument("--value-bytes", type=int, default=100, help="the size of each value, up to 500")
    parser.add_argument("--rounds", type=int, default=5, help="the number of clusters of each system")
    options = parser.parse_args()

    entries = generate_entries(options.keys, options.value_bytes)
    millis: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _ in range(options.rounds):
        for system in options.systems:
            with filled_etcd(entries) if system == "etcd" else filled_kv(Path(system).resolve(), entries) as tool:
                for operation, secs in one_round(tool).items():
                    millis[operation][system].append(1000 * secs)

    if "etcd" in options.systems:
        print(output("etcd", "--version").splitlines()[0], end="\n\n")
    print(f"| median (range), ms | {' | '.join(options.systems)} |\n|---|{'---|' * len(options.systems)}")
    for operation, by_system in millis.items():
        cells = (f"{median(times):,.0f} ({min(times):,.0f} to {max(times):,.0f})" for times in by_system.values())
        print(f"| {operation} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
