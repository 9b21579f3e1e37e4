"""Rule 3: the messages that the judge knows, the step that each advises, and what must have happened to justify it."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from journal import Rule, Violation
from nodes import Node


class Step(Enum):
    MAKE_ROOM = "free some space"
    PUT_LOG_BACK = "put the log back"
    SWAP_LOG_BACK = "move the other log away, and put the node's own back"
    PUT_DIRECTORY_BACK = "put the directory back"
    MOVE_OTHER_AWAY = "move the other directory away"
    REMOVE_LINK = "remove the link"
    RESTART = "start again"
    REPLACE_OR_RECOVER = "replace the node, or recover if most are damaged"
    AWAIT_OR_RECOVER = "wait for another replica, or recover if none is left"
    FROM_CHECKPOINTS = "recover from checkpoints"
    LEAVE_OUT = "leave the directory out"


@dataclass(frozen=True)
class Advice:
    pattern: str
    step: Step
    has_cause: Callable[[Node], bool]


def is_harmed(node: Node) -> bool:
    return node.exposure.is_harmed


def is_misplaced(node: Node) -> bool:
    return node.data.resolve() != node.home


def broken_links(node: Node) -> set[Path]:
    """Returns the links that a running node asks to remove. Only a lost directory justifies that advice."""
    names = re.findall(r"the link (\S+) no longer leads to this node's directory", node.said())
    links = {node.home / name for name in names}
    return {link for link in links if link.is_symlink() and node.exposure.needs_repair}


# The last words of a node that exits.
EXITS = [
    Advice("free some space and start again", Step.MAKE_ROOM, lambda node: node.exposure.was_disk_full),
    Advice("`log` was moved away, put it back", Step.PUT_LOG_BACK, lambda node: node.moved_log is not None),
    Advice("log belongs to another node.* Move it away", Step.SWAP_LOG_BACK, lambda node: node.moved_log is not None),
    Advice("Put that very directory back|put the directory back", Step.PUT_DIRECTORY_BACK, is_misplaced),
    Advice("If it is lost.*, replace the node", Step.REPLACE_OR_RECOVER, is_harmed),
    Advice("will refuse any other copy too, so replace the node", Step.REPLACE_OR_RECOVER, is_misplaced),
    Advice("is empty.* use --peers or --join", Step.REPLACE_OR_RECOVER, is_harmed),
    Advice("run `kv-server recover`. If not, replace this node", Step.REPLACE_OR_RECOVER, is_harmed),
]

# What `kv status` says of a replica.
TROUBLES = [
    Advice("its state is lost, and it is waiting for a copy from another replica", Step.AWAIT_OR_RECOVER, is_harmed),
    Advice("out of service", Step.RESTART, is_harmed),
]

# The log of a node that keeps running.
WARNINGS = [
    Advice("move that one away", Step.MOVE_OTHER_AWAY, lambda node: node.is_displaced),
]

# The refusals of `kv-server recover`.
REFUSALS = [
    Advice("see what its checkpoints still hold", Step.FROM_CHECKPOINTS, is_harmed),
    Advice("Leave this directory out|leave it out|is not a node's data directory", Step.LEAVE_OUT, is_harmed),
]


def step_for(table: list[Advice], node: Node, message: str) -> Step:
    """The first step that the message advises, and that fits what has happened to the node."""
    known = [advice for advice in table if re.search(advice.pattern, message)]
    if not known:
        raise Violation(Rule.ADVICE, f"{node} gives no advice that the judge knows: {message}")

    for advice in known:
        if advice.has_cause(node):
            return advice.step
    raise Violation(Rule.WRITES, f"{node} gives up, although no act has destroyed its data: {message}")
