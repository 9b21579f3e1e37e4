"""A cluster of kv with its data, and loads on it by `kv bench`."""

import json
import mmap
import os
import random
import re
import shutil
import signal
import subprocess
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from host import Failure, Server, cache, evict, fetch, files, free_address, output

KEY_BYTES = 16
WRITTEN = "kv_checkpoint_written_bytes_total"


class Counts(dict[str, float]):
    """What a server does not count is NaN, and so is every figure that is computed from it."""

    def __missing__(self, name: str) -> float:
        return float("nan")

    def add(self, name: str, count: float) -> None:
        self[name] = self.get(name, 0) + count

    def __sub__(self, before: "Counts") -> "Counts":
        return Counts({name: count - before.get(name, 0) for name, count in self.items()})

    def served(self, method: str) -> float:
        """Unlike the report of a timed load, this has the operations just before and after its window."""
        return self[f'kv_request_seconds_count{{method="{method}",outcome="ok"}}']


class Node(Server):
    def __init__(self, directory: Path, command: list[str], environment: dict[str, str]) -> None:
        self.client, self.http = free_address(), free_address()
        self.checkpoints = directory / "checkpoints"
        own = ["--data", str(directory), "--client", self.client, "--http", self.http]
        super().__init__(directory, command + own, environment)

    def counts(self) -> Counts:
        """Its usage, and each metric with its labels and summed over them."""
        counts = Counts(self.usage())
        for name, labels, count in re.findall(r"^(kv_\w+)(.*) (\S+)$", fetch(self.http, "/metrics"), re.MULTILINE):
            for each in {name, name + labels}:
                counts.add(each, float(count))
        return counts

    def bases(self) -> dict[Path, os.stat_result]:
        return {path: stat for path, stat in files(self.checkpoints).items() if re.fullmatch(r"base-\d+", path.name)}

    def until_ready(self) -> None:
        self.until(lambda: fetch(self.http, "/ready"), 0.02)

    def until_proven(self) -> None:
        self.until(lambda: (counts := self.counts())["kv_ready"] == 1 and not counts.get("kv_replicas_unproven"))


class Cluster:
    """It starts no node before `start`. `close` ends them."""

    def __init__(self, options: Namespace, name: str, founders: int, flags: str, keys: int, value_bytes: int) -> None:
        self.options, self.flags, self.keys, self.value_bytes = options, flags, keys, value_bytes
        self.server: Path = options.server
        self.directory: Path = options.data / f"{name}-{keys}x{value_bytes}"
        self.peers = [free_address() for _ in range(founders)]
        self.nodes: list[Node] = []
        # The reports of `kv bench`, for the raw results.
        self.reports: list[Any] = []
        self.directory.mkdir(exist_ok=True)
        # It holds the number of keys, once they are written.
        self.filled = self.directory / "keys"
        if self.filled.exists():
            self.keys = int(self.filled.read_text())
        with (self.directory / "slow_reads").open("w+b") as file:
            file.truncate(24)
            # The three numbers of slow_reads.c.
            self.slow_reads = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")

    @property
    def data_bytes(self) -> int:
        return self.keys * (KEY_BYTES + self.value_bytes)

    def add(self, flags: str) -> Node:
        command = [str(self.server), "serve", *f"{flags} {self.flags} {self.options.flags}".split()]
        shim = {"LD_PRELOAD": str(self.options.shim), "SLOW_READS": str(self.directory / "slow_reads")}
        self.nodes.append(Node(self.directory / str(len(self.nodes) + 1), command, shim))
        return self.nodes[-1]

    def start(self, flags: str = "") -> None:
        members = ",".join(f"{node}={peer}" for node, peer in enumerate(self.peers, 1))
        for number in range(1, len(self.peers) + 1):
            self.add(f"--node {number} --cluster {members} {flags}")
        for node in self.nodes:
            node.until_proven()
        self.until_placed()
        self.nodes[0].until(lambda: self.kv("node list")["level"] >= 2)

    def until_placed(self) -> None:
        """Waits until no replica moves, and the preferred leaders lead."""
        self.kv("status --wait 1h --settled")

    def close(self) -> None:
        while self.nodes:
            self.nodes.pop().kill()

    def wipe(self) -> None:
        """Ends the nodes and deletes their data. Their output stays."""
        self.close()
        self.filled.unlink(missing_ok=True)
        for path in filter(Path.is_dir, self.directory.iterdir()):
            shutil.rmtree(path)

    def fill(self) -> Any:
        """Founds the cluster anew. If time runs out, it goes on with fewer keys."""
        self.wipe()
        self.start()
        report = self.bench(f"--mix put --distribution new --out 512 --count {self.keys}", self.options.fill_secs)
        if report["errors"]:
            raise Failure(f"keys are missing: {report['errors']}")
        self.keys = report["operations"]
        self.filled.write_text(str(self.keys))
        self.settle()
        return report

    def prepare(self) -> None:
        """Does what is still needed for the nodes to run with their data."""
        if not self.filled.exists():
            self.fill()
        elif not self.nodes:
            self.start()

    def settle(self) -> None:
        """Waits until no checkpoint file has been written for a second."""
        before = None
        while True:
            now = {path: stat.st_size for node in self.nodes for path, stat in files(node.checkpoints).items()}
            if now == before and not any(path.suffix == ".new" for path in now):
                return
            before = now
            time.sleep(1)

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Ends the nodes afterwards, and puts back the data of this moment. So a join or a split costs no new fill."""
        saved = self.directory.with_suffix(".saved")
        shutil.rmtree(saved, ignore_errors=True)
        self.settle()
        for node in self.nodes:
            node.process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, node.process.pid, os.WSTOPPED)
        for path in (path for node in self.nodes for path in files(node.directory)):
            copy = saved / path.relative_to(self.directory)
            copy.parent.mkdir(parents=True, exist_ok=True)
            if re.fullmatch(r"(base|delta)-\d+", path.name):
                os.link(path, copy)
            else:
                shutil.copy(path, copy)
        os.sync()
        for node in self.nodes:
            node.process.send_signal(signal.SIGCONT)
        self.filled.rename(saved / self.filled.name)
        try:
            self.kv("status --wait 1h --settled")
            yield
        finally:
            self.wipe()
            for path in saved.iterdir():
                path.rename(self.directory / path.name)
            saved.rmdir()

    def join(self) -> Node:
        return self.add(f"--join {self.peers[0]} --peer {free_address()}")

    def until_joined(self) -> float:
        """Waits until the last node has its share. Returns its bytes of data, by its part of the ring."""
        number = len(self.nodes)

        def has_share() -> bool:
            listed = self.kv("node list")
            new = [node for node in listed["nodes"] if node["node"] == number and node["standing"] == "active"]
            return bool(new and new[0]["replicas"] and not listed["under_way"])

        self.nodes[-1].until(has_share, 0.25)
        arcs = [shard["arc"] for shard in self.shards() if number in shard["nodes"]]
        return float(sum(arc["last"] - arc["first"] for arc in arcs) / 2**64 * self.data_bytes)

    def shards(self) -> list[Any]:
        return [shard for shard in self.kv("shard list")["shards"] if shard["arc"]]

    def counts(self) -> Counts:
        total = Counts()
        for node in self.nodes:
            counts = node.counts()
            if "kv_ready" not in counts:
                raise Failure(f"server {node.directory.name} gives no metrics")
            for name, count in counts.items():
                total.add(name, count)
        return total

    def evict(self) -> None:
        for node in self.nodes:
            evict(node.checkpoints)
            evict(node.directory / "index")

    def cache(self) -> None:
        for node in self.nodes:
            cache(node.checkpoints)

    def command(self, words: str) -> list[str]:
        endpoints = ",".join(node.client for node in self.nodes[: len(self.peers)])
        return [str(self.options.kv), "--endpoints", endpoints, "--timeout", "60s", "-o", "json", *words.split()]

    def kv(self, words: str) -> Any:
        return json.loads(output(*self.command(words)))

    @contextmanager
    def load(self, words: str, value_bytes: int = 0) -> Iterator[subprocess.Popen[bytes]]:
        """Runs `kv bench` at most until the block ends. Its report is then the last of `reports`."""
        # With one seed, gets would ask for just the keys that were overwritten.
        data = f"--keys {self.keys} --value-bytes {value_bytes or self.value_bytes} --seed {random.getrandbits(63)}"
        with subprocess.Popen(self.command(f"bench {data} {words}"), stdout=subprocess.PIPE) as bench:
            try:
                yield bench
                bench.send_signal(signal.SIGINT)
                printed = bench.communicate()[0]
            finally:
                bench.kill()
        if bench.returncode != 0:
            raise Failure(f"kv bench has ended with {bench.returncode}")
        self.reports.append(checked(json.loads(printed)))

    def bench(self, words: str, secs_max: float | None = None, value_bytes: int = 0) -> Any:
        with self.load(words, value_bytes) as bench, suppress(subprocess.TimeoutExpired):
            bench.wait(secs_max)
        return self.reports[-1]


def checked(report: Any) -> Any:
    if report["get"]["found"] != report["get"]["count"]:
        raise Failure("a get did not find its key")
    report.pop("repetitions", None)
    return report
