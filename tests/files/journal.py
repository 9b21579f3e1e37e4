"""What has happened in a run, and the ways in which a run fails."""

import time
from collections import Counter
from enum import Enum


class Rule(Enum):
    FOREIGN = "rule 1, foreign bytes stay"
    WRITES = "rule 2, acknowledged writes stay"
    ADVICE = "rule 3, advice works"


class Violation(Exception):
    def __init__(self, rule: Rule, what: str) -> None:
        super().__init__(f"{rule.value}: {what}")
        self.rule = rule


class Journal:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self.counts: Counter[tuple[str, str]] = Counter()

    def count(self, group: str, name: str, times: int = 1) -> None:
        self.counts[group, name] += times

    def note(self, group: str, name: str, detail: str = "") -> None:
        """Counts an event, and lists it with its time in UTC, as in the nodes' logs."""
        now = time.time()
        clock = time.strftime("%T", time.gmtime(now)) + f".{int(now % 1 * 1000):03}"
        self.lines.append(f"{clock} {name}: {detail}".removesuffix(": "))
        self.count(group, name)
