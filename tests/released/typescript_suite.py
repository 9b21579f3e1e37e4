"""The tests of a release's TypeScript client, compiled and run with today's client, on today's server."""

import re
import shutil

from commands import ROOT, attempt, require
from suite import Outcome, Suite, read_junit

FOLDER = "kv-client/js"
FILE_SECS_MAX = 300
LISTED_TEST_SECS_MAX = 30


def compile_tests(suite: Suite) -> None:
    folder = suite.sources / FOLDER
    shutil.rmtree(folder / "src")
    shutil.copytree(ROOT / FOLDER / "src", folder / "src")
    # By this file, the tests' imports of "kv-client" lead to the package around them.
    shutil.copy(ROOT / FOLDER / "package.json", folder)
    (folder / "node_modules").symlink_to(ROOT / FOLDER / "node_modules")

    # The release's scripted server omits a limit that every real server of that release announces.
    script = folder / "tests/script.ts"
    script.write_text(script.read_text().replace("streams: 64, ...limits", "streams: 64, batch_messages: 1, ...limits"))

    for project in ["src", "."]:
        require(["node_modules/.bin/tsc", "-p", project], folder)


def run_matching(suite: Suite, file: str, filters: list[str]) -> list[Outcome]:
    folder = suite.sources / FOLDER
    report = folder / "tests" / f"{file}.xml"
    report.unlink(missing_ok=True)

    # With `--test`, Node.js would count a file without tests as a test that has passed.
    options = ["--test-reporter=junit", f"--test-reporter-destination={report}", *filters]
    command = ["node", *options, f"build/tests/{file.removesuffix('.ts')}.js"]
    ended = attempt(command, folder, {"KV_PROGRAMS": str(suite.build.directory)}, FILE_SECS_MAX)
    return read_junit(report, file, ended)


def run_file(suite: Suite, file: str) -> list[Outcome]:
    """Each listed test runs alone. It has a timeout, because it may wait for something that never comes."""
    listed = [re.escape(test.partition("::")[2]) for test in suite.listed if test.startswith(f"{file}::")]
    others = [f"--test-skip-pattern=^{name}$" for name in listed]
    timeout = f"--test-timeout={LISTED_TEST_SECS_MAX * 1000}"
    runs = [others, *([f"--test-name-pattern=^{name}$", timeout] for name in listed)]
    return [outcome for filters in runs for outcome in run_matching(suite, file, filters)]


def run(suite: Suite) -> list[Outcome]:
    compile_tests(suite)
    files = sorted(file.name for file in (suite.sources / FOLDER / "tests").glob("*.test.ts"))
    return [outcome for file in files if suite.selects(file) for outcome in run_file(suite, file)]
