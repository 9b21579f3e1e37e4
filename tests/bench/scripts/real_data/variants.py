"""The builds and settings that take turns, and their clusters."""

import resource
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

from launcher import LONG_WAIT_SECS, Cluster, Failure, output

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


def get_uniformly(cluster: Cluster, gets: int) -> Any:
    """Reads uniformly chosen keys, which must all exist. Returns the report of `kv bench`."""
    report = cluster.bench(f"--mix get --out 256 --count {gets}")
    if report["errors"]:
        raise Failure(f"gets have failed: {report['errors']}")
    return report


@contextmanager
def founded(
    options: Namespace, variant: Variant, *, nodes: int, shards: int, keys: int = 0, flags: str = ""
) -> Iterator[Cluster]:
    """A new cluster, whose nodes and data go when the block ends. The flags hold until a restart."""
    directory = options.data / f"{next(CLUSTER_NUMBERS)}-{variant.name}"
    lasting_flags = f"--shards {shards} --replication {3 if nodes >= 3 else 1} {variant.flags} {options.flags}"
    cluster = Cluster(nodes, lasting_flags, programs=variant.programs, directory=directory, wait_secs=LONG_WAIT_SECS)
    cluster.client_flags = "--timeout 60s"
    cluster.keys = keys
    cluster.value_bytes = options.value_bytes

    try:
        cluster.start(flags)
        yield cluster
    finally:
        cluster.wipe()
