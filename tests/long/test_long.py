"""`.ci/long` records its steps and resumes. It runs in a small repository, with scripts in place of its programs."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGE = Path("tests/records/README.md")
RECORDS = Path("tests/records/steps.jsonl")


def run(command: str, status: int = 0) -> str:
    environment = {"PATH": f"{Path.cwd()}/target/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"}
    ran = subprocess.run(["bash", "-c", command], env=environment, capture_output=True, text=True, timeout=120)
    assert ran.returncode == status, ran.stdout + ran.stderr
    return ran.stdout + ran.stderr


def commit() -> str:
    return run("git add -A && git -c user.name=a -c user.email=a@b commit -qm a && git rev-parse --short HEAD").strip()


def commit_version(version: str) -> str:
    Path("Cargo.toml").write_text(f'[workspace.package]\nversion = "{version}"\n')
    return commit()


def program(name: str, script: str) -> None:
    path = Path("target/bin", name)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def rows(step: str) -> list[str]:
    """The version, size and result in each row of this step."""
    lines = PAGE.read_text().splitlines()
    return [line.split("|", 2)[2].strip(" |") for line in lines if line.startswith(f"| `{step}`")]


def count_of_runs() -> int:
    return len(RECORDS.read_text().splitlines())


@pytest.fixture(autouse=True)
def first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Enters a new repository, and returns its commit."""
    monkeypatch.chdir(tmp_path)
    run("git init -q && mkdir -p .ci docs tests/long tests/records tests/system/releases target/bin")
    for path in [".ci/long", ".ci/common", ".gitignore", "tests/long/step_records.py", "tests/system/releases/commits"]:
        shutil.copy(ROOT / path, path)
    shutil.copy(ROOT / PAGE, PAGE)
    for name in ["promtool", "sim", "cargo-deny"]:
        program(name, "true")
    return commit_version("1.0.0")


def test_the_manual_has_the_table_of_the_records() -> None:
    for path in [RECORDS, Path("Cargo.toml")]:
        shutil.copy(ROOT / path, path)
    run(".ci/long --table")
    assert PAGE.read_text() == (ROOT / PAGE).read_text(), "run .ci/long --table"


def test_a_step_that_has_passed_runs_again_only_on_other_code_or_on_request(first: str) -> None:
    run(".ci/long --quick alerts")
    assert rows("alerts") == [f"1.0.0, `{first}` | full | passed"]
    assert rows("chaos") == ["**no record**"]

    commit()
    run("mkdir -p tests/sim/bugs && touch tests/sim/bugs/new.bug README.md && .ci/long alerts")
    assert count_of_runs() == 1
    run(".ci/long --again alerts")
    assert count_of_runs() == 2

    run("touch new.rs && .ci/long alerts alerts")
    assert count_of_runs() == 4
    assert "+changes" in rows("alerts")[0]


def test_a_row_describes_the_check_as_it_was_when_it_ran() -> None:
    run(".ci/long alerts")
    run("sed -i 's/the alert rules pass their tests/the rules and the dashboard pass/' .ci/long && .ci/long --table")
    assert "| `alerts`: the alert rules pass their tests |" in PAGE.read_text()

    run(".ci/long alerts")
    assert "| `alerts`: the rules and the dashboard pass |" in PAGE.read_text()


def test_a_stopped_run_goes_on_with_the_step_that_it_did_not_finish() -> None:
    program("cargo-deny", "kill -TERM $(cat target/pid); exit 1")
    run("echo $$ >target/pid && exec .ci/long alerts deny", status=143)
    assert rows("deny") == ["**no record**"]

    program("cargo-deny", "true")
    run(".ci/long alerts deny")
    assert count_of_runs() == 2

    commit_version("1.0.1")
    run(".ci/long alerts")
    assert count_of_runs() == 3


def test_a_quick_run_neither_hides_nor_spares_a_full_one(first: str) -> None:
    Path("target/bin/commit").write_text(first)
    program("sim", 'case "$*" in *--count*) ;; *) exit 1 ;; esac')
    for options, status in [("--quick", 0), ("", 1), ("--quick", 0)]:
        run(f"PROGRAMS=target/bin .ci/long {options} networks", status)

    [row] = rows("networks")
    assert f"quick: 1 networks, profile dev | passed. On `{first}` (full) **failed**" in row


def test_a_row_counts_only_the_work_that_was_done(first: str) -> None:
    Path("target/bin/commit").write_text(first)
    program("sim", 'case "$1" in --data | --limits) ;; *) exit 1 ;; esac')
    run("SIZE=10 PROGRAMS=target/bin .ci/long scenarios", status=1)
    assert "| 10 %: 200 seeds, 2 subjects | **failed**" in rows("scenarios")[0]


def test_a_record_does_not_name_the_directory_of_prebuilt_programs(first: str) -> None:
    Path("target/bin/commit").write_text(first)
    for name in ["kv", "kv-server"]:
        program(name, "true")
    Path("tests/files").mkdir()
    Path("tests/files/run").symlink_to(Path("target/bin/kv").resolve())

    run("PROGRAMS=$PWD/target/bin SEED=1 .ci/long files")
    proof = json.loads(Path("tests/records/proofs.jsonl").read_text())
    assert proof["command"].startswith("tests/files/run PROGRAMS --seed 1 ")


def test_a_pass_of_one_attack_does_not_hide_a_failure_of_all(first: str) -> None:
    Path("target/bin/commit").write_text(first)
    program("kv-server", "true")
    program("attack", 'case "$*" in *"--kind all"*) exit 1 ;; esac')
    run("PROGRAMS=target/bin .ci/long attacks", status=1)
    run("KINDS=pings PROGRAMS=target/bin .ci/long attacks")
    assert "**failed**" in rows("attacks")[0]


def test_api_changes_are_advisory_but_a_broken_comparison_fails() -> None:
    program("cargo-semver-checks", "true")
    program("cargo", "echo '--- failure function_missing'; echo 'Summary semver requires new major version'; exit 1")
    run(".ci/long compatible")
    assert "1 findings to review | passed" in rows("compatible")[0]

    program("cargo", "echo 'error: failed to build rustdoc'; exit 1")
    run(".ci/long --again compatible", status=1)


def test_prebuilt_programs_are_recorded_with_their_own_commit(first: str) -> None:
    second = commit_version("1.0.1")
    command = "SIZE=5 PROGRAMS=target/bin .ci/long networks alerts"
    run(command, status=2)

    program("kv-server", f"echo 'kv-server 1.0.0 (commit {first}, data format 5)'")
    run(command)
    assert rows("networks") == [f"1.0.0 (**old**), `{first}` | 5 %: 480 networks | passed"]
    assert rows("alerts") == [f"1.0.1, `{second}` | full | passed"]

    Path("target/bin/commit").write_text(second)
    run(command, status=2)


@pytest.mark.parametrize(
    ("failing", "status", "result"),
    [("fetch db", 0, "**incomplete**"), ("advisories", 1, "**failed**"), ("licenses", 1, "**failed**")],
)
def test_deny_passes_only_with_its_advisories(failing: str, status: int, result: str) -> None:
    program("cargo-deny", f'case "$*" in *"{failing}"*) exit 1 ;; esac')
    run(".ci/long deny", status)
    assert result in rows("deny")[0]
