"""Runs the client tests of the releases, unchanged and from git, against the clients and the server of this tree.

Exits with 0 if exactly the tests of may_fail.toml fail, and with 2 if the clone lacks a release's commit.
"""

import argparse
import dataclasses
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import may_fail
import python_suite
import rust_suite
import typescript_suite
from commands import ROOT, SuiteError, attempt, require
from suite import Outcome, Suite
from workspace import build_into


@dataclasses.dataclass(frozen=True)
class Language:
    first_release: str
    run: Callable[[Suite], list[Outcome]]


LANGUAGES = {
    "rust": Language("0.1.0", rust_suite.run),
    "python": Language("0.1.3", python_suite.run),
    "typescript": Language("0.1.4", typescript_suite.run),
}

COMMITS = dict(line.split() for line in (ROOT / "tests/system/releases/commits").read_text().splitlines())
VERSIONS = list(COMMITS)
SUITES = [
    (version, name)
    for name, language in LANGUAGES.items()
    for version in VERSIONS[VERSIONS.index(language.first_release) :]
]


def version_of(release: str) -> str:
    for version, commit in COMMITS.items():
        if release in [version, commit]:
            return version
    raise argparse.ArgumentTypeError(f"{release} is not in tests/system/releases/commits")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/released/run", description=__doc__)
    parser.add_argument("releases", nargs="*", type=version_of, default=VERSIONS, help="versions or commits; else all")
    parser.add_argument("--quick", action="store_true", help="leave out the slow tests of Rust and Python")
    parser.add_argument("--language", choices=LANGUAGES)
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        metavar="PART",
        help="with --language: a part of a test's name in Rust, else of a file's name; may be repeated",
    )
    options = parser.parse_args()

    options.suites = [
        (version, language)
        for version, language in SUITES
        if version in options.releases and options.language in [None, language]
    ]
    if not options.suites:
        parser.error(f"these releases have no tests in {options.language}")
    for version in options.releases:
        if attempt(["git", "cat-file", "-e", f"{COMMITS[version]}^{{commit}}"], ROOT).status != 0:
            parser.error(f"commit {COMMITS[version]} is not in this clone: git fetch --unshallow")
    return options


def unpack(version: str, work: Path) -> Path:
    sources = work / version
    if not sources.exists():
        sources.mkdir()
        require(["git", "archive", "--output", work / "sources.tar", COMMITS[version]], ROOT)
        require(["tar", "-xf", work / "sources.tar"], sources)
    return sources


def judge(language: str, suite: Suite, entries: list[may_fail.Entry]) -> tuple[list[Outcome], list[str]]:
    try:
        outcomes = LANGUAGES[language].run(suite)
    except SuiteError as error:
        return [], [str(error)]
    return outcomes, may_fail.problems_of(outcomes, entries, is_complete=not suite.is_quick and not suite.only)


def summary(outcomes: list[Outcome], problems: list[str]) -> str:
    passed = sum(outcome.failure is None for outcome in outcomes)
    verdict = f"; PROBLEMS: {len(problems)}" if problems else " as listed"
    return f"{passed} tests pass, {len(outcomes) - passed} fail{verdict}"


def main() -> int:
    options = parse_options()
    entries = may_fail.parse(Path(__file__).with_name("may_fail.toml").read_text(), SUITES)

    all_outcomes = []
    all_problems = []
    with tempfile.TemporaryDirectory(prefix="released-", dir=ROOT / "target") as work:
        build = build_into(Path(work, "build"))
        for version, language in options.suites:
            started = time.monotonic()
            listed = [entry for entry in entries if entry.language == language and version in entry.releases]
            sources = unpack(version, Path(work))
            suite = Suite(version, sources, build, options.quick, options.only, [one.test for one in listed])
            outcomes, problems = judge(language, suite, listed)

            for text in [*problems, f"{summary(outcomes, problems)} ({time.monotonic() - started:.0f} s)"]:
                print(f"{version} {language}: {text}", flush=True)
            all_outcomes += outcomes
            all_problems += [f"{version} {language}: {problem.splitlines()[0]}" for problem in problems]

    print("", *all_problems, summary(all_outcomes, all_problems), sep="\n")
    return 1 if all_problems else 0


if __name__ == "__main__":
    sys.exit(main())
