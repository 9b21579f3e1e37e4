"""Prefixed clients. The Rust tests compare their results with those of a plain client."""

import pytest

from kv_client import Conflict, Invalid, Transaction, events


def test_keys_ranges_watches_and_transactions_stay_inside_the_prefix(kv, name):
    tenant = kv.prefixed(f"{name}/").prefixed("7/").connect()
    kv.put(f"{name}/8/plan", "paid")

    with tenant.watch_prefix("") as watch:
        _, commit = tenant.transaction(lambda txn: txn.put("plan", "free"), with_commit=True)
        event = next(event for event in watch if isinstance(event, events.Put))
    assert commit.revisions == {event.key: kv.get(f"{name}/7/plan").revision}
    assert [entry.key for entry in tenant.scan()] == [b"plan"]
    with tenant.snapshot() as snapshot:
        assert [entry.key for entry in snapshot.scan()] == [b"plan"]

    with pytest.raises(Conflict) as caught:
        tenant.transact(Transaction().require_absent("plan"))
    assert caught.value.key == b"plan"
    assert tenant.delete_prefix("", allow_all_keys=True) == 1
    assert [entry.key for entry in kv.scan(name)] == [f"{name}/8/plan".encode()]


@pytest.mark.parametrize("prefix", ["", "a{", "{}/"])
def test_a_bad_prefix_is_rejected_at_once(faulty, prefix):
    with pytest.raises(Invalid, match="the prefix"):
        faulty.prefixed(prefix)


def test_only_the_topic_of_an_unprefixed_client_can_be_used(kv, name):
    tenant = kv.prefixed(f"{name}/")
    outbox = kv.topic(name)
    outbox.create()

    def order(topic):
        return tenant.transact(Transaction().put("order", "tea").publish(getattr(topic, "_target", topic), "ordered"))

    for topic in (name, tenant.topic(name)):
        with pytest.raises(Invalid, match="prefixed"):
            order(topic)
    assert tenant.get("order") is None
    assert order(outbox).published is not None


def test_only_closing_the_parent_releases_the_locks(connect, kv, name):
    parent = connect()
    closed, tenant = parent.prefixed("other/"), parent.prefixed(f"{name}/")
    guard = tenant.lock("job").acquire()
    closed.close()
    tenant.put("result", "1", fence=getattr(guard, "_target", guard))
    assert kv.get(f"{name}/job") is not None

    parent.close()
    assert kv.get(f"{name}/job") is None
    with pytest.raises(Invalid, match="closed"):
        tenant.get("result")
