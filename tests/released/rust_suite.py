"""The tests in a release's kv-client/tests, linked with today's client and server, and run with today's `kv`.

Cargo would build all dependencies again for a package outside the workspace, so this module calls rustc itself.
"""

import tomllib
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from commands import Command, SuiteError, attempt, require
from suite import Outcome, Suite
from workspace import output_of

# Parts of names. The first reads the release's own manifest, and the second needs an object store.
LEFT_OUT = ["dependencies::", "backups::seaweedfs::"]

TESTS_AT_ONCE = 4
TEST_SECS_MAX = 600


def rustc(suite: Suite, arguments: Command, crates: dict[str, Path]) -> None:
    manifest = tomllib.loads((suite.sources / "Cargo.toml").read_text())
    options = [
        f"--edition={manifest['workspace']['package']['edition']}",
        "--cap-lints=allow",
        f"-Ldependency={suite.build.directory}",
        f"-Ldependency={suite.sources}",
        *(f"--extern={name}={path}" for name, path in (suite.build.crates | crates).items()),
    ]
    variables = {
        "CARGO": f"{output_of('rustc', '--print=sysroot')}/bin/cargo",
        "CARGO_BIN_EXE_kv": str(suite.build.directory / "kv"),
        "CARGO_MANIFEST_DIR": str(suite.sources / "kv-client"),
    }
    require(["rustc", *arguments, *options], suite.sources, variables)


def compile_protocol(suite: Suite) -> Path:
    """The release's own kv-proto. The tests' fake nodes implement its services, to which today's may add methods."""
    # No test uses these conversions, and they build kv-core's internal types, which have changed since the release.
    for module in ["transaction", "watch"]:
        (suite.sources / f"proto/src/convert/{module}.rs").write_text("")
    rustc(suite, ["proto/src/lib.rs", "--crate-type=lib", "--crate-name=released_proto"], {})
    return suite.sources / "libreleased_proto.rlib"


def names_in(program: Path, *options: str) -> set[str]:
    lines = require([program, "--list", *options], program.parent).splitlines()
    return {line.removesuffix(": test") for line in lines if line.endswith(": test")}


def selected_tests(suite: Suite, program: Path) -> list[str]:
    names = names_in(program)
    if not names:
        raise SuiteError(f"{program.name} has no tests")
    if suite.is_quick:
        names -= names_in(program, "--ignored")

    return [test for test in sorted(names) if suite.selects(test) and not any(part in test for part in LEFT_OUT)]


def run_test(suite: Suite, program: Path, test: str) -> Outcome:
    """Each test has its own process, so that one that hangs or aborts hides no other."""
    command: Command = [program, "--include-ignored", "--exact", test]
    ended = attempt(command, suite.sources / "kv-client", {"RUST_BACKTRACE": "0"}, TEST_SECS_MAX)
    has_passed = ended.status == 0 and "test result: ok. 1 passed" in ended.output
    return Outcome(test, None if has_passed else f"status {ended.status}\n{ended.output}")


def run(suite: Suite) -> list[Outcome]:
    features = [f'--cfg=feature="{feature}"' for feature in suite.build.features]
    # `Config::hold_level` no longer exists. The tests that set it must still compile, and are listed as failing.
    formats = suite.sources / "kv-client/tests/client/cli_data/backups/formats.rs"
    formats.write_text(formats.read_text().replace("config.hold_level = true;", ""))
    # A test of the compiler's messages looks for the libraries beside its program.
    program = suite.build.directory / "client.test"
    arguments: Command = ["kv-client/tests/client/main.rs", "--test", "--crate-name=client", "-o", program, *features]
    rustc(suite, arguments, {"kv_proto": compile_protocol(suite)})

    with ThreadPoolExecutor(TESTS_AT_ONCE) as pool:
        return list(pool.map(partial(run_test, suite, program), selected_tests(suite, program)))
