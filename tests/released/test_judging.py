"""The runner can't pass in vain."""

import sys
from pathlib import Path

import pytest
from commands import Ended, SuiteError, attempt
from may_fail import parse, problems_of
from suite import Outcome, read_junit

LIST = """
[[python]]
kind = "private"
reason = "It reads a private field."
[python.tests]
"a.py::test_one" = "no attribute '_jobs'"
"""
LANGUAGES = ["python"]
PASSED = Outcome("a.py::test_two", None)
EXCUSED = Outcome("a.py::test_one[memory]", "Consumer has no attribute '_jobs'")


def test_a_listed_test_may_fail() -> None:
    assert problems_of([PASSED, EXCUSED], parse(LIST, LANGUAGES), is_complete=True) == []


def test_a_racy_test_may_pass_but_not_fail_differently() -> None:
    entries = parse(LIST.replace("kind =", "racy = true\nkind ="), LANGUAGES)
    assert problems_of([EXCUSED, Outcome("a.py::test_one[cluster]", None)], entries, is_complete=True) == []
    assert problems_of([Outcome("a.py::test_one", "a job ran twice")], entries, is_complete=True) != []


def test_a_partial_run_may_lack_a_listed_test() -> None:
    assert problems_of([PASSED], parse(LIST, LANGUAGES), is_complete=False) == []


def test_even_a_partial_run_needs_a_test() -> None:
    assert problems_of([], [], is_complete=False) == ["no test has run"]


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        ([EXCUSED, Outcome("a.py::test_one_more", EXCUSED.failure)], "test_one_more fails"),
        ([EXCUSED, Outcome("a.py::test_one[cluster]", None)], "passes"),
        ([Outcome("a.py::test_one", "a job ran twice")], "fails otherwise"),
        ([PASSED], "does not exist"),
    ],
)
def test_outcomes_must_agree_with_the_list(outcomes: list[Outcome], expected: str) -> None:
    [problem] = problems_of(outcomes, parse(LIST, LANGUAGES), is_complete=True)
    assert expected in problem


@pytest.mark.parametrize(("right", "wrong"), [("python", "rust"), ("private", "flaky"), ("no attribute '_jobs'", "")])
def test_a_wrong_entry_is_refused(right: str, wrong: str) -> None:
    with pytest.raises(ValueError, match="the entry for"):
        parse(LIST.replace(right, wrong), LANGUAGES)


def run_pytest(source: str, directory: Path) -> list[Outcome]:
    (directory / "a.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--junit-xml=report.xml", "a.py"]
    return read_junit(directory / "report.xml", "a.py", attempt(command, directory))


@pytest.mark.parametrize("source", ["", "from os import gone", "import os\ndef test_a(): os._exit(0)"])
def test_a_file_whose_tests_do_not_run_is_an_error(source: str, tmp_path: Path) -> None:
    with pytest.raises(SuiteError):
        run_pytest(source, tmp_path)


def test_a_skip_and_a_missing_fixture_are_failures(tmp_path: Path) -> None:
    source = "import pytest\ndef test_a(): pass\ndef test_b(): pytest.skip()\ndef test_c(gone): pass"
    assert [one.test for one in run_pytest(source, tmp_path) if one.failure] == ["a.py::test_b", "a.py::test_c"]


def test_a_failure_after_the_last_test_is_an_error(tmp_path: Path) -> None:
    report = tmp_path / "report.xml"
    report.write_text('<testsuites><testcase name="one"/></testsuites>')
    with pytest.raises(SuiteError, match="unhandled rejection"):
        read_junit(report, "a.test.ts", Ended(1, "unhandled rejection"))


def test_a_command_that_hangs_fails(tmp_path: Path) -> None:
    assert attempt(["sleep", "100"], tmp_path, patience_secs=0).status == 124
