"""The scenarios in which a running node gets the fault. Each ends with a restart that must serve every write."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from machine import tree

from io_errors import checks
from io_errors.run import Checkpoints, Impaired, Run
from io_errors.server import Server


@contextmanager
def serving(run: Run, server: Server, checkpoints: Checkpoints, peer: Server | None = None) -> Iterator[None]:
    """Runs a server under the injector while the block executes its workload. Then restarts and verifies it."""
    if peer:
        run.start(peer, Checkpoints.BY_SIZE)
    run.start(server, checkpoints, inject=True)

    with suppress(Impaired):
        yield
        run.let_node_check_its_files(server)
        run.put(server)
    run.end_injection(server)
    verify(run, [server, peer] if peer else [server])


def verify(run: Run, servers: list[Server], *, may_set_aside: bool = False) -> None:
    # There is nothing to verify if the run never reached its call.
    if run.is_hit() or run.injector.injection is None:
        run.restart_and_verify(servers)
        if not may_set_aside:
            for server in servers:
                checks.check_nothing_set_aside(server.data)


def write_and_read(run: Run, server: Server) -> None:
    run.wait_until_ready(server)
    run.put(server)
    run.read_oldest_key(server)


def first_start(run: Run) -> None:
    [server] = run.servers
    with serving(run, server, Checkpoints.FREQUENT):
        run.init(server)
        write_and_read(run, server)


def start_and_write(run: Run) -> None:
    [server] = run.servers
    with serving(run, server, Checkpoints.FREQUENT):
        write_and_read(run, server)


def restart(run: Run) -> None:
    """A start after a crash, followed by checkpoints and compactions."""
    [server] = run.servers
    with serving(run, server, Checkpoints.FREQUENT):
        write_and_read(run, server)
        run.fill_log(server, 5)


def rare_checkpoints(run: Run) -> None:
    """The WAL grows by two segments, of which the node must create the second while it runs."""
    [server] = run.servers
    with serving(run, server, Checkpoints.RARE):
        run.wait_until_ready(server)
        run.fill_log(server, 30)


def recycling(run: Run) -> None:
    """The node recycles WAL segments, and the workload continues until it writes into one of them."""
    [server] = run.servers
    with serving(run, server, Checkpoints.FREQUENT):
        run.wait_until_ready(server)
        run.fill_log(server, 37)


def split(run: Run) -> None:
    [server] = run.servers
    with serving(run, server, Checkpoints.FREQUENT):
        write_and_read(run, server)
        run.wait(
            "a split begins", lambda: run.kv(server, "--timeout", "3s", "shard", "split", "1") or has_split(server)
        )
        run.wait("the split is done", lambda: has_split(server))


def has_split(server: Server) -> bool:
    """Checks whether the meta shard, the parent and the child all have checkpoints."""
    return len(list(server.data.glob("checkpoints/r*"))) >= 3


def hard_linked_copy(run: Run) -> None:
    """The operator has copied the stopped node with `cp -al`. The node must not write into that copy."""
    [server] = run.servers
    copy = run.directory / "copy"
    shutil.copytree(server.disk, copy, symlinks=True, copy_function=lambda file, to: Path(to).hardlink_to(file))
    for path in filter(Path.is_file, tree(copy)):
        run.operator_files.add(path)

    with serving(run, server, Checkpoints.FREQUENT):
        write_and_read(run, server)


def transfer_snapshot(run: Run, *, faulty: Server, healthy: Server) -> None:
    """The second node stays down. So the first leads, and no write succeeds until the third has caught up."""
    with serving(run, faulty, Checkpoints.BY_SIZE, peer=healthy):
        run.wait_until_ready(faulty)
        run.put(faulty)


def send_snapshot(run: Run) -> None:
    transfer_snapshot(run, faulty=run.servers[0], healthy=run.servers[2])


def receive_snapshot(run: Run) -> None:
    transfer_snapshot(run, faulty=run.servers[2], healthy=run.servers[0])


def deleted_files(run: Run) -> None:
    """A clean-up job deletes the node's files, and then one call fails.

    The node's open files are now the only copies, so it must write them back even if the error makes it exit. The
    fault can begin only between the deletion and the end of the repair, and the node is never killed.
    """
    [server] = run.servers
    gate = run.directory / "gate"
    run.start(server, Checkpoints.RARE, inject=True, gate=gate)
    write_and_read(run, server)

    # While the injector is paused, the node's file-system calls block, so no repair races with the deletion.
    with server.paused():
        for path in tree(server.data):
            is_cache = path.is_relative_to(server.data / "index")
            if path.is_file() and not is_cache and path.resolve() not in run.operator_files:
                path.unlink(missing_ok=True)
        gate.touch()

    def is_repaired() -> bool:
        # The WAL and the checkpoints are checked separately, so the metric may be zero before both are restored.
        has_files = bool(server.segments()) and any(server.data.glob("checkpoints/r*/*/base-*"))
        return has_files and server.is_ready() and server.metrics()["kv_files_missing"] == 0

    # This write usually goes into the deleted segment, before the node has noticed anything.
    run.client.put(server, run.client.new_key(), size=0, timeout="2s")
    with suppress(Impaired):
        run.wait("the node has restored its files", is_repaired, despite_fault=True)
        run.let_node_check_its_files(server)
        run.put(server)

    gate.unlink()
    run.end_injection(server, may_kill=False)
    # If the name of a restored copy can't be synced, the node makes a new copy and sets the outdated one aside.
    verify(run, [server], may_set_aside=run.injector.injection is not None)
