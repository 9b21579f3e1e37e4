import threading

import pytest
from support import PATIENCE, until

from kv_client import Denied, Invalid, Timeout, Unavailable, events


def change(watch):
    """The next event that is more than progress."""
    while isinstance(event := watch.next(PATIENCE), events.Progress):
        pass
    return event


def test_scans_and_counts(kv, name):
    kv.put_many({f"{name}/{number}": str(number) for number in range(5)})

    def scanned(**options):
        return "".join(entry.text() for entry in kv.scan(f"{name}/", **options))

    assert scanned() == "01234"
    assert scanned(start=f"{name}/1", end=f"{name}/3") == "12"
    assert scanned(reverse=True, after=f"{name}/3", limit=2) == "21"
    assert scanned(keys_only=True) == ""

    totals = kv.count(f"{name}/", start=f"{name}/1")
    assert (totals.keys, totals.sum, totals.min, totals.max) == (4, 10, 1, 4)
    assert kv.delete_prefix(f"{name}/") == 5
    assert kv.scan(f"{name}/").next() is None


def test_a_scan_goes_on_after_an_error_that_may_pass(faulty, kv_memory):
    keys = [b"%05d" % number for number in range(2_500)]
    faulty.put_many((key, "") for key in keys)
    scan = faulty.scan(limit=2_400)
    found = [scan.next().key]

    kv_memory.fail(Unavailable, only="scans")
    with pytest.raises(Unavailable):
        for entry in scan:
            found.append(entry.key)
    assert found + [entry.key for entry in scan] == keys[:2_400]


def test_a_scan_that_has_failed_never_seems_complete(faulty, kv_memory):
    kv_memory.fail(Denied)
    scan = faulty.scan()
    for _ in range(3):
        with pytest.raises(Denied):
            scan.next()


def test_a_scan_whose_client_is_closed_never_seems_complete(faulty):
    faulty.put_many((b"%05d" % number, "") for number in range(1_000))
    scan = faulty.scan()
    faulty.close()
    with pytest.raises(Invalid, match="closed"):
        list(scan)


def test_a_watch_has_all_kinds_of_events(kv, name):
    first = kv.put(name, "a").revision
    with kv.watch(name, initial=True) as watch:
        assert change(watch) == events.Exists(b"a", first, name.encode())
        assert change(watch) == events.Synced()

        deleted = kv.delete(name).revision
        assert change(watch) == events.Delete(name.encode(), deleted)

        kv.put(name, "b", ttl=0.001)
        assert change(watch).text() == "b"
        assert isinstance(change(watch), events.Expired)
    assert watch.next() is None


def test_the_token_covers_exactly_the_events_that_were_read(kv, name):
    watch = kv.watch_prefix(f"{{{name}}}")
    for number in range(5):
        kv.put(f"{{{name}}}{number}", str(number))
    assert [change(watch).text() for _ in range(2)] == ["0", "1"]

    resumed = kv.watch_prefix(f"{{{name}}}", after=watch.token)
    assert [change(resumed).text() for _ in range(3)] == ["2", "3", "4"]


def test_a_read_that_times_out_loses_nothing(kv, name):
    watch = kv.watch(name)
    with pytest.raises(Timeout):
        while True:
            assert watch.next(0.01) == events.Progress()
    kv.put(name, "a")
    assert change(watch).value == b"a"


def test_lost_history_is_told(faulty, kv_memory):
    token = faulty.watch("a").token
    faulty.put("a", "b")
    kv_memory.forget_history()
    assert change(faulty.watch("a", after=token)) == events.HistoryLost()


def test_a_watch_catches_up_on_the_latest_change_of_each_key(faulty, kv_memory):
    faulty.put_many({"a/deleted": "1", "a/unchanged": "1"})
    of_prefix = faulty.watch_prefix("a/").token
    of_key = faulty.watch("a/written").token
    deleted = events.Delete(b"a/deleted", faulty.delete("a/deleted").revision)
    faulty.put("a/written", "1")
    written = events.Put(b"2", faulty.put("a/written", "2").revision, b"a/written")
    kv_memory.forget_history()

    watch = faulty.watch_prefix("a/", after=of_prefix, catch_up=True)
    assert [change(watch) for _ in range(4)] == [events.CatchingUp(), deleted, written, events.CaughtUp()]
    watch = faulty.watch("a/written", after=of_key, catch_up=True)
    assert [change(watch) for _ in range(3)] == [events.CatchingUp(), written, events.CaughtUp()]


def test_closing_ends_a_reader_that_waits(kv, name):
    watch = kv.watch(name)
    reader = threading.Thread(target=lambda: list(watch))
    reader.start()
    watch.close()
    reader.join(PATIENCE)
    assert not reader.is_alive()


def test_a_watched_map_follows_its_prefix(kv, name):
    kv.put(f"{name}/a", "1")
    with kv.watched_map(f"{name}/") as flags:
        assert flags.get(f"{name}/a").value == b"1"
        assert flags.get(f"{name}/b") is None
        assert not flags.changed(0.01)

        kv.put(f"{name}/b", "2")
        assert flags.changed(PATIENCE)
        assert not flags.changed(0.01)
        assert [entry.value for entry in flags.values()] == [b"1", b"2"]

        kv.delete(f"{name}/a")
        until(lambda: list(flags) == [f"{name}/b".encode()])
        assert flags.error is None
    assert isinstance(flags.error, Invalid)
