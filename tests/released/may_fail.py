"""Reads may_fail.toml, and judges outcomes by it."""

import dataclasses
import textwrap
import tomllib
from collections.abc import Collection

from suite import Outcome

KINDS = ["private", "wording", "newer", "wrong result", "break"]


@dataclasses.dataclass(frozen=True)
class Entry:
    language: str
    test: str
    fails_with: str
    kind: str
    reason: str
    may_pass: bool

    def names(self, outcome: Outcome) -> bool:
        """A name without pytest's parameters stands for all of them."""
        return outcome.test == self.test or outcome.test.startswith(f"{self.test}[")


def parse(text: str, languages: Collection[str]) -> list[Entry]:
    entries = [
        Entry(language, test, fails_with, group["kind"], group["reason"], group.get("racy", False))
        for language, groups in tomllib.loads(text).items()
        for group in groups
        for test, fails_with in group["tests"].items()
    ]

    for entry in entries:
        if not all([entry.fails_with, entry.reason]):
            raise ValueError(f"the entry for {entry.test} has an empty field")
        if entry.kind not in KINDS:
            raise ValueError(f"the entry for {entry.test} must have one of the kinds {KINDS}")
        if entry.language not in languages:
            raise ValueError(f"the entry for {entry.test} is under {entry.language}, which has no tests")
    return entries


def problems_of(outcomes: list[Outcome], entries: list[Entry], is_complete: bool) -> list[str]:
    """Judges a suite by its entries. Only a complete run can tell that an entry names no test."""
    problems = [] if outcomes else ["no test has run"]
    for outcome in outcomes:
        listed = [entry for entry in entries if entry.names(outcome)]
        if outcome.failure is None:
            if not all(entry.may_pass for entry in listed):
                problems.append(f"{outcome.test} passes: remove it from may_fail.toml")
        elif not any(entry.fails_with in outcome.failure for entry in listed):
            how = "fails otherwise than may_fail.toml says" if listed else "fails"
            problems.append(f"{outcome.test} {how}\n{textwrap.indent(outcome.failure, '    ')}")

    if is_complete:
        unknown = [entry for entry in entries if not any(map(entry.names, outcomes))]
        problems += [f"{entry.test} does not exist: correct may_fail.toml" for entry in unknown]
    return problems
