"""The I/O error test rejects bad outcomes, plans every call, and injects the faults that it describes.

No node runs here.
"""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from random import Random

import pytest
from io_errors import checks, injector, plan, report
from io_errors.checks import Failure, OperatorFiles
from io_errors.faults import FAULTS, Case, Injection, Layout
from io_errors.injector import Call, Injector
from io_errors.run import Checkpoints, Impaired, Run, Topology
from io_errors.runner import Result
from ledger import Ledger, Write

RECOVER = "kv-server recover data --apply"


@pytest.mark.parametrize("status", [0, 6, 128 + 9])
def test_a_node_may_stop_exit_with_a_disk_error_or_be_killed(status: int) -> None:
    checks.check_exit(status, "kv-server: could not sync log: Input/output error")


@pytest.mark.parametrize("status", [2, 3, 4])
def test_an_exit_that_systemd_does_not_restart_is_rejected(status: int) -> None:
    with pytest.raises(Failure, match=f"exit status {status}.*the log is gone"):
        checks.check_exit(status, "kv-server: the log is gone")


def test_the_final_statuses_are_those_of_the_systemd_unit() -> None:
    unit = Path(__file__).parents[2] / "packaging/systemd/kv.service"
    assert f"RestartPreventExitStatus={' '.join(map(str, checks.FINAL_STATUSES))}\n" in unit.read_text()


def test_a_crash_is_rejected() -> None:
    with pytest.raises(Failure, match="signal 6"):
        checks.check_exit(128 + 6, "")


def test_a_panic_is_rejected_even_if_the_node_survives_it() -> None:
    with pytest.raises(Failure, match="panics"):
        checks.check_exit(0, "thread 'log-1' panicked at src/log.rs:1:1:\nunreachable\n")


def test_a_panic_in_sled_is_accepted_unless_it_stops_the_node() -> None:
    caught = "thread 'loop-1' panicked at registry/sled-0.34.7/src/pagecache/logger.rs:467:41:\nI/O error\n"
    checks.check_exit(0, caught)
    with pytest.raises(Failure, match="panics"):
        checks.check_exit(1, caught + "kv-server: the event loop panicked, which is a bug: I/O error\n")


def test_an_unfinished_file_may_be_set_aside_unless_it_is_part_of_the_log(tmp_path: Path) -> None:
    create(tmp_path / "set-aside/map.new")
    checks.check_nothing_set_aside(tmp_path)

    create(tmp_path / "set-aside/log_next.new")
    with pytest.raises(Failure, match="set aside"):
        checks.check_nothing_set_aside(tmp_path)


@pytest.fixture
def ledger() -> Ledger:
    """Has a key with the acknowledged values 1 and 2, and then the unacknowledged value 3."""
    ledger = Ledger()
    for write in [Write(1, acknowledged_at=1), Write(2, acknowledged_at=2), Write(3, acknowledged_at=None)]:
        ledger.add("key", write)
    return ledger


@pytest.mark.parametrize("served", [2, 3])
def test_an_unacknowledged_write_may_take_effect_or_not(ledger: Ledger, served: int) -> None:
    checks.check_values(ledger, {"key": served})


@pytest.mark.parametrize("served", [None, 1, 4])
def test_a_missing_outdated_or_invented_value_is_rejected(ledger: Ledger, served: int | None) -> None:
    with pytest.raises(Failure, match="writes are lost"):
        checks.check_values(ledger, {"key": served})


@pytest.mark.parametrize(
    ("damage", "summary"),
    [
        ("mv notes.txt elsewhere", "file is moved"),
        ("echo more >>notes.txt", "file is changed"),
        ("printf N | dd of=notes.txt conv=notrunc", "file is changed"),
        ("rm log", "link is moved"),
        ("rm log && mkdir log", "link is changed"),
        ('rm log && ln -s "$PWD/volume" log', "link is changed"),
    ],
)
def test_damage_to_an_operators_file_or_link_is_rejected(tmp_path: Path, damage: str, summary: str) -> None:
    (tmp_path / "volume").mkdir()
    (tmp_path / "log").symlink_to("volume")
    (tmp_path / "notes.txt").write_text("notes")
    os.utime(tmp_path / "notes.txt", (1, 1))
    files = OperatorFiles()
    files.add(tmp_path / "log")
    files.add(tmp_path / "notes.txt")

    (tmp_path / "log/1.log").touch()
    files.check()

    subprocess.run(damage, shell=True, cwd=tmp_path, check=True)
    with pytest.raises(Failure, match=summary):
        files.check()


def create(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()


@pytest.mark.parametrize(
    "name", ["set-aside/starts", "log/set-aside/log_1.log", "member-2/set-aside/map", "log/1.log.old"]
)
def test_a_file_that_was_set_aside_is_rejected(tmp_path: Path, name: str) -> None:
    create(tmp_path / name)
    with pytest.raises(Failure, match="set aside"):
        checks.check_nothing_set_aside(tmp_path, has_corrupt_files=True)


def test_a_recovery_may_keep_copies_only_where_files_were_corrupt(tmp_path: Path) -> None:
    create(tmp_path / "set-aside/recovery-1/r2/base-1")
    checks.check_nothing_set_aside(tmp_path, has_corrupt_files=True)
    with pytest.raises(Failure, match="set aside"):
        checks.check_nothing_set_aside(tmp_path)


@pytest.mark.parametrize("option", ["--lost-nodes 2", "--from-checkpoints"])
def test_advice_to_give_up_intact_data_is_rejected(option: str) -> None:
    checks.check_recover_advice(f"To proceed:\n    {RECOVER}\n", RECOVER)
    with pytest.raises(Failure, match="gives up intact data"):
        checks.check_recover_advice(f"To proceed:\n    {RECOVER} {option}\n", RECOVER)


def controls(**calls: list[str]) -> plan.Controls:
    return {name: {layout: Counter(names) for layout in Layout} for name, names in calls.items()}


def single_errors(cases: list[Case]) -> list[tuple[str, str]]:
    """Returns the scenario and the call of each case with a single EIO."""
    injections = [(case.scenario, case.injection) for case in cases if case.injection]
    return [(scenario, injection.call) for scenario, injection in injections if injection.fault.name == "eio"]


def test_each_call_fails_in_the_first_scenario_that_makes_it_and_again_in_a_recovery() -> None:
    first, second = "main sync map 010", "main sync map 020"
    cases = plan.full_plan(controls(restart=[first], split=[first, second], recover=[first]), Random(1))
    assert single_errors(cases) == [("restart", first), ("split", second), ("recover", first)]


def test_a_stat_of_a_link_fails_in_both_layouts() -> None:
    cases = plan.full_plan(controls(restart=["main lstat log 010"]), Random(1))
    assert Counter(case.layout for case in cases)[Layout.LINKED] == len(cases) / 2


def test_a_sample_includes_small_scenarios() -> None:
    many = [f"main sync map {caller}" for caller in range(100)]
    cases = plan.full_plan(controls(restart=many, split=["main sync starts 010"]), Random(1))
    assert {case.scenario for case in plan.sample(cases, 2, Random(1))} == {"restart", "split"}


def test_a_scenario_that_never_makes_its_expected_call_is_reported() -> None:
    assert plan.unreached_calls(controls(recover=["main link checkpoints/r1/base 010"])) == []
    assert plan.unreached_calls(controls(recover=["main sync map 010"])) == ["recover: * link checkpoints/*"]


def test_only_runs_that_reach_their_calls_without_a_failure_pass() -> None:
    case = Case("restart", Layout.PLAIN)
    call = Call("main sync map 010", "map", has_failed=True)
    hit = Result(case, Path(), call)
    missed = Result(case, Path())

    assert report.summarize([hit, hit, missed], unreached=[]) == report.PASSED
    assert report.summarize([hit, Result(case, Path(), call, failure="lost")], unreached=[]) == report.FAILED
    assert report.summarize([hit, Result(case, Path(), call, error="traceback")], unreached=[]) == report.INCONCLUSIVE
    assert report.summarize([hit, missed, missed], unreached=[]) == report.INCONCLUSIVE
    assert report.summarize([hit], unreached=["a call"]) == report.INCONCLUSIVE
    assert report.summarize([], unreached=[]) == report.INCONCLUSIVE


@pytest.fixture(scope="module")
def inject(tmp_path_factory: pytest.TempPathFactory) -> Path:
    try:
        return injector.build(tmp_path_factory.mktemp("programs"))
    except injector.Unsupported as reason:
        pytest.skip(f"no seccomp user notification: {reason}")


# Prints the name of each step that fails.
STEPS = """
import os
descriptor = os.open("log/1.log", os.O_RDWR)
for name, step in [
    ("stat-1", lambda: os.stat("log/1.log")),
    ("stat-2", lambda: os.stat("log/1.log")),
    ("stat-map", lambda: os.stat("map")),
    ("stat-outside", lambda: os.stat("/")),
    ("lstat-link", lambda: os.lstat("log")),
    ("stat-3", lambda: os.stat("log/1.log")),
    ("link", lambda: os.link("log/1.log", "log/2.log", follow_symlinks=False)),
    ("write", lambda: os.pwrite(descriptor, b"x", 0)),
    ("sync", lambda: os.fsync(descriptor)),
]:
    try:
        step()
    except OSError:
        print(name)
"""


@pytest.mark.parametrize(
    ("fault", "call", "nth", "failed"),
    [
        ("eio", "* stat log/#.log *", 2, "stat-2"),
        ("eio", "* link log/#.log *", 1, "link"),
        ("eio", "* unlink *", 1, ""),
        ("eio-thrice", "* stat log/#.log *", 1, "stat-1 stat-2 stat-map"),
        ("eio-lasting", "* stat log/#.log *", 1, "stat-1 stat-2 stat-3"),
        ("failed-disk", "* stat log/#.log *", 2, "stat-2 stat-3 link write sync"),
        ("changed-owner", "* stat log/#.log *", 2, "stat-2 stat-map lstat-link stat-3 link"),
        ("full-disk", "* link *", 1, "link write"),
    ],
)
def test_the_injector_fails_the_calls_of_its_fault(
    inject: Path, tmp_path: Path, fault: str, call: str, nth: int, failed: str
) -> None:
    data = tmp_path.resolve() / "data"
    create(data / "log/1.log")
    create(data / "map")
    under_test = Injector(inject, tmp_path / "trace", Injection(FAULTS[fault], call, nth))

    command = [*under_test.command([data]), sys.executable, "-I", "-c", STEPS]
    output = subprocess.run(command, cwd=data, check=True, capture_output=True, text=True).stdout
    assert output.split() == failed.split()
    assert sum(call.has_failed for call in under_test.calls()) == len(failed.split())


def test_without_seccomp_notification_the_test_says_that_it_was_left_out(inject: Path, tmp_path: Path) -> None:
    for program in ("kv", "kv-server"):
        create(tmp_path / program)

    # The kernel allows only one supervisor for a process, so a second injector can't start below the first.
    outer = Injector(inject, tmp_path / "trace", injection=None)
    command = [*outer.command([]), str(Path(__file__).with_name("run-io-errors")), str(tmp_path)]
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    assert output.startswith("left out the I/O error test")


def start_fake_server(inject: Path, directory: Path, script: str) -> Run:
    """Runs a shell script in place of kv-server. Opening `data/map` fails once."""
    (directory / "inject").symlink_to(inject)
    (directory / "kv-server").write_text(f"#!/bin/sh\n{script}\n")
    (directory / "kv-server").chmod(0o755)
    run = Run(directory, directory.resolve(), Topology(), Injection(FAULTS["eio"], "* open map *"))
    create(run.servers[0].data / "map")
    run.start(run.servers[0], Checkpoints.RARE, inject=True)
    return run


def test_an_exit_before_the_fault_is_rejected(inject: Path, tmp_path: Path) -> None:
    run = start_fake_server(inject, tmp_path, "exit 6")
    with pytest.raises(Failure, match="without a fault exits with status 6"):
        run.wait_until_ready(run.servers[0])


def test_a_node_may_exit_after_the_fault_but_must_then_restart(inject: Path, tmp_path: Path) -> None:
    run = start_fake_server(inject, tmp_path, "cat data/map || exit 6; exit 4")
    [server] = run.servers
    with pytest.raises(Impaired):
        run.wait("the node exits", lambda: False, despite_fault=True)
    run.end_injection(server)

    with pytest.raises(Failure, match="without a fault exits with status 4"):
        run.restart_and_verify([server])
