"""What the languages have in common: the tests to run, and their outcomes."""

import dataclasses
from pathlib import Path
from xml.etree import ElementTree

from commands import Ended, SuiteError
from workspace import Build


@dataclasses.dataclass(frozen=True)
class Suite:
    sources: Path
    """The root of the release's files."""
    build: Build
    is_quick: bool
    only: list[str]
    """Parts of names. Without any, all tests run."""
    listed: list[str]
    """The tests that are expected to fail."""

    def selects(self, name: str) -> bool:
        return not self.only or any(part in name for part in self.only)


@dataclasses.dataclass(frozen=True)
class Outcome:
    test: str
    failure: str | None


def read_junit(report: Path, file: str, ended: Ended) -> list[Outcome]:
    """The outcomes of a file's tests. A skipped test has shown nothing, so it counts as failed."""
    broken = SuiteError(f"{file} ran no tests, or failed outside them, with status {ended.status}:\n{ended.output}")
    try:
        cases = ElementTree.parse(report).iter("testcase")
    except (OSError, ElementTree.ParseError):
        raise broken from None

    outcomes = []
    for case in cases:
        faults = [child for child in case if child.tag in ["failure", "error", "skipped"]]
        failure = "\n".join(f"{fault.tag}: {fault.get('message')}\n{fault.text or ''}" for fault in faults)
        outcomes.append(Outcome(f"{file}::{case.get('name')}", failure or None))

    is_status_explained = ended.status == 0 or (ended.status == 1 and any(one.failure for one in outcomes))
    if not outcomes or not is_status_explained:
        raise broken
    return outcomes
