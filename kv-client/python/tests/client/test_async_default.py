"""Every feature works for a client whose default durability is async. Only plain puts and deletes follow it."""

import functools

import fsspec
import limits
import pytest
from celery import Celery, chord
from support import PATIENCE

import kv_client
import kv_client.limits
from kv_client import Conflict, Invalid, Transaction
from kv_client._shared import client_for
from kv_client.django import Cache


@pytest.fixture
def kv(in_way, shared_cluster):
    with in_way(shared_cluster.url, durability="async") as client:
        yield client


def test_plain_writes_are_async(kv, name):
    for receipt in (kv.put(name, "1"), kv.delete(name)):
        assert receipt.durability == "async"
        assert kv.wait_durable(receipt) == "durable"


def test_writes_with_a_condition_are_sync(kv, name):
    created = kv.put(name, "1", if_absent=True)
    with pytest.raises(Conflict):
        kv.put(name, "1", if_absent=True)
    changed = kv.put(name, "2", if_revision=created.revision)
    deleted = kv.delete(name, if_revision=changed.revision)
    assert {receipt.durability for receipt in (created, changed, deleted)} == {"sync"}

    with pytest.raises(Invalid):
        kv.put(name, "1", if_absent=True, durability="async")


def test_writes_return_the_previous_entry(kv, name):
    assert kv.put(name, "1", return_previous=True).previous is None
    assert kv.delete(name, return_previous=True).previous.value == b"1"


def test_expiry(kv, name):
    kv.put(name, "1", ttl=600)
    assert kv.renew(name, 6_000).durability == "sync"
    kv.wait_durable(kv.put(name, "2", keep_ttl=True))
    assert kv.ttl(name).ttl > 600
    assert kv.remove_ttl(name).durability == "sync"


def test_deletions_of_many_keys_are_counted(kv, name):
    kv.put_many({f"{{{name}}}{number}": "" for number in range(3)})
    assert kv.delete_many([f"{{{name}}}0", f"{{{name}}}absent"]) == 1
    assert kv.delete_prefix(f"{{{name}}}") == 2


def test_counters_and_transactions(kv, name):
    assert kv.increment(name, ttl=600) == 1
    kv.transact(Transaction().increment(name))
    kv.transaction(lambda txn: txn.put(name, txn.get(name).text() * 2))
    assert kv.get(name).number() == 22


def test_locks_and_elections(kv, name):
    with kv.lock(name) as guard:
        assert not kv.lock(name).acquire(blocking=False)
        kv.transact(Transaction().fence(guard).put(f"{name}/report", "1"))

    with kv.election(name).campaign("ada", wait=0):
        assert kv.election(name).leader().value == b"ada"
    assert kv.election(name).leader() is None


@pytest.mark.parametrize("size", [3, 1_500_000])
def test_blobs(kv, name, size):
    bucket = kv.blobs(name)
    created = bucket.put("a", bytes(size), if_absent=True)
    bucket.put("a", b"t" * size, if_revision=created.revision)
    assert bucket.get("a").readall() == b"t" * size
    assert bucket.delete("a")
    assert not bucket.delete("a")
    bucket.collect_garbage(deep=True)


def test_queues(kv, name):
    topic = kv.topic(name)
    topic.create(queue=True, groups=["g"])
    topic.publish_batch(["1", "2"])
    with topic.consume("g") as consumer:
        consumer.next(PATIENCE).ack()
        consumer.next(PATIENCE).fail("no use", dead=True)

    assert topic.group("g").retry_dead() == 1
    assert topic.worker("g", lambda _: None, limit=1).run().done == 1
    topic.delete()
    assert kv.topics(name) == []


@pytest.fixture
def url(shared_cluster, monkeypatch):
    """The adapters make their own clients, which here are async unless they ask for more."""
    monkeypatch.setattr(kv_client, "Client", functools.partial(kv_client.Client, durability="async"))
    client_for.cache_clear()
    yield shared_cluster.url
    client_for.cache_clear()


def test_django(url, name):
    cache = Cache(url, {"OPTIONS": {"timeout": PATIENCE}})
    assert cache.add(name, 1)
    assert cache.incr(name) == 2
    assert cache.delete(name)
    assert not cache.delete(name)


def test_limits(url, name):
    limiter = limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(url, timeout=PATIENCE))
    assert [limiter.hit(limits.parse("1/year"), name) for _ in range(2)] == [True, False]


def test_fsspec(url, name):
    files = fsspec.filesystem("kvblob", endpoints=url, timeout=PATIENCE, skip_instance_cache=True)
    files.pipe_file(f"{name}/a", b"tea", mode="create")
    files.mv(f"{name}/a", f"{name}/b")
    assert dict(files.get_mapper(name)) == {"b": b"tea"}


def test_celery(url, name):
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        app.conf.broker_transport_options = {"namespace": name}
        chord([app.signature("part", task_id="only")], app=app)(app.signature("body"))
        app.backend.mark_as_done("only", 7)

    sent = client_for(url).topic(f"{name}.celery").history()
    assert [message.json()["headers"]["task"] for message in sent] == ["part", "body"]
