"""Gets a cluster back into service by doing what its messages say, and nothing else."""

import re
import time

from advice import EXITS, TROUBLES, WARNINGS, Step, broken_links, step_for
from cluster import Cluster
from exposure import Exposure
from journal import Rule, Violation
from nodes import Node
from recovery import recover
from workload import read_all

# A node checks its files each second.
NOTICE_SECS = 1.5
# After so long without service, the operator asks `kv status`.
STATUS_SECS = 4


class Caretaker:
    """Deals with one outage. Advice that a node gives again after it was followed has not worked."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.followed: set[tuple[Node, Step]] = set()
        # Nodes that wait for their replacement or a recovery.
        self.damaged: list[Node] = []

    def await_repairs(self) -> None:
        """Keeps the nodes running under load, until they have repaired all that they can."""
        cluster = self.cluster
        time.sleep(NOTICE_SECS)
        for node in cluster.nodes:
            node.make_room()

        # On a busy machine time proves little. A node that has since made checkpoints has also had time for its checks.
        progress = {node: Progress(node) for node in cluster.nodes}
        for secs in cluster.waiting(Rule.ADVICE, "the nodes were kept running, but do not get well"):
            self.follow_warnings()
            if len(cluster.running()) < len(cluster.nodes):
                return
            # A node stays ready while any of its replicas serves, so only the status shows one that is lost.
            is_steady = all([each.is_steady() for each in progress.values()])
            if (is_steady or secs > STATUS_SECS) and self.troubles():
                return
            if is_steady:
                break

        for node in cluster.nodes:
            if node.exposure.needs_repair:
                cluster.journal.note("advice", "keep the node running", str(node))
            node.exposure.repaired()

    def follow_warnings(self) -> None:
        for node in self.cluster.running():
            for advice in WARNINGS:
                if advice.has_cause(node) and re.search(advice.pattern, node.said()):
                    self.follow(node, advice.step)
            for link in broken_links(node):
                self.cluster.journal.note("advice", Step.REMOVE_LINK.value, f"{node}, {link}")
                link.unlink()

    def judge_exits(self) -> list[tuple[Node, Step]]:
        """The advice of the nodes that have ended by themselves."""
        steps = []
        for node in self.cluster.nodes:
            if node.process and not node.is_running():
                # The exit itself may destroy data, which is no excuse for it.
                steps.append((node, step_for(EXITS, node, node.last_words())))
                status = self.cluster.reap(node)
                self.cluster.journal.note("outcomes", f"refusal with {status}", f"{node}: {node.last_words()[:200]}")
                if status not in (2, 3, 4, 6):
                    raise Violation(Rule.ADVICE, f"{node} refuses with status {status}")
        return steps

    def troubles(self) -> set[tuple[Node, Step]]:
        """The advice of `kv status` for replicas."""
        status = self.cluster.status() or {"nodes": [], "shards": []}
        addresses = {member["node"]: member["address"] for member in status["nodes"]}
        return {
            (node, step_for(TROUBLES, node, replica["trouble"]))
            for shard in status["shards"]
            for replica in shard["replicas"]
            for node in self.cluster.nodes
            if "trouble" in replica and node.client == addresses.get(replica["node"])
        }

    def restore_service(self) -> None:
        """Starts the nodes, follows their advice until all serve, and checks every key."""
        while not self.serves_without_help():
            pass

    def serves_without_help(self) -> bool:
        """Waits until the cluster serves, or until the operator has taken a step."""
        cluster = self.cluster
        for node in cluster.nodes:
            if not node.process and node not in self.damaged:
                cluster.start(node)

        for secs in cluster.waiting(Rule.ADVICE, "the cluster neither serves nor says what to do"):
            if exits := self.judge_exits():
                for node, step in exits:
                    self.follow(node, step)
                break
            if not self.damaged and cluster.is_ready() and self.check_keys():
                return True
            if self.deal_with_damage(self.troubles() if secs > STATUS_SECS else set()):
                break
            if secs > NOTICE_SECS:
                for node in cluster.nodes:
                    node.make_room()
        return False

    def check_keys(self) -> bool:
        """False if the cluster does not answer reads and writes yet."""
        cluster = self.cluster
        served = read_all(cluster.nodes[0])
        if served is None:
            return False

        if lost := cluster.ledger.check(served):
            cluster.journal.note("outcomes", "keys lost as named", f"{lost} keys")
        if not all(cluster.workload.put_new_key(node) for node in cluster.nodes):
            return False
        cluster.journal.note("outcomes", "all keys checked", f"{len(served)} keys")
        return True

    def deal_with_damage(self, troubles: set[tuple[Node, Step]]) -> bool:
        """Returns whether there was a step to take."""
        cluster = self.cluster
        for node, step in troubles - self.followed:
            if step is Step.RESTART:
                self.follow(node, step)
                return True

        if 2 * len({*self.damaged, *(node for node, _ in troubles)}) > cluster.size:
            if cluster.was_recovered:
                raise Violation(Rule.ADVICE, "most nodes are still damaged after a recovery")
            self.recover()
            return True

        others = [node for node in cluster.nodes if node not in self.damaged]
        if self.damaged and all(node.is_ready() for node in others):
            node = self.damaged[0]
            if cluster.remove_member(node):
                cluster.journal.note("outcomes", "node replaced", str(node))
                self.renew(self.damaged.pop(0), ["--join", others[0].peer])
                return True
        return False

    def recover(self) -> None:
        lost = recover(self.cluster)
        self.damaged.clear()
        survivor = next(node for node in self.cluster.nodes if node not in lost)
        for node in lost:
            self.renew(node, ["--peers", survivor.peer])

    def renew(self, node: Node, contact: list[str]) -> None:
        """Lets a node join with an empty directory."""
        node.make_room()
        node.data = node.home = node.new_path("data")
        node.membership = [*contact, "--peer", node.peer]
        node.exposure = Exposure()

    def follow(self, node: Node, step: Step) -> None:
        if (node, step) in self.followed:
            raise Violation(Rule.ADVICE, f"'{step.value}' has not helped {node}: {node.last_words()}")
        self.followed.add((node, step))
        self.cluster.journal.note("advice", step.value, str(node))

        match step:
            case Step.MAKE_ROOM:
                node.make_room()
            case Step.PUT_LOG_BACK:
                node.put_log_back()
            case Step.SWAP_LOG_BACK:
                (node.home / "log").rename(node.new_path("other"))
                node.put_log_back()
            case Step.PUT_DIRECTORY_BACK:
                node.put_directory_back()
            case Step.MOVE_OTHER_AWAY:
                node.move_other_away()
            case Step.RESTART:
                self.cluster.stop([node])
            case Step.REPLACE_OR_RECOVER:
                self.damaged.append(node)


class Progress:
    """Watches a node until it has been well for a while."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.written: set[float] = set()

    def is_steady(self) -> bool:
        """Whether it has written checkpoints twice while it was ready and lacked no file."""
        node = self.node
        metrics = node.metrics()
        if not metrics["kv_ready"] or metrics["kv_files_missing"] or node.is_displaced:
            self.written.clear()
        self.written.add(metrics["kv_checkpoint_written_bytes_total"])
        return len(self.written) > 2
