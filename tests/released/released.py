"""Runs the client tests of the last release, unchanged and from git, against this tree's clients and server.

Exits with 0 if exactly the tests of may_fail.toml fail, and with 2 if the clone lacks the release's commit.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

import may_fail
import python_suite
import rust_suite
import typescript_suite
from commands import ROOT, SuiteError, attempt, require
from suite import Outcome, Suite
from workspace import build_into

LANGUAGES = {"rust": rust_suite.run, "python": python_suite.run, "typescript": typescript_suite.run}

VERSION, COMMIT = (ROOT / "tests/system/releases/commits").read_text().splitlines()[-1].split()


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/released/run", description=__doc__)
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

    if attempt(["git", "cat-file", "-e", f"{COMMIT}^{{commit}}"], ROOT).status != 0:
        parser.error(f"commit {COMMIT} is not in this clone: git fetch --unshallow")
    return options


def unpack(work: Path) -> Path:
    sources = work / VERSION
    sources.mkdir()
    require(["git", "archive", "--output", work / "sources.tar", COMMIT], ROOT)
    require(["tar", "-xf", work / "sources.tar"], sources)
    return sources


def judge(language: str, suite: Suite, entries: list[may_fail.Entry]) -> tuple[list[Outcome], list[str]]:
    try:
        outcomes = LANGUAGES[language](suite)
    except SuiteError as error:
        return [], [str(error)]
    return outcomes, may_fail.problems_of(outcomes, entries, is_complete=not suite.is_quick and not suite.only)


def summary(outcomes: list[Outcome], problems: list[str]) -> str:
    passed = sum(outcome.failure is None for outcome in outcomes)
    verdict = f"; PROBLEMS: {len(problems)}" if problems else " as listed"
    return f"{passed} tests pass, {len(outcomes) - passed} fail{verdict}"


def main() -> int:
    options = parse_options()
    entries = may_fail.parse(Path(__file__).with_name("may_fail.toml").read_text(), LANGUAGES)

    all_outcomes = []
    all_problems = []
    with tempfile.TemporaryDirectory(prefix="released-", dir=ROOT / "target") as work:
        build = build_into(Path(work, "build"))
        sources = unpack(Path(work))
        for language in [options.language] if options.language else LANGUAGES:
            started = time.monotonic()
            listed = [entry for entry in entries if entry.language == language]
            suite = Suite(sources, build, options.quick, options.only, [one.test for one in listed])
            outcomes, problems = judge(language, suite, listed)

            for text in [*problems, f"{summary(outcomes, problems)} ({time.monotonic() - started:.0f} s)"]:
                print(f"{VERSION} {language}: {text}", flush=True)
            all_outcomes += outcomes
            all_problems += [f"{VERSION} {language}: {problem.splitlines()[0]}" for problem in problems]

    print("", *all_problems, summary(all_outcomes, all_problems), sep="\n")
    return 1 if all_problems else 0


if __name__ == "__main__":
    sys.exit(main())
