"""The nodes of one run, with the records by which they are judged."""

import json
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

from foreign import Foreign
from journal import Journal, Rule, Violation
from ledger import Ledger
from machine import ENVIRONMENT, NOBODY, Machine, mount_disks
from nodes import Node
from workload import Workload

# Only a failing run waits so long.
PATIENCE_SECS = 90


class Cluster:
    def __init__(self, machine: Machine, directory: Path, random: Random, journal: Journal) -> None:
        self.programs = machine.programs
        self.directory = directory
        self.journal = journal
        self.foreign = Foreign()
        self.ledger = Ledger()
        self.was_recovered = False
        self.id_flags: list[str] = []

        # Each choice is drawn on every machine, so that a seed means the same everywhere.
        self.size = random.choice([1, 1, 3])
        self.user = NOBODY if random.random() < 0.5 and machine.can_change_user else None
        self.recovers_as_root = random.random() < 0.7 and self.user is not None
        self.has_own_disks = random.random() < 0.75 and machine.can_mount
        is_linked = random.random() < 0.3
        # The largest values fill segments of the log.
        value_bytes = random.choice([100, 100, 4_000, 4_000, 300_000 // self.size])
        self.shards = random.randint(1, 3)
        self.flags = ["--shards", str(self.shards), "--checkpoint-ticks", str(random.choice([4, 8, 16]))]

        self.nodes = [Node(number, directory / f"disk-{number}", self.user) for number in range(1, self.size + 1)]
        self.workload = Workload(self.nodes, self.ledger, Random(random.random()), value_bytes)
        self.prepare_disks(is_linked)
        journal.note(
            "clusters",
            "one node" if self.size == 1 else "three nodes",
            f"{' '.join(self.flags)}, {value_bytes=}, {is_linked=}, user={self.user}, tmpfs={self.has_own_disks}",
        )

    def prepare_disks(self, is_linked: bool) -> None:
        for node in self.nodes:
            node.disk.mkdir()
        if self.has_own_disks:
            mount_disks([node.disk for node in self.nodes])

        for node in self.nodes:
            if is_linked:
                node.home = node.new_path("volume")
                node.home.mkdir()
                node.data.symlink_to(node.home)
            node.give(node.disk)

    def found(self) -> None:
        members = ",".join(f"{node.number}={node.peer}" for node in self.nodes)
        for node in self.nodes:
            node.membership = ["--node", str(node.number), "--cluster", members]
            self.start(node)

        for _ in self.waiting(Rule.ADVICE, "the new cluster does not serve"):
            if self.kv("init").returncode == 0 and self.is_ready() and (status := self.status()):
                # With the pin, a node that has lost everything exits with advice instead of waiting for `kv init`.
                self.id_flags = ["--cluster-id", status["cluster"]]
                return

    def start(self, node: Node, *, with_id: bool = True) -> None:
        flags = self.flags + self.id_flags if with_id else self.flags
        node.start([str(self.programs / "kv-server"), "serve", "--http-data", *flags])

    def stop(self, nodes: list[Node], by: signal.Signals = signal.SIGTERM) -> None:
        """Stops nodes at the same time. Each must end cleanly unless it has a cause."""
        nodes = [node for node in nodes if node.process]
        for node in nodes:
            node.send(by)

        for node in nodes:
            status = self.reap(node)
            self.journal.note("stops", "killed" if status < 0 else f"exit {status}", str(node))
            is_excused = (status in (3, 4, 6) and node.exposure.is_harmed) or (
                status == 6 and node.exposure.was_disk_full
            )
            if status not in (0, -by) and not is_excused:
                raise Violation(Rule.WRITES, f"{node} stops with {status} without a cause: {node.last_words()}")

    def reap(self, node: Node) -> int:
        """Waits for the end of a process, and returns its status."""
        assert node.process
        try:
            status = node.process.wait(PATIENCE_SECS)
        except subprocess.TimeoutExpired:
            raise Violation(Rule.ADVICE, f"{node} does not stop") from None
        node.process = None
        node.exposure.ended(status)
        self.foreign.check()

        # The next process can't tell a foreign file under one of its names from a damaged file of its own.
        impostors = [held for held in node.impostors if held in self.foreign.held]
        self.foreign.release([held for held in impostors if "set-aside" not in held.handle.readlink().parts])
        self.seal_linked_copies(node)
        return status

    def seal_linked_copies(self, node: Node) -> None:
        while node.linked_copies:
            self.foreign.seal(node.linked_copies.pop())

    def close(self) -> None:
        for node in self.nodes:
            if node.process:
                node.process.kill()
                node.process.wait()

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.is_running()]

    def is_ready(self) -> bool:
        return all(node.is_ready() for node in self.nodes)

    def is_majority_harmed(self) -> bool:
        return 2 * sum(node.exposure.is_harmed for node in self.nodes) > self.size

    def run(self, program: str, *arguments: str, user: int | None = None) -> subprocess.CompletedProcess[str]:
        ran = subprocess.run(
            [self.programs / program, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env=ENVIRONMENT,
            cwd=self.directory,
            user=user,
            group=user,
            timeout=2 * PATIENCE_SECS,
        )
        with (self.directory / "commands.out").open("a") as output:
            print("$", program, *arguments, f"\n{ran.stdout}{ran.stderr}", file=output)
        return ran

    def kv(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        endpoints = ",".join(node.client for node in self.running() or self.nodes)
        return self.run("kv", "--endpoints", endpoints, "-o", "json", *arguments)

    def status(self) -> Any:
        """The answer of `kv status`, or None."""
        status = json.loads(self.kv("status").stdout or "{}")
        return status if "shards" in status else None

    def remove_member(self, node: Node) -> bool:
        """False if the cluster can't do that yet. A node that was replaced before has a new id."""
        members = (self.status() or {"nodes": []})["nodes"]
        ids = [member["node"] for member in members if member["address"] == node.client]
        return bool(ids) and self.kv("node", "remove", str(max(ids)), "--yes").returncode == 0

    def waiting(self, rule: Rule, failure: str) -> Iterator[float]:
        """Paces a loop that waits for something, and yields the seconds so far. It fails if the loop does not end."""
        began = time.monotonic()
        while (secs := time.monotonic() - began) < PATIENCE_SECS:
            yield secs
            self.foreign.check()
            time.sleep(min(0.1 + secs / 10, 2))

        states = [f"{node}: {node.call('GET', '/ready')[1].decode().strip() or 'down'}" for node in self.nodes]
        raise Violation(rule, f"{failure} ({'; '.join(states)})")
