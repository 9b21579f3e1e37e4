"""Runs `kv-server recover` as its messages say, and holds it to its report."""

import re
import shlex
from datetime import datetime

from advice import REFUSALS, Step, step_for
from cluster import Cluster
from journal import Rule, Violation
from nodes import Node

# A checkpoint's file is younger than its last write: by this much at most, also on a busy machine.
CHECKPOINT_SECS_MAX = 10


class NothingLeft(Exception):
    """kv has refused every directory, each for a cause. That ends a run."""


def recover(cluster: Cluster) -> list[Node]:
    """Stops all nodes, and recovers their directories. Returns the nodes that had to be left out."""
    cluster.stop(cluster.nodes)
    for node in cluster.nodes:
        node.make_room()
    user = None if cluster.recovers_as_root else cluster.user

    kept, report = dry_run(cluster, user)
    since = named_loss(report)
    if since is not None:
        cluster.ledger.accept_loss(since, has_cause=cluster.is_majority_harmed())

    applied = cluster.run(*printed_command(report), user=user)
    if applied.returncode != 0:
        raise Violation(Rule.ADVICE, f"the command that `recover` has printed fails: {applied.stderr[-500:]}")
    cluster.was_recovered = True
    cluster.journal.note("acts", "recover as root" if cluster.recovers_as_root else "recover")
    cluster.journal.note("outcomes", "recovery names no loss" if since is None else "recovery names a loss")
    return [node for node in cluster.nodes if node not in kept]


def dry_run(cluster: Cluster, user: int | None) -> tuple[list[Node], str]:
    """Follows the refusals until there is a report. Returns it with the nodes that it covers."""
    kept = list(cluster.nodes)
    advised: list[str] = []
    while kept:
        command = advised or ["kv-server", "recover", *(str(node.data) for node in kept)]
        unchanged = [held for node in kept for held in cluster.foreign.protect(node.home)]
        ran = cluster.run(*command, user=user)
        cluster.foreign.check()
        cluster.foreign.release(unchanged)
        if ran.returncode == 0:
            return kept, ran.stdout

        named = [node for node in kept if str(node.disk) in ran.stderr.partition("\n")[0]]
        if not named:
            raise Violation(Rule.ADVICE, f"`recover` refuses, and names no directory: {ran.stderr}")
        step = step_for(REFUSALS, named[0], ran.stderr)
        cluster.journal.note("advice", step.value, str(named[0]))
        if step is Step.LEAVE_OUT:
            kept.remove(named[0])
            advised = []
        elif advised:
            raise Violation(Rule.ADVICE, f"`recover` refuses the command that it has advised: {ran.stderr}")
        else:
            advised = printed_command(ran.stderr)
    raise NothingLeft


def printed_command(text: str) -> list[str]:
    commands = re.findall(r"^ +(kv-server recover .*)$", text, re.MULTILINE)
    if not commands:
        raise Violation(Rule.ADVICE, f"`recover` prints no command to go on with: {text}")
    return shlex.split(commands[-1])


def named_loss(report: str) -> float | None:
    """The time from which on a report gives writes up, or None if it promises them all."""
    if re.search("lost everything|may have lost the last acknowledged writes", report):
        return 0
    if "lost every write since" not in report:
        return None
    made = re.search(r"the surviving checkpoints were made from (\S+Z)", report)
    return datetime.fromisoformat(made[1]).timestamp() - CHECKPOINT_SECS_MAX if made else 0
