"""Starts from the wrong files, while the right ones still exist. Each drill begins and ends with a healthy cluster."""

import time

from acts import copy
from caretaker import Caretaker
from cluster import Cluster
from journal import Rule
from nodes import Node


def start_without_log(cluster: Cluster, node: Node) -> None:
    cluster.stop([node])
    node.moved_log = (node.home / "log").rename(node.new_path("moved"))
    cluster.journal.note("acts", "start without log", str(node))
    expect_refusal(cluster, node)


def start_with_log_of_peer(cluster: Cluster, node: Node) -> None:
    """As if two machines had swapped the disks of their logs."""
    peer = next(other for other in cluster.nodes if other is not node)
    cluster.stop([node])
    log = node.home / "log"
    node.moved_log = log.rename(node.new_path("moved"))
    with peer.paused():
        copy(node, peer.home / "log", log)
    cluster.foreign.seal(log)
    cluster.journal.note("acts", "start with the log of a peer", str(node))
    expect_refusal(cluster, node)


def start_without_directory(cluster: Cluster, node: Node) -> None:
    """As if its disk were not mounted."""
    cluster.stop([node])
    place = node.home
    node.home = place.rename(node.new_path("moved"))
    place.mkdir()
    node.give(place)
    cluster.journal.note("acts", "start without directory", str(node))
    expect_refusal(cluster, node)


def start_copy_of_last_run(cluster: Cluster, node: Node) -> None:
    start_older_copy(cluster, node, restarts=False)


def start_copy_of_earlier_run(cluster: Cluster, node: Node) -> None:
    start_older_copy(cluster, node, restarts=True)


def start_older_copy(cluster: Cluster, node: Node, *, restarts: bool) -> None:
    older = node.new_path("backup")
    with node.paused():
        copy(node, node.home, older)
    if restarts:
        cluster.stop([node])
        Caretaker(cluster).restore_service()
    with cluster.workload.running(first_writes=12):
        cluster.stop([node])

    place = node.home
    node.home = place.rename(node.new_path("moved"))
    older.rename(place)
    cluster.journal.note("acts", "start an older copy", f"{node}, {restarts=}")
    if restarts:
        expect_refusal(cluster, node)
    else:
        # The manual says that such a copy may go unnoticed. It then catches up, and is the node's directory.
        Caretaker(cluster).restore_service()
        node.home = node.data.resolve()


def go_back_to_copies(cluster: Cluster, _: Node) -> None:
    """Copies the stopped nodes, runs them again, and then restores the copies as the manual says."""
    cluster.stop(cluster.nodes)
    copied_at = time.time()
    copies = {node: node.new_path("backup") for node in cluster.nodes}
    for node, target in copies.items():
        copy(node, node.home, target)
    Caretaker(cluster).restore_service()

    cluster.stop(cluster.nodes)
    for node, target in copies.items():
        cluster.foreign.seal(node.home.rename(node.new_path("moved")))
        target.rename(node.home)
    cluster.journal.note("acts", "restore copies")
    cluster.ledger.accept_loss(copied_at, has_cause=True)
    caretaker = Caretaker(cluster)
    caretaker.recover()
    caretaker.restore_service()


def expect_refusal(cluster: Cluster, node: Node) -> None:
    # A node with peers must be refused even without `--cluster-id`.
    cluster.start(node, with_id=cluster.size == 1)
    for _ in cluster.waiting(Rule.WRITES, f"{node} runs without its data"):
        if not node.is_running():
            break
    Caretaker(cluster).restore_service()


DRILLS = [start_without_log, start_without_directory, go_back_to_copies]
# Only peers can notice an older copy.
DRILLS_WITH_PEERS = [*DRILLS, start_with_log_of_peer, start_copy_of_last_run, start_copy_of_earlier_run]
