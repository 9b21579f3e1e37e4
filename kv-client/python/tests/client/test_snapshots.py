"""Snapshots: their moment, their end, and a fork."""

import gc

import pytest
from support import run_script

from kv_client import HistoryLost, Invalid


def test_a_snapshot_keeps_its_moment(kv, name):
    kv.put_many({f"{name}/a": "1", f"{name}/b": "2", f"{name}/z": "4"})
    with kv.snapshot(name, end=f"{name}/z") as snapshot:
        kv.put(f"{name}/c", "8")
        kv.delete(f"{name}/a")
        snapshot.open()

        assert snapshot.get(f"{name}/a").number() == 1
        assert snapshot.get(f"{name}/c") is None
        assert [entry.number() for entry in snapshot.scan()] == [1, 2]
        assert [entry.number() for entry in snapshot.scan(reverse=True, limit=1)] == [2]
        assert [entry.value for entry in snapshot.scan(after=f"{name}/a", keys_only=True)] == [b""]
        assert snapshot.count(start=f"{name}/b").sum == 2
        assert snapshot.count(f"{name}/a").sum == 1

        with pytest.raises(Invalid, match="outside"):
            snapshot.get(f"{name}/z")
        with pytest.raises(Invalid, match="outside"):
            list(snapshot.scan(name))


def test_a_snapshot_is_read_only_while_it_is_open(kv, name):
    snapshot = kv.snapshot(name)
    with pytest.raises(Invalid, match="not open"):
        snapshot.count()

    with snapshot:
        snapshot.close()
    for use in (snapshot.count, snapshot.scan, snapshot.open):
        with pytest.raises(Invalid, match="closed"):
            use()

    snapshot = kv.snapshot(name).open()
    kv.close()
    with pytest.raises(Invalid, match="closed"):
        snapshot.get(name)


def test_a_scan_keeps_its_snapshot_but_fails_after_a_close_or_a_loss(faulty, kv_memory):
    faulty.put_many({str(number): "" for number in range(3_000)})
    entries = faulty.snapshot().open().scan()
    gc.collect()
    assert len(list(entries)) == 3_000

    with faulty.snapshot() as snapshot:
        entries = snapshot.scan()
    with pytest.raises(HistoryLost, match="it was closed"):
        list(entries)

    with faulty.snapshot() as snapshot:
        entries = snapshot.scan()
        kv_memory.forget_history()
        for _ in range(2):
            with pytest.raises(HistoryLost):
                list(entries)


def test_the_child_of_a_fork_leaves_its_parents_snapshot_alone(shared_cluster, name):
    script = """
        import os, sys
        import kv_client

        name = sys.argv[1]
        kv = kv_client.Client(timeout=60)
        with kv.snapshot(name) as snapshot:
            kv.put(name, "later")
            if (child := os.fork()) == 0:
                try:
                    snapshot.count()
                except kv_client.Invalid:
                    print(kv.snapshot(name).open().count().keys)
                sys.exit()

            assert os.waitpid(child, 0)[1] == 0
            print(snapshot.count().keys)
    """
    assert run_script(script, shared_cluster.url, name) == "1\n0\n"
