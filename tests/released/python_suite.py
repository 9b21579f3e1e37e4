"""The tests of a release's Python package, and the examples of its manual, on today's package and server."""

import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from commands import ROOT, SuiteError, attempt, require
from suite import Outcome, Suite, read_junit

FOLDER = "kv-client/python"

# The other files run the suites of other projects, long loads, or Redis.
ALL = ["client/**/test_*.py", "adapters/test_*.py", "test_manual.py"]

# The common calls, and the rules that the package adds to the Rust client.
QUICK = [
    "client/test_jobs.py",
    "client/test_keys.py",
    "client/test_mistakes.py",
    "client/test_topics.py",
    "client/test_transactions.py",
    "adapters/test_files.py",
]

# These check the release's own generator and manifest.
LEFT_OUT = [
    "tests/client/test_package.py::test_the_blocking_classes_are_up_to_date",
    "tests/client/test_package.py::test_the_extra_for_the_server",
]

FILES_AT_ONCE = 4


def replace_package(suite: Suite) -> None:
    [library] = suite.build.directory.glob("libkv_python.*")
    require([sys.executable, "develop.py", library], ROOT / FOLDER)

    package = suite.sources / FOLDER / "kv_client"
    shutil.rmtree(package)
    shutil.copytree(ROOT / FOLDER / "kv_client", package)


def selected_files(suite: Suite) -> list[str]:
    tests = suite.sources / FOLDER / "tests"
    files = []
    for pattern in ALL:
        found = sorted(str(file.relative_to(tests)) for file in tests.glob(pattern))
        if not found:
            raise SuiteError(f"no file of tests is named {pattern}")
        files += found

    if suite.is_quick:
        files = [file for file in files if file in QUICK]
    return [file for file in files if suite.selects(file)]


def run_file(suite: Suite, file: str) -> list[Outcome]:
    folder = suite.sources / FOLDER
    report = folder / "tests" / f"{file}.xml"
    options = [
        "-p",
        "pytest_listed",
        "--tb=short",
        f"--junit-xml={report}",
        *(f"--deselect={test}" for test in LEFT_OUT),
    ]
    variables = {
        "KV_LISTED_TESTS": "\n".join(suite.listed),
        "KV_LISTED_SECS": "10" if suite.is_quick else "30",
        "KV_SERVER": str(suite.build.directory / "kv-server"),
        "PYTHONPATH": str(folder),
        # The caller's options could deselect tests.
        "PYTEST_ADDOPTS": "",
    }
    ended = attempt([sys.executable, "-m", "pytest", f"tests/{file}", *options], folder, variables)
    return read_junit(report, file, ended)


def run(suite: Suite) -> list[Outcome]:
    replace_package(suite)
    shutil.copy(Path(__file__).with_name("pytest_listed.py"), suite.sources / FOLDER)
    with ThreadPoolExecutor(FILES_AT_ONCE) as pool:
        return [one for outcomes in pool.map(partial(run_file, suite), selected_files(suite)) for one in outcomes]
