"""Each rule accepts a right history, and refuses wrong ones. No node runs here."""

import os
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest
from acts import Impossible, Operator
from advice import EXITS, Step, step_for
from campaign import never_seen
from caretaker import Caretaker
from cluster import Cluster
from drills import go_back_to_copies
from exposure import Exposure
from foreign import Foreign
from journal import Journal, Violation
from ledger import Ledger, Write
from machine import Machine
from moments import Moment
from recovery import named_loss

MACHINE = Machine(Path("no-programs"), can_mount=False, can_change_user=False)
DAMAGED = "If most nodes are damaged, don't wipe any directory, and run `kv-server recover`. If not, replace this node"
DELTA = Path("checkpoints/r1/set-1/delta-9")


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "map").write_text("theirs")
    return tmp_path / "map"


@pytest.fixture
def ledger() -> Ledger:
    ledger = Ledger()
    ledger.add("early", Write(1, acknowledged_at=10))
    ledger.add("deleted", Write(2, acknowledged_at=11))
    ledger.add("deleted", Write(None, acknowledged_at=12))
    ledger.add("late", Write(3, acknowledged_at=13))
    ledger.add("late", Write(4, acknowledged_at=20))
    ledger.add("unknown", Write(5, acknowledged_at=None))
    return ledger


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(MACHINE, tmp_path, Random(1), Journal())


def replace(file: Path) -> None:
    file.with_name("new").write_text("ours")
    file.with_name("new").rename(file)


@pytest.mark.parametrize("harm", [Path.unlink, replace, lambda file: file.write_text("THEIRS")])
def test_a_foreign_file_may_be_moved_but_not_harmed(file: Path, harm: Callable[[Path], object]) -> None:
    foreign = Foreign()
    foreign.protect(file)
    moved = file.rename(file.with_name("aside"))
    foreign.check()

    harm(moved)
    with pytest.raises(Violation, match="rule 1"):
        foreign.check()


def test_a_foreign_directory_gets_no_new_file(file: Path) -> None:
    foreign = Foreign()
    foreign.seal(file.parent)
    file.with_name("lock").touch()
    with pytest.raises(Violation, match="gained or lost lock"):
        foreign.check()


def test_a_file_is_not_cut_under_its_reader(file: Path) -> None:
    foreign = Foreign()
    foreign.begin_to_read(file)
    os.truncate(file, 1)
    with pytest.raises(Violation, match="cut short"):
        foreign.check()


def test_an_act_does_not_hide_earlier_harm(file: Path) -> None:
    foreign = Foreign()
    foreign.protect(file)
    file.unlink()
    with pytest.raises(Violation, match="rule 1"), foreign.operator_at_work():
        pass


def test_an_unknown_write_may_be_there_or_not(ledger: Ledger) -> None:
    assert ledger.check({"early": 1, "late": 4}) == 0
    assert ledger.check({"early": 1, "late": 4, "unknown": 5}) == 0


@pytest.mark.parametrize(
    "served",
    [{"late": 4}, {"early": 1, "late": 3}, {"early": 1, "late": 4, "deleted": 2}, {"early": 1, "late": 4, "new": 6}],
)
def test_a_silent_difference_is_refused(ledger: Ledger, served: dict[str, int]) -> None:
    with pytest.raises(Violation, match="rule 2"):
        ledger.check(served)


def test_a_named_loss_covers_only_its_time(ledger: Ledger) -> None:
    ledger.accept_loss(15, has_cause=True)
    with pytest.raises(Violation, match="early"):
        ledger.check({"late": 3})


def test_a_named_loss_counts_once(ledger: Ledger) -> None:
    ledger.accept_loss(0, has_cause=True)
    assert ledger.check({"early": 1}) == 1
    with pytest.raises(Violation, match="early"):
        ledger.check({})


def test_a_named_loss_needs_a_cause(ledger: Ledger) -> None:
    with pytest.raises(Violation, match="rule 2"):
        ledger.accept_loss(0, has_cause=False)


def test_a_report_gives_up_only_what_it_names() -> None:
    assert named_loss("Shard 1 has all acknowledged writes") is None
    assert named_loss("Shard 1 has lost everything") == 0
    assert named_loss("lost every write since; the surviving checkpoints were made from 1970-01-01T00:01:00Z to") == 50


@pytest.mark.parametrize(
    ("has_waited", "status", "is_harmed"), [(True, -9, False), (True, 4, False), (False, 0, False), (False, -9, True)]
)
def test_a_deletion_harms_only_if_its_repair_is_cut_off(has_waited: bool, status: int, is_harmed: bool) -> None:
    exposure = Exposure()
    exposure.lose_name(DELTA, is_running=True)
    if has_waited:
        exposure.repaired()
    exposure.ended(status)
    assert exposure.is_harmed == is_harmed


def test_a_refusal_needs_a_cause(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    node.exposure.lose_name(DELTA, is_running=True)
    node.exposure.lose_name(Path("index/db"), is_running=False)
    with pytest.raises(Violation, match="rule 2"):
        step_for(EXITS, node, DAMAGED)

    node.exposure.lose_content(DELTA, is_running=True)
    assert step_for(EXITS, node, DAMAGED) is Step.REPLACE_OR_RECOVER


def test_an_unknown_refusal_fails_despite_a_cause(cluster: Cluster) -> None:
    cluster.nodes[0].exposure.is_harmed = True
    with pytest.raises(Violation, match="rule 3"):
        step_for(EXITS, cluster.nodes[0], "something is wrong")


def test_advice_must_help_the_first_time(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    node.output.write_text("kv-server: free some space and start again")
    caretaker = Caretaker(cluster)
    caretaker.follow(node, Step.MAKE_ROOM)
    with pytest.raises(Violation, match="rule 3"):
        caretaker.follow(node, Step.MAKE_ROOM)


def test_runs_without_acts_show_too_little() -> None:
    assert "delete file" in never_seen(Counter({("outcomes", "acknowledged writes"): 9}), MACHINE, runs=10)


def test_a_drill_makes_room_before_it_copies(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the copy has empty files, and the judge blames kv for refusing it."""
    node = cluster.nodes[0]
    node.exposure.is_disk_full = True
    monkeypatch.setattr("nodes.leave_free", lambda *_: None)

    def stop_at_first_copy(*_: object, **__: object) -> None:
        assert not node.exposure.is_disk_full
        raise InterruptedError

    monkeypatch.setattr("subprocess.run", stop_at_first_copy)
    with pytest.raises(InterruptedError):
        go_back_to_copies(cluster, node)


def test_a_directory_is_moved_only_after_the_node_has_taken_it(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    node.home.mkdir(exist_ok=True)
    operator = Operator(cluster, node, Moment("at some time"), Random(1))
    with pytest.raises(Impossible):
        operator.rename_directory()

    (node.home / "lock").touch()
    operator.rename_directory()
    assert node.home != node.data
    assert (node.home / "lock").exists()


def test_a_directory_may_be_deleted_before_the_node_has_taken_it(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    node.home.mkdir(exist_ok=True)

    Operator(cluster, node, Moment("at some time"), Random(1)).delete_directory()
    assert not node.home.exists()
