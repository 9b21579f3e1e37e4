"""The data directories from which runs start. Each is built once by real nodes, and then copied for each run."""

import copy
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from io_errors.client import LARGE_BYTES, Client
from io_errors.run import Checkpoints, Run, Topology
from io_errors.server import Server


@dataclass(frozen=True)
class Recipe:
    name: str
    topology: Topology
    build: Callable[[Run], None]


@dataclass(frozen=True)
class Template:
    directory: Path
    # Has the writes that the directories must contain.
    client: Client

    @staticmethod
    def save(run: Run, directory: Path) -> "Template":
        # WAL segments are mostly zeros. As sparse files they are cheap to copy for each run.
        subprocess.run(["cp", "-a", "--sparse=always", run.directory, directory], check=True)
        return Template(directory, run.client)

    def copy_to(self, run: Run) -> None:
        disks = [self.directory / server.disk.name for server in run.servers]
        subprocess.run(["cp", "-a", *disks, run.directory], check=True)
        run.client = copy.deepcopy(self.client)


def build_empty(run: Run) -> None:
    run.servers[0].data.mkdir(parents=True)


def start_new_cluster(run: Run, checkpoints: Checkpoints) -> None:
    """Starts all servers, and writes some keys through the first."""
    for server in run.servers:
        server.disk.mkdir()
        run.start(server, checkpoints)
    run.init(run.servers[0])
    for server in run.servers:
        run.wait_until_ready(server)
    for _ in range(8):
        run.put(run.servers[0])


def truncate_raft_log(run: Run, server: Server) -> None:
    """Writes more than the 2 MiB of Raft log that a shard keeps behind its checkpoint with the smallest budget.

    All writes go to one key. The deltas therefore stay small, and don't trigger a major compaction.
    """
    for _ in range(120):
        run.put(server, "overwritten", 40_000)


def add_unflushed_writes(run: Run, server: Server) -> None:
    """Restarts a server, and kills it after a few writes that are then only in the WAL."""
    run.stop(server)
    run.start(server, Checkpoints.RARE)
    run.wait_until_ready(server)
    for _ in range(3):
        run.put(server)
    run.kill(server)


def build_checkpointed(run: Run) -> None:
    """Builds a node that needs both its checkpoints and its WAL."""
    [server] = run.servers
    start_new_cluster(run, Checkpoints.FREQUENT)
    truncate_raft_log(run, server)
    add_unflushed_writes(run, server)


def build_long_wal(run: Run) -> None:
    """Builds a node whose third WAL segment is nearly full. It recycles segments once it begins the fourth."""
    [server] = run.servers
    start_new_cluster(run, Checkpoints.FREQUENT)
    run.fill_log(server, 46)
    run.stop(server)


def build_lagging(run: Run) -> None:
    """Builds three nodes, of which the third needs a snapshot. It already has the base file of that snapshot."""
    first, second, third = run.servers
    start_new_cluster(run, Checkpoints.BY_SIZE)
    for number in range(2):
        run.put(first, f"base-{number}", LARGE_BYTES)

    def has_checkpoint() -> bool:
        run.put(first, "overwritten", 40_000)
        return any(third.data.glob("checkpoints/r*/*/confirmed-*"))

    run.wait("the third node has a checkpoint", has_checkpoint)
    run.stop(third)

    run.put(first)
    truncate_raft_log(run, first)
    run.wait_until_caught_up(first)
    run.stop(first)
    run.kill(second)


def build_host(run: Run) -> None:
    """Builds a host with two members. The second has the only replica of a shard."""
    [server] = run.servers
    start_new_cluster(run, Checkpoints.FREQUENT)
    run.wait("the second member has a shard", lambda: any(server.data.glob("member-2/checkpoints/r*/*/base-*")))
    run.wait("the cluster has settled", lambda: run.kv(server, "status", "--wait", "10s", "--settled"))
    add_unflushed_writes(run, server)


EMPTY = Recipe("empty", Topology(), build_empty)
CHECKPOINTED = Recipe("checkpointed", Topology(), build_checkpointed)
LONG_WAL = Recipe("long-wal", Topology(), build_long_wal)
LAGGING = Recipe("lagging", Topology(servers=3), build_lagging)
HOST = Recipe("host", Topology(members=2), build_host)
