"""The example that keeps a SQLite table in step with a prefix."""

import runpy
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest
from support import PATIENCE, REPOSITORY, until

import kv_client
from kv_client import events

EXAMPLE = REPOSITORY / "kv-client/python/examples/external_index.py"
FUNCTIONS = runpy.run_path(str(EXAMPLE))
resume = FUNCTIONS["resume"]
apply = FUNCTIONS["apply"]


@pytest.fixture
def database(tmp_path):
    with closing(sqlite3.connect(tmp_path / "index.db")) as database:
        yield database


def rows(database):
    return dict(database.execute("SELECT key, value FROM entries"))


def follow(kv, database, last):
    """Applies the events up to the first one of the class `last`, and returns the classes of all but `Progress`."""
    seen = []
    with resume(kv, "a/", database) as watch:
        while last not in seen:
            event = watch.next(PATIENCE)
            apply(database, event, watch.token)
            seen.append(type(event))
    return [kind for kind in seen if kind is not events.Progress]


@pytest.fixture
def outdated(kv_memory, database):
    """A client of a store whose keys changed, and whose history was discarded, after the index had listed them."""
    with kv_memory.client() as kv:
        kv.put_many({"a/deleted": "1", "a/unchanged": "1", "a/written": "1"})
        follow(kv, database, events.Synced)
        kv.delete("a/deleted")
        kv.put("a/written", "2")
        kv_memory.forget_history()
        yield kv


def test_the_index_reads_only_the_changed_keys(outdated, database):
    seen = follow(outdated, database, events.CaughtUp)
    assert seen == [events.CatchingUp, events.Delete, events.Put, events.CaughtUp]
    assert rows(database) == {b"a/unchanged": b"1", b"a/written": b"2"}


def test_lost_history_removes_deleted_keys_even_if_the_listing_is_interrupted(outdated, database, kv_memory):
    kv_memory.advance(2 * 24 * 3600)
    assert follow(outdated, database, events.Exists) == [events.HistoryLost, events.Exists]
    assert len(rows(database)) == 3

    follow(outdated, database, events.Synced)
    assert rows(database) == {b"a/unchanged": b"1", b"a/written": b"2"}


def test_the_program_resumes_after_it_is_killed(shared_cluster, name, database, tmp_path):
    def run_until(expected):
        with subprocess.Popen([sys.executable, EXAMPLE, shared_cluster.url, f"{name}/", tmp_path / "index.db"]) as ran:
            try:
                until(lambda: ran.poll() is not None or rows(database) == expected)
                assert ran.poll() is None
            finally:
                ran.kill()

    first = f"{name}/first".encode()
    second = f"{name}/second".encode()
    database.executescript(FUNCTIONS["SCHEMA"])
    with kv_client.Client(shared_cluster.url, timeout=PATIENCE) as kv:
        kv.put(first, "1")
        run_until({first: b"1"})

        kv.delete(first)
        kv.put(second, "2")
        run_until({second: b"2"})
