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

# The kv-proto of these releases is built on their own kv-core. Later tests pass it values of today's core.
WITH_OWN_CORE = ["0.1.2", "0.1.3"]

# Literals in a release's kv-proto, each as today's core needs it. Neither kv-client nor kv-server shows these types.
CORE_LITERALS = {"millis: wait.wait_ms }": "millis: wait.wait_ms, last_hash: None }"}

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


def compile_library(suite: Suite, name: str, folder: str, crates: dict[str, Path]) -> Path:
    rustc(suite, [f"{folder}/src/lib.rs", "--crate-type=lib", f"--crate-name={name}"], crates)
    return suite.sources / f"lib{name}.rlib"


def compile_protocol(suite: Suite) -> Path:
    """The release's own kv-proto. The tests' fake nodes implement its services, to which today's adds methods."""
    crates = {}
    if suite.version in WITH_OWN_CORE:
        crates["kv_core"] = compile_library(suite, "released_core", "kv-core", {})
    else:
        for file in (suite.sources / "proto/src/convert").glob("*.rs"):
            for released, current in CORE_LITERALS.items():
                file.write_text(file.read_text().replace(released, current))
    return compile_library(suite, "released_proto", "proto", crates)


def prefix_of(program: Path) -> str:
    """The other programs became modules of `client` in 0.1.2. With this prefix, their tests keep their names."""
    return "" if program.stem == "client" else f"{program.stem}::"


def names_in(program: Path, *options: str) -> set[str]:
    lines = require([program, "--list", *options], program.parent).splitlines()
    return {line.removesuffix(": test") for line in lines if line.endswith(": test")}


def selected_tests(suite: Suite, program: Path) -> list[str]:
    names = names_in(program)
    if not names:
        raise SuiteError(f"{program.name} has no tests")
    if suite.is_quick:
        names -= names_in(program, "--ignored")

    tests = [prefix_of(program) + name for name in sorted(names)]
    return [test for test in tests if suite.selects(test) and not any(part in test for part in LEFT_OUT)]


def run_test(suite: Suite, program: Path, test: str) -> Outcome:
    """Each test has its own process, so that one that hangs or aborts hides no other."""
    command: Command = [program, "--include-ignored", "--exact", test.removeprefix(prefix_of(program))]
    ended = attempt(command, suite.sources / "kv-client", {"RUST_BACKTRACE": "0"}, TEST_SECS_MAX)
    has_passed = ended.status == 0 and "test result: ok. 1 passed" in ended.output
    return Outcome(test, None if has_passed else f"status {ended.status}\n{ended.output}")


def run(suite: Suite) -> list[Outcome]:
    folder = suite.sources / "kv-client/tests"
    roots = {file.stem: file for file in folder.glob("*.rs")}
    roots |= {file.parent.name: file for file in folder.glob("*/main.rs")}
    features = [f'--cfg=feature="{feature}"' for feature in suite.build.features]
    protocol = compile_protocol(suite)

    outcomes: list[Outcome] = []
    for name, root in sorted(roots.items()):
        # A test of the compiler's messages looks for the libraries beside its program.
        program = suite.build.directory / f"{name}.test"
        rustc(suite, [root, "--test", f"--crate-name={name}", "-o", program, *features], {"kv_proto": protocol})
        with ThreadPoolExecutor(TESTS_AT_ONCE) as pool:
            outcomes += pool.map(partial(run_test, suite, program), selected_tests(suite, program))
    return outcomes
