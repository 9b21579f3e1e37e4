"""Runs an arm64 build of kv under qemu-user, and compares it with an x86-64 build of the same sources.

Each check prints a summary as its last line, and exits with 1 if it fails. The emulator has the page size and the
strong memory ordering of its x86-64 host, so no check can find a bug that depends on either.
"""

import json
import platform
import random
import re
import shlex
import signal
import sys
import tempfile
from argparse import ArgumentParser
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from launcher import ROOT, Cluster, Failure, Node, output

# The directory is where Debian's cross compiler installs the C library.
EMULATOR = ["qemu-aarch64", "-L", "/usr/aarch64-linux-gnu"]
# The simulator's options that focus a run on one subject. The empty one is the default mix.
SUBJECTS = ["", "--data", "--transactions", "--backups", "--topics", "--snapshots", "--leases"]

SHARDS = 4
# Elections start late, because an emulated debug build can be unresponsive for longer than the default timeout.
NODE_FLAGS = f"--shards {SHARDS} --shards-per-node 0 --election-ticks 100"
FREQUENT_CHECKPOINTS = "--checkpoint-ticks 20"
NO_CHECKPOINTS = "--checkpoint-ticks 1000000"
KEYS_PER_ROUND = 200


@dataclass(frozen=True)
class Build:
    """The executables for one architecture."""

    architecture: str
    programs: Path
    """The directory of the executables, or of scripts that run them in the emulator."""


class Entry(NamedTuple):
    """What a scan returns for a key, without the remaining time to live, which changes between scans."""

    value: str
    revision: int
    has_ttl: bool


class Checkpoint(NamedTuple):
    """A checkpoint that a quorum has confirmed."""

    log_index: int
    digest: str


class BuildCluster(Cluster):
    """A cluster with one node for each of the given builds. Every node has a replica of every shard.

    The nodes start without periodic checkpoints, so a check decides when digests are first compared.
    """

    def __init__(self, *builds: Build) -> None:
        super().__init__(len(builds), f"{NODE_FLAGS} --replication {len(builds)} {NO_CHECKPOINTS}")
        self.client_flags = "--timeout 2m"
        self.builds = builds
        self.use_client(builds[0])

    def use_client(self, build: Build) -> None:
        self.client = build.programs / "kv"

    def add(self, flags: str, zone: str = "") -> Node:
        self.server = self.builds[len(self.nodes)].programs / "kv-server"
        return super().add(flags, zone)

    def until_placed(self) -> None:
        # Otherwise an emulated node would count as slow, and transfer its leaderships.
        self.until(lambda: self.kv("node list")["level"] >= 4)
        self.kv("config set slow-ms 0")
        super().until_placed()

    def restart_with_checkpoints(self) -> None:
        """Doesn't wait until the nodes serve requests, which they never do if their digests differ."""
        self.close()
        self.flags = self.flags.replace(NO_CHECKPOINTS, FREQUENT_CHECKPOINTS)
        for number in range(1, len(self.builds) + 1):
            self.add(f"--node {number} {self.address_flags(number)}")

    def commit_indexes(self) -> dict[int, int]:
        return {shard["shard"]: shard["commit"] for shard in self.kv("status")["shards"]}

    def scan(self) -> dict[str, Entry]:
        entries = map(json.loads, output(*self.command("scan")).splitlines())
        return {each["key"]: Entry(each["value"], each["revision"], bool(each.get("ttl_ms"))) for each in entries}


def require(condition: object, failure: str) -> None:
    if not condition:
        raise Failure(failure)


def emulated(programs: Path, wrappers: Path) -> Build:
    """Writes a script for each arm64 executable into `wrappers`, so that the kernel needs no binfmt handler."""
    for name in ["kv", "kv-server", "sim"]:
        wrapper = wrappers / name
        wrapper.write_text(f'#!/bin/sh\nexec {shlex.join([*EMULATOR, str(programs / name)])} "$@"\n')
        wrapper.chmod(0o755)
    return Build("arm64", wrappers)


def write_round(cluster: BuildCluster, name: str) -> dict[str, str]:
    """Writes keys with the prefix `name` to all shards, and returns the values that must remain."""
    # The hash functions have separate code for several ranges of lengths, and vector code for the longest inputs.
    lengths = [1, 5, 12, 70, 200, 1_000, 5_000]
    generator = random.Random(name)
    values = {}
    for number in range(KEYS_PER_ROUND):
        length = lengths[number % len(lengths)]
        is_compressible = number % 2 == 0
        text = f"value {number};" * length if is_compressible else generator.randbytes(length).hex()
        values[f"{name}/{number}"] = text[:length]
    cluster.import_lines(f"{json.dumps({'key': key, 'value': value})}\n".encode() for key, value in values.items())

    cluster.kv(f"put {name}/lasting value --ttl 300d")
    cluster.kv(f"incr {name}/counter 42")
    cluster.kv(f"del {name}/0")
    del values[f"{name}/0"]
    return values | {f"{name}/lasting": "value", f"{name}/counter": "42"}


def require_values(cluster: BuildCluster, values: dict[str, str]) -> dict[str, Entry]:
    """Checks that the cluster has exactly these values, and returns its entries."""
    entries = cluster.scan()
    require({key: entry.value for key, entry in entries.items()} == values, "a scan differs from what was written")
    with_ttl = {key for key, entry in entries.items() if entry.has_ttl}
    require(with_ttl == {key for key in values if key.endswith("/lasting")}, f"these keys expire: {with_ttl}")
    return entries


def confirmed_checkpoints(node: Node) -> list[Checkpoint]:
    """Returns the newest confirmed checkpoint of each replica that has one, from the names of the node's files."""
    newest = []
    for replica in node.checkpoints.glob("r*"):
        names = (re.fullmatch(r"confirmed-(\d+)-([0-9a-f]{32})", path.name) for path in replica.glob("set-*/*"))
        if checkpoints := [Checkpoint(int(name[1]), name[2]) for name in names if name]:
            newest.append(max(checkpoints))
    return sorted(newest)


def until_digests_agree(cluster: BuildCluster, commit_indexes: dict[int, int]) -> None:
    """Waits until all nodes have confirmed the same checkpoint of each shard, at the given index or a later one."""

    def has_confirmed(node: Node) -> bool:
        counts = node.counts()
        name = node.directory.name
        require(not counts.get("kv_shard_disputed"), f"node {name} reports that the replicas' digests differ")
        require(not counts.get("kv_shard_states_replaced_total"), f"node {name} has replaced a replica's state")

        # A missing metric is NaN, which fails the comparison.
        return all(
            counts[f'kv_shard_applied{{shard="{shard}"}}'] - counts[f'kv_shard_unconfirmed{{shard="{shard}"}}'] >= index
            for shard, index in commit_indexes.items()
        )

    def agree() -> bool:
        if not all([has_confirmed(node) for node in cluster.nodes]):
            return False

        # One node may record a later confirmation slightly before the others.
        first, *others = map(confirmed_checkpoints, cluster.nodes)
        if len(first) != len(commit_indexes) or any(other != first for other in others):
            return False
        for checkpoint in first:
            print(f"all nodes have confirmed digest {checkpoint.digest} at index {checkpoint.log_index}")
        return True

    require(len(commit_indexes) == SHARDS + 1, f"the status has only the shards {list(commit_indexes)}")
    cluster.until(agree, pause_secs=0.5)


def check_playground(arm64: Build) -> str:
    """Runs the README's playground command."""
    line = re.search(r"^cargo (playground .*)$", (ROOT / "README.md").read_text(), re.MULTILINE)
    if not line:
        raise Failure("the README has no playground command")

    printed = output(arm64.programs / "kv-server", *shlex.split(line[1]))
    print(printed, end="")
    require(re.search(r"^OK revision 1 .*\nworld\ncluster ", printed, re.MULTILINE), "the put or the get is missing")
    require(len(re.findall(r"^  node \d .* ready$", printed, re.MULTILINE)) == 3, "not all three nodes are ready")
    return "the README's playground command writes and reads a key on 3 arm64 nodes"


def check_seeds(native: Build, arm64: Build, runs: int) -> str:
    """Compares the simulator's trace hashes, for the first seeds of each subject."""

    def traces(build: Build, options: list[str]) -> list[str]:
        printed = output(build.programs / "sim", *options, "--brief", "--shrink-secs", "0")
        hashes = re.findall(r"^seed \d+: holds \(.*, trace ([0-9a-f]{16})\)$", printed, re.MULTILINE)
        require(len(hashes) == runs, f"the simulator for {build.architecture} printed:\n{printed}")
        return hashes

    for number, subject in enumerate(SUBJECTS):
        options = f"{subject} --seed {1 + number * runs} --runs {runs} --sim-secs 10".split()
        expected = traces(native, options)
        found = traces(arm64, options)
        print(f"sim {' '.join(options)}: x86-64 {' '.join(expected)}, arm64 {' '.join(found)}", flush=True)
        require(found == expected, "the traces differ; check that both simulators were built from the same sources")
    return f"{runs * len(SUBJECTS)} seeds have the same trace on x86-64 and arm64"


def check_files(writer: Build, reader: Build) -> str:
    """Writes a data directory and a backup with one build, and opens both with the other."""
    with tempfile.TemporaryDirectory(prefix="kv-backup-") as store:
        with BuildCluster(writer) as cluster:
            # The backup forces a checkpoint of the first round. The second round is only in the WAL.
            backed_up = write_round(cluster, "checkpoint")
            cluster.kv("backup", store)
            require(cluster.node(1).bases(), "the backup has left no checkpoint")
            entries = require_values(cluster, backed_up | write_round(cluster, "wal"))

            cluster.builds = (reader,)
            cluster.use_client(reader)
            cluster.restart()
            require(cluster.scan() == entries, f"the data directory has other entries on {reader.architecture}")
            cluster.kv("put since then")

        with BuildCluster(reader) as cluster:
            cluster.kv("backup verify", store)
            cluster.kv("restore --yes", store)
            require_values(cluster, backed_up)

    return (
        f"{reader.architecture} opens a data directory ({len(entries)} keys) and restores a backup "
        f"({len(backed_up)} keys) from {writer.architecture}"
    )


def check_mixed_cluster(native: Build, arm64: Build) -> str:
    """Writes to a cluster with one node of each architecture, and compares the digests of their checkpoints.

    With two replicas, a quorum needs both. So a node confirms a checkpoint only after the other architecture has
    reported the same digest for it, and neither node can be outvoted and receive a copy of the other's state.
    """
    with BuildCluster(native, arm64) as cluster:
        leaders = {shard["leader"] for shard in cluster.shards()}
        require(leaders == {1, 2}, f"only node {leaders} leads shards")

        values = write_round(cluster, "first")
        commit_indexes = cluster.commit_indexes()
        cluster.restart_with_checkpoints()
        until_digests_agree(cluster, commit_indexes)

        # These checkpoints derive their digests from the previous ones.
        cluster.use_client(arm64)
        values |= write_round(cluster, "second")
        until_digests_agree(cluster, cluster.commit_indexes())
        require_values(cluster, values)

    return f"an x86-64 and an arm64 node confirm the same digests for all {SHARDS + 1} shards, with {len(values)} keys"


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("check", choices=["playground", "seeds", "files", "mixed-cluster"])
    parser.add_argument("native", type=Path, help="the directory of kv and kv-server, or of sim, for x86-64")
    parser.add_argument("arm64", type=Path, help="the directory of kv, kv-server and sim for arm64")
    parser.add_argument("--runs", type=int, default=1, help="for `seeds`: the number of seeds for each subject")
    options = parser.parse_args()
    if platform.machine() != "x86_64":
        parser.error("the checks need an x86-64 machine")

    # Otherwise SIGTERM would end the script immediately, and leave the nodes running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    with tempfile.TemporaryDirectory(prefix="kv-arm64-") as wrappers:
        native = Build("x86-64", options.native.resolve())
        arm64 = emulated(options.arm64.resolve(), Path(wrappers))
        match options.check:
            case "playground":
                print(check_playground(arm64))
            case "seeds":
                print(check_seeds(native, arm64, options.runs))
            case "files":
                print(f"{check_files(native, arm64)}; {check_files(arm64, native)}")
            case "mixed-cluster":
                print(check_mixed_cluster(native, arm64))


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(str(failure))
