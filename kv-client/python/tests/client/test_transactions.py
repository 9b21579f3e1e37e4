import threading

import pytest
from support import PATIENCE

from kv_client import Commit, Conflict, Invalid, OutcomeUnknown, Transaction


def test_all_steps_happen_or_none(kv, name):
    one, other, counter = (f"{name}/{letter}" for letter in "abc")
    revision = kv.put(one, "old", ttl=600).revision
    steps = Transaction().require(one, revision).require_absent(other).get(one)
    steps.put(one, "new", keep_ttl=True).put(other, "x", ttl=600).increment(counter, 2)

    committed = kv.transact(steps)
    assert [entry.value for entry in committed.reads] == [b"old"]
    assert committed.revisions[0] == kv.get(one).revision
    assert kv.ttl(one).ttl is not None
    assert kv.ttl(other).ttl is not None

    with pytest.raises(Conflict) as caught:
        kv.transact(steps)
    assert caught.value.key in (one.encode(), other.encode())
    assert kv.get(counter).number() == 2


def test_a_function_can_return_the_revisions_of_its_writes(kv, name):
    counter, document, absent = (f"{name}/{letter}".encode() for letter in "abc")

    def save(txn):
        txn.increment(counter).put(document, "text").delete(absent)
        return "saved"

    result, commit = kv.transaction(save, with_commit=True)
    assert result == "saved"
    assert commit.revisions == {counter: kv.get(counter).revision, document: kv.get(document).revision, absent: 0}
    assert kv.transaction(lambda txn: txn.get(absent), with_commit=True) == (None, Commit({}, None))


def test_keep_ttl_on_an_absent_key_fails_the_transaction_without_a_rerun(kv, name):
    runs = []

    def write(steps):
        runs.append(steps)
        return steps.put(f"{name}/other", "a").put(name, "a", keep_ttl=True)

    for call in (lambda: kv.transact(write(Transaction())), lambda: kv.transaction(write)):
        with pytest.raises(Conflict) as caught:
            call()
        assert caught.value.key == name.encode()
    assert len(runs) == 2
    assert kv.count(name).keys == 0


def test_a_scan_sees_the_writes_of_its_function_and_a_phantom_causes_a_rerun(kv, name):
    seats = f"{name}/{{show}}/"
    counts = []

    def book(txn):
        txn.put(seats + "z", "mine")
        counts.append(txn.count(seats))
        if len(counts) == 1:
            kv.put(seats + "a", "theirs")
        return txn.scan(seats, reverse=True, limit=1)

    assert [(entry.value, entry.revision) for entry in kv.transaction(book)] == [(b"mine", 0)]
    assert counts == [1, 2]
    between = kv.transaction(lambda txn: txn.scan(seats, after=seats + "a", end=seats + "zz", keys_only=True))
    assert [(entry.key, entry.value) for entry in between] == [(f"{seats}z".encode(), b"")]

    with pytest.raises(Conflict, match="is not empty"):
        kv.transact(Transaction().require_empty(seats).delete(name))
    with pytest.raises(Invalid, match="within one hash tag"):
        kv.transaction(lambda txn: txn.scan(name))


def test_a_function_runs_again_after_a_race(kv, name):
    seen = []

    def double(txn):
        seen.append(txn.get(name).number())
        if len(seen) == 1:
            kv.put(name, "5")
        txn.put(name, str(2 * seen[-1]))
        return txn.get(name).number()

    kv.put(name, "1")
    assert kv.transaction(double) == 10
    assert seen == [1, 5]


def test_an_exception_comes_out_unchanged_and_writes_nothing(kv, name):
    mistake = KeyError("mine")
    kept = []

    def fail(txn):
        kept.append(txn.put(name, "a"))
        raise mistake

    with pytest.raises(KeyError) as caught:
        kv.transaction(fail)
    assert caught.value is mistake
    assert kv.get(name) is None
    with pytest.raises(Invalid, match="has ended"):
        kept[0].get(name)


def test_an_exception_from_keys_of_different_moments_is_not_given_out(kv, name):
    runs = []

    def compare(txn):
        runs.append(txn.get(f"{name}/a").value)
        if len(runs) == 1:
            kv.put_many({f"{name}/a": "2", f"{name}/b": "2"})
        assert txn.get(f"{name}/b").value == runs[-1]

    kv.put_many({f"{name}/a": "1", f"{name}/b": "1"})
    kv.transaction(compare)
    assert runs == [b"1", b"2"]


def test_a_commit_with_an_unknown_outcome_is_not_repeated(faulty, kv_memory):
    kv_memory.fail(OutcomeUnknown, only="transactions", after_the_fact=True)
    with pytest.raises(OutcomeUnknown):
        faulty.transaction(lambda txn: txn.increment("n").delete("old"))
    assert faulty.get("n").number() == 1


def test_the_blocking_client_refuses_a_coroutine(kv_memory):
    async def write(txn):
        txn.put("a", "b")

    with pytest.raises(TypeError, match="coroutine"):
        kv_memory.client().transaction(write)


def test_a_lock_excludes_others_and_fences_writes(kv, name):
    with kv.lock(name, value="me") as guard:
        assert kv.get(name).revision == guard.token
        assert not guard.is_lost
        assert not guard.wait_lost(0.01)
        with pytest.raises(Conflict, match="held by another"):
            kv.lock(name, wait=0).acquire()

        kv.transact(Transaction().fence(guard).put(f"{name}/a", "1"))
        kv.transaction(lambda txn: txn.fence(guard).put(f"{name}/a", "2"))

    assert kv.get(name) is None
    assert guard.is_lost
    with pytest.raises(Conflict):
        kv.transact(Transaction().fence(guard).put(f"{name}/a", "3"))
    assert kv.get(f"{name}/a").value == b"2"


def test_a_put_and_a_delete_take_a_fence(kv, name):
    key = f"{name}/a"
    guard = kv.lock(name).acquire()
    assert kv.put(key, "1", fence=guard, ttl=600, if_absent=True).revision == kv.get(key).revision
    assert kv.ttl(key).ttl is not None
    assert kv.delete(key, fence=guard, return_previous=True).previous.value == b"1"
    with pytest.raises(Invalid, match="async"):
        kv.put(key, "2", fence=guard, durability="async")
    with pytest.raises(Invalid, match="own lock"):
        kv.put(name, "2", fence=guard)
    with pytest.raises(TypeError):
        kv.put(key, "2", fence=kv.lock(name).acquire(blocking=False))

    kv.delete(name)
    kv.put(key, "of the successor")
    with pytest.raises(Conflict, match="no longer held"):
        kv.put(key, "2", fence=guard)
    with pytest.raises(Conflict, match="no longer held"):
        kv.delete(key, fence=guard)
    with pytest.raises(Conflict, match="lost"):
        guard.release()
    with pytest.raises(Conflict, match="released"):
        kv.delete(key, fence=guard)
    assert kv.get(key).value == b"of the successor"


def test_a_lost_lock_is_told_at_the_end_of_its_block(kv, name):
    with pytest.raises(Conflict, match="lost"), kv.lock(name) as guard:
        kv.delete(name)
        with pytest.raises(Conflict, match="no longer held"):
            kv.transact(Transaction().fence(guard).put(f"{name}/a", "1"))

    with pytest.raises(ZeroDivisionError), kv.lock(name):
        kv.delete(name)
        raise ZeroDivisionError


def test_a_holder_hears_of_its_loss(faulty, kv_memory):
    guard = faulty.lock("a", ttl=3).acquire()
    kv_memory.advance(3)
    assert guard.wait_lost(PATIENCE)


def test_threads_share_one_lock_object(kv, name):
    lock = kv.lock(f"{name}/lock")

    def add():
        with lock:
            kv.put(name, str(kv.get(name).number() + 1))

    kv.put(name, "0")
    threads = [threading.Thread(target=add) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert kv.get(name).number() == 4


def test_a_closed_client_releases_its_locks(kv, connect, name):
    with connect() as other:
        guard = other.lock(name, ttl=600).acquire()
    assert kv.get(name) is None
    assert guard.is_lost


def test_an_election_is_observed(kv, name):
    election = kv.election(name)
    leaders = election.observe()
    assert next(leaders) is None

    with election.campaign("ada") as guard:
        assert election.leader().revision == guard.token
        assert next(leaders).value == b"ada"
    assert next(leaders) is None
