"""The builds and settings that take turns, and their clusters."""

import resource
import subprocess
import tempfile
import time
from argparse import Namespace
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

from host import Failure, files, output
from nodes import Cluster, Counts

# A node repeats its last metrics for a scrape that follows within 50 ms.
SCRAPE_PAUSE_SECS = 0.1
# More transfers, one after the other, would take longer than the leaders wait.
TRANSFERS_MAX = 13
CLUSTER_NUMBERS = count(1)


@dataclass(frozen=True)
class Variant:
    """A column of a table: a directory with `kv` and `kv-server`, and flags for the server."""

    name: str
    programs: Path
    flags: str = ""


def can_compress(programs: Path) -> bool:
    return "--no-compression" in output(programs / "kv-server", "serve", "--help")


def builds(options: Namespace) -> list[Variant]:
    older = [Variant("older", options.older)] if options.older else []
    return [Variant("kv", options.programs), *older]


def builds_and_uncompressed(options: Namespace) -> list[Variant]:
    variants = builds(options)
    if can_compress(options.programs):
        variants.insert(1, Variant("uncompressed", options.programs, "--no-compression"))
    return variants


def in_turn(variants: list[Variant], rounds: int) -> Iterator[Variant]:
    """The variants alternate, so that all meet the same swings of a shared machine."""
    for _ in range(rounds):
        yield from variants


def scaled(options: Namespace, keys: float) -> int:
    return max(1, round(keys * float(options.scale)))


def early_checkpoints(options: Namespace) -> str:
    """The flag for a cluster that is to come to rest. By default its last writes stay in memtables for a minute."""
    return f"--checkpoint-ticks {options.checkpoint_ticks}"


def ended_children_cpu_secs() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


class RealCluster(Cluster):
    """A cluster of `large` that takes its data from `kv import`."""

    def until_placed(self) -> None:
        # A leader waits 10 s before it hands over by itself, which is as long as most runs take.
        shards = self.kv("status --wait 1h")["shards"]
        misplaced = [shard for shard in shards if shard["leader"] != shard["owner"]]
        for shard in misplaced[:TRANSFERS_MAX]:
            # The wait below covers a transfer that fails.
            with suppress(Failure):
                self.kv(f"shard transfer {shard['shard']} --to {shard['owner']}")
        super().until_placed()

    def restart(self, flags: str = "") -> None:
        self.close()
        self.start(flags)

    def put(self, lines: Iterable[bytes]) -> float:
        """Imports the lines through a pipe. Returns the CPU seconds of `kv import`."""
        before = ended_children_cpu_secs()
        with tempfile.TemporaryFile() as printed:
            importer = subprocess.Popen(self.command("import -"), stdin=subprocess.PIPE, stdout=printed, stderr=printed)
            assert importer.stdin
            try:
                # An import that ends early says why.
                with suppress(BrokenPipeError), importer.stdin as pipe:
                    pipe.writelines(lines)
                importer.wait()
            finally:
                importer.kill()
                importer.wait()

            if importer.returncode != 0:
                printed.seek(0)
                raise Failure(f"kv import: {printed.read().decode().strip()}")
        return ended_children_cpu_secs() - before

    def get(self, gets: int) -> Any:
        """Reads uniformly chosen keys, which must all exist. Returns the report of `kv bench`."""
        report = self.bench(f"--mix get --out 256 --count {gets}")
        if report["errors"]:
            raise Failure(f"gets have failed: {report['errors']}")
        return report

    def rest(self) -> None:
        """Waits until the memtables are empty and no merge runs. The nodes need `early_checkpoints`."""
        # The metrics must not be older than the last write.
        time.sleep(SCRAPE_PAUSE_SECS)
        for node in self.nodes:
            node.until(lambda: self.counts()["kv_shard_table_bytes"] == 0, 0.25)
        self.settle()

    def fresh_counts(self) -> Counts:
        time.sleep(SCRAPE_PAUSE_SECS)
        return self.counts()

    def cpu_secs(self) -> float:
        """The servers' CPU time so far. Unlike `counts` it costs them nothing."""
        return sum(node.usage()["cpu"] for node in self.nodes)

    def file_sizes(self) -> list[int]:
        """The bytes of each base and delta of the first node."""
        found = files(self.nodes[0].checkpoints)
        return [stat.st_size for path, stat in found.items() if path.name.startswith(("base-", "delta-"))]


@contextmanager
def founded(
    options: Namespace, variant: Variant, *, nodes: int, shards: int, keys: int = 0, flags: str = ""
) -> Iterator[RealCluster]:
    """A new cluster, whose nodes and data go when the block ends. The flags hold until a restart."""
    settings = Namespace(
        server=variant.programs / "kv-server",
        kv=variant.programs / "kv",
        data=options.data,
        flags=options.flags,
        # No library slows the reads down.
        shim="",
    )
    name = f"{next(CLUSTER_NUMBERS)}-{variant.name}"
    lasting_flags = f"--shards {shards} --replication {3 if nodes >= 3 else 1} {variant.flags}"

    cluster = RealCluster(settings, name, nodes, lasting_flags, keys, options.value_bytes)
    try:
        cluster.start(flags)
        yield cluster
    finally:
        cluster.wipe()
