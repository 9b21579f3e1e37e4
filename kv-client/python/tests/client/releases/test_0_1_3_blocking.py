"""A program that uses the whole blocking client of release 0.1.3: each class, method, field and name of an argument.

It must run, and pass the check of types. It is never changed. What a later release adds belongs into a file of its own.
"""

import hashlib
import io
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TypeVar, assert_type
from urllib.parse import parse_qsl, urlsplit

import pytest

from kv_client import (
    Blob,
    Bucket,
    Client,
    Collected,
    Committed,
    Conflict,
    Consumer,
    Delivery,
    Denied,
    Download,
    Dropped,
    Election,
    Entry,
    Full,
    Group,
    GroupStatus,
    Guard,
    KeyEntry,
    Lock,
    Message,
    PartitionStatus,
    Published,
    Receipt,
    Stream,
    Subscriber,
    Tls,
    Topic,
    TopicOptions,
    TopicStatus,
    Totals,
    Transaction,
    Txn,
    Upload,
    Watch,
    WatchedMap,
    events,
)
from kv_client.testing import Cluster, MemoryKv

T = TypeVar("T")

# Only a test that fails waits so long.
WAIT = 90
HOUR = timedelta(hours=1)


def present(found: T | None) -> T:
    assert found is not None
    return found


def writes(kv: Client) -> None:
    first: Receipt = kv.put("a", "1", ttl=HOUR, if_absent=True, durability="sync", timeout=WAIT)
    assert first.durability == "sync"
    assert kv.wait_durable(receipt=first, timeout=WAIT) == "durable"
    second = kv.put(key=b"a", value=b"2", keep_ttl=True, if_revision=first.revision, return_previous=True)
    assert present(second.previous).value == b"1"

    with pytest.raises(Conflict) as refusal:
        kv.put("a", bytearray(b"3"), if_absent=True, return_previous=True)
    assert refusal.value.current == second.revision
    assert present(refusal.value.current_entry).value == b"2"

    gone = kv.delete(key="a", if_revision=second.revision, return_previous=True, durability="sync", timeout=WAIT)
    assert present(gone.previous).value == b"2"
    assert (kv.delete("a")).revision == 0

    kv.put_many(items={"b": "1"}, ttl=3_600, durability="async", timeout=WAIT)
    kv.put_many([("c", memoryview(b"2"))])
    assert kv.delete_many(keys=["a", "b", "c"], timeout=WAIT) == 2


def reads(kv: Client) -> None:
    receipt = kv.put("a", "17")
    entry: Entry = present(kv.get(key="a", consistency="linearizable", timeout=WAIT))
    assert entry.value == b"17"
    assert entry.revision == receipt.revision
    assert entry.text() == "17"
    assert entry.json() == 17
    assert entry.number() == 17

    assert kv.get("a", consistency=timedelta(seconds=1)) == entry
    assert kv.get_many(keys=["a", "b"], consistency="stale", timeout=WAIT) == [entry, None]


def counters_and_expiry(kv: Client) -> None:
    assert kv.increment("hits") == 1
    assert kv.increment("hits", 2) == 3
    assert kv.increment(key="hits", by=-1, ttl=HOUR, timeout=WAIT) == 2

    kv.renew("hits", 60)
    revision = present(kv.get("hits")).revision
    kv.renew(key="hits", ttl=HOUR, if_revision=revision, timeout=WAIT)
    timed: KeyEntry = present(kv.ttl(key="hits", consistency="linearizable", timeout=WAIT))
    assert timed.key == b"hits"
    assert present(timed.ttl) > 60

    kv.remove_ttl(key="hits", if_revision=revision, timeout=WAIT)
    assert present(kv.ttl("hits")).ttl is None


def ranges(kv: Client) -> None:
    kv.put_many({f"n/{number}": str(number) for number in range(1, 6)})
    entries: Stream[KeyEntry] = kv.scan(prefix="n/", start="n/2", end="n/5", consistency="stale", timeout=WAIT)
    assert [entry.number() for entry in entries] == [2, 3, 4]
    assert [entry.key for entry in kv.scan(reverse=True, limit=1, keys_only=True)] == [b"n/5"]
    with kv.scan("n/", after="n/4") as rest:
        assert present(rest.next(timeout=WAIT)).key == b"n/5"
        assert rest.next() is None
    entries.close()

    totals: Totals = kv.count(prefix="n/", start="n/2", end="n/5", consistency="linearizable", timeout=WAIT)
    assert [totals.keys, totals.key_bytes, totals.value_bytes] == [3, 9, 3]
    assert [totals.counters, totals.sum, totals.min, totals.max] == [3, 9, 2, 4]
    assert kv.delete_prefix(prefix="", allow_all_keys=True) == 5
    assert (kv.count()).keys == 0


def next_event(watch: Watch) -> events.Event:
    while isinstance(event := present(watch.next(WAIT)), events.Progress):
        pass
    return event


def watches(kv: Client) -> None:
    kv.put("w/1", "old")
    watch: Watch = kv.watch(key="w/1", initial=True, after=None, keys_only=False, timeout=WAIT)
    assert isinstance(next_event(watch), events.Exists)
    assert isinstance(next_event(watch), events.Synced)
    watch.close()

    with kv.watch_prefix("w/") as first:
        token: str = first.token
    kv.put("w/2", "new")
    with kv.watch_prefix(prefix="w/", initial=False, after=token, keys_only=True, timeout=WAIT) as second:
        assert isinstance(next_event(second), events.Put)


def watched_maps(kv: Client) -> None:
    kv.put("m/1", "one")
    copy: WatchedMap = kv.watched_map(prefix="m/", max_bytes=1 << 20)
    with copy:
        kv.put("m/2", "two")
        while b"m/2" not in copy:
            assert copy.changed(timeout=WAIT)

        assert copy["m/2"].text() == "two"
        assert sorted(copy) == [b"m/1", b"m/2"]
        assert len(copy) == len(copy.values())
        assert dict(copy.items()) == copy.snapshot()
        assert copy.error is None
    copy.close()


def transactions(kv: Client) -> None:
    revision = present((kv.put("a", "1")).revision)
    steps = Transaction().require("a", revision).require(key="a", revision=revision).require_absent(key="b")
    steps = steps.get(key="a").put("b", "2", ttl=HOUR).put(key="a", value="3", keep_ttl=True).delete(key="c")
    steps = steps.increment("d").increment("e", 2).increment(key="f", by=3)
    committed: Committed = kv.transact(transaction=steps, timeout=WAIT)
    assert len(committed.revisions) == 6
    assert present(present(committed.reads)[0]).value == b"1"
    assert committed.published is None

    with pytest.raises(Conflict) as refusal:
        kv.transact(Transaction().require_absent("a").put("g", "4"))
    assert refusal.value.key == b"a"

    def move(txn: Txn) -> int:
        number = present(txn.get(key="a")).number()
        txn.put(key="b", value="0", ttl=None, keep_ttl=True).delete(key="a").increment(key="f", by=number)
        return number

    assert assert_type(kv.transaction(function=move, timeout=WAIT), int) == 3
    assert present(kv.get("f")).number() == 6


def locks(kv: Client) -> None:
    lock: Lock = kv.lock(name="lock", ttl=HOUR, wait=WAIT, value="ada")
    guard: Guard = lock.acquire()
    assert guard.name == b"lock"
    assert not guard.wait_lost(timeout=0)
    kv.transact(Transaction().fence(guard=guard).put("report", "done"))
    guard.release()
    assert guard.is_lost

    with kv.lock("lock") as later:
        assert later.token > guard.token

        def fenced(txn: Txn) -> None:
            txn.fence(guard=later).delete("report")

        kv.transaction(fenced)
    assert kv.get("report") is None


def elections(kv: Client) -> None:
    election: Election = kv.election(name="chief")
    with election.campaign(value="ada", ttl=HOUR, wait=WAIT):
        leader = present(election.leader(timeout=WAIT))
        assert leader.text() == "ada"
        with election.observe() as leaders:
            assert leaders.next(WAIT) == leader
    assert election.leader() is None


def topic_options(kv: Client) -> None:
    topic: Topic = kv.topic(name="events")
    options = TopicOptions(
        partitions=2,
        groups=["audit"],
        ordered=True,
        queue=True,
        max_messages=9,
        max_bytes=1 << 20,
        max_age=3_600,
        max_attempts=3,
        when_full="drop_oldest",
        min_backoff=1,
        max_backoff=60,
        dedup_window=600,
    )
    topic.create(**options)
    assert not topic.create_if_absent(**options)
    assert kv.topics(prefix="ev") == [topic.name]
    status: TopicStatus = topic.describe()
    assert status.name == "events"
    assert status.options.items() >= options.items()

    topic.configure(queue=False, max_messages=1, max_bytes=None, max_age=None, max_attempts=None)
    topic.configure(when_full="refuse", min_backoff=HOUR, max_backoff=HOUR, dedup_window=HOUR)
    topic.publish("fits", key="k")
    with pytest.raises(Full):
        topic.publish("too many", key="k")
    topic.delete()
    assert kv.topics() == []


def publishing(kv: Client) -> None:
    topic = kv.topic("mails")
    topic.create(groups=["senders"])
    first: Published = topic.publish(value="now", key="k", delay=None, id="1", timeout=WAIT)
    assert [first.partition, first.offset] == [0, 0]
    assert (topic.publish("now", key="k", id="1")).is_duplicate
    assert (topic.publish_batch(values=["a", "b"], key="k", delay=HOUR, id="2", timeout=WAIT)).is_delayed

    status = topic.describe()
    assert [status.messages, status.delayed] == [1, 2]
    partition: PartitionStatus = status.partitions[0]
    assert [partition.first, partition.next, partition.dropped] == [0, 1, 0]
    assert [partition.messages, partition.delayed] == [1, 2]
    assert partition.bytes > 0
    assert partition.delayed_bytes > 0
    assert isinstance(partition.oldest, datetime)

    group: GroupStatus = status.groups["senders"]
    assert partition.groups == {group.name: group}
    assert [group.waiting, group.pending, group.dead] == [1, 0, 0]
    assert topic.purge() == 3


def subscriptions(kv: Client) -> None:
    topic = kv.topic("news")
    topic.create(max_messages=2, when_full="drop_oldest")
    subscriber: Subscriber = topic.subscribe()
    topic.publish_batch(["1", "2"], key="k")
    message = subscriber.next(WAIT)
    assert isinstance(message, Message)
    assert [message.value, message.key] == [b"1", b"k"]
    assert [message.partition, message.offset] == [0, 0]
    assert [message.text(), message.json(), message.number()] == ["1", 1, 1]
    assert isinstance(message.time, datetime)

    resumed = topic.subscribe(start=subscriber.position)
    at_offset = topic.subscribe(1)
    assert resumed.next(WAIT) == at_offset.next(WAIT)
    at_time = topic.subscribe(datetime(2000, 1, 1, tzinfo=UTC))
    assert at_time.next(WAIT) == message

    topic.publish("3")
    dropped = next(topic.subscribe("start"))
    assert isinstance(dropped, Dropped)
    assert [dropped.partition, dropped.count] == [0, 1]


def deliveries(kv: Client) -> None:
    jobs = kv.topic("jobs")
    jobs.create(queue=True)
    jobs.publish("job")
    consumer: Consumer = jobs.consume(group="workers", visibility=WAIT, hold=HOUR, batch=1, max_bytes=1 << 20)

    delivery: Delivery = present(consumer.next(timeout=WAIT))
    delivery.extend(time=HOUR)
    delivery.release()
    [delivery] = consumer.claim(count=1, wait=WAIT)
    delivery.retry_after(pause=0)
    [delivery] = consumer.claim(1, WAIT)
    delivery.fail(reason=ValueError("busy"), retry_after=0, dead=False)

    with consumer:
        for delivery in consumer:
            assert delivery.text() == "job"
            assert delivery.attempts == 3
            delivery.ack()
            assert consumer.claim() == []
            consumer.close()
    assert (jobs.describe()).messages == 0


def groups(kv: Client) -> None:
    jobs = kv.topic("jobs")
    jobs.create()
    group: Group = jobs.group(name="workers")
    assert group.add()
    jobs.publish_batch(list("abcdefghij"))
    claimed = (jobs.consume(group.name)).claim(10)

    assert group.extend(claimed, HOUR) == []
    assert group.extend(deliveries=claimed, time=HOUR) == []
    assert group.ack(deliveries=[claimed[0].id]) == []
    assert group.release(deliveries=claimed[:2]) == [claimed[0].id]
    assert group.retry_after([claimed[2]], HOUR) == []
    assert group.retry_after(deliveries=[claimed[3]], pause=HOUR) == []
    assert group.fail([claimed[4]], "busy", retry_after=HOUR) == []
    assert group.fail(deliveries=claimed[5:], reason="hopeless", dead=True) == []

    assert [message.reason for message in group.dead()] == ["hopeless"] * 5
    assert group.retry_message(0, 5)
    assert group.retry_message(partition=0, offset=6)
    assert group.discard_message(0, 7)
    assert group.discard_message(partition=0, offset=8)
    assert group.retry_dead() == 1
    assert group.discard_dead() == 0

    assert group.rewind(start="start") == 10
    assert group.remove()


def topics_in_transactions(kv: Client) -> None:
    jobs = kv.topic("jobs")
    jobs.create(queue=True)
    committed = kv.transact(Transaction().publish(jobs, "a").publish(topic="jobs", value="b"))
    assert present(committed.published).offset == 0

    def publish(txn: Txn) -> None:
        txn.publish(topic=jobs, value="c", key="k")

    kv.transaction(publish)
    kv.transact(Transaction().publish(jobs, "d", key="k"))
    one, other = (jobs.consume("workers")).claim(2)

    def acknowledge(txn: Txn) -> None:
        txn.ack(delivery=other)

    kv.transact(Transaction().ack(delivery=one))
    kv.transaction(acknowledge)
    assert (jobs.describe()).messages == 2


def blobs(kv: Client) -> None:
    bucket: Bucket = kv.blobs(bucket="films", grace=0)
    assert bucket.name == "films"
    first = bucket.put("a", b"draft", if_absent=True)
    blob: Blob = bucket.put(name="a", source=io.BytesIO(b"final"), if_revision=first.revision)
    assert [blob.name, blob.size] == ["a", 5]
    assert blob.sha256 == hashlib.sha256(b"final").digest()
    assert isinstance(blob.modified, datetime)
    assert bucket.head(name="a") == blob
    assert [listed for listed in bucket.list(prefix="a")] == [blob]

    download: Download = present(bucket.get(name="a", start=1, end=3))
    assert download.blob == blob
    assert download.readall() == b"in"
    assert [chunk for chunk in present(bucket.get("a"))] == [b"final"]

    assert bucket.delete(name="a", if_revision=blob.revision)
    bucket.collect_garbage()
    collected: Collected = bucket.collect_garbage(deep=True)
    assert [collected.pieces, collected.uploads, collected.waiting] == [0, 0, 0]


def uploads(kv: Client) -> None:
    bucket = kv.blobs("films")
    upload: Upload = bucket.upload(name="a", if_absent=True)
    with upload:
        upload.write(data="whole")
        blob = upload.commit()

    abandoned = bucket.upload("a", if_revision=blob.revision)
    abandoned.write(b"half")
    abandoned.abort()
    assert [listed for listed in bucket.list()] == [blob]

    def chunks() -> Iterator[bytes]:
        yield b"chunk"

    assert (bucket.put("b", chunks())).size == 5
    assert (bucket.put("c", [b"one", "two"])).size == 6


@pytest.mark.parametrize(
    "part",
    [
        writes,
        reads,
        counters_and_expiry,
        ranges,
        watches,
        watched_maps,
        transactions,
        locks,
        elections,
        topic_options,
        publishing,
        subscriptions,
        deliveries,
        groups,
        topics_in_transactions,
        blobs,
        uploads,
    ],
)
def test_a_program_of_0_1_3_runs(part: Callable[[Client], None], kv_memory: MemoryKv) -> None:
    with kv_memory.client() as kv:
        part(kv)


def connections(url: str) -> None:
    files = dict(parse_qsl(urlsplit(url).query))
    addresses = url.partition("?")[0]
    tls = Tls(ca=Path(files["tls"]), cert=files["cert"], key=files["key"])
    assert Tls(tls.ca, tls.cert, tls.key) == tls

    kv = Client(url=addresses, tls=tls, timeout=WAIT, consistency=60, durability="async", near_cache={"a/": 1 << 20})
    assert kv.connect(timeout=WAIT) is kv
    assert kv.wait_durable(kv.put("released", "0.1.3")) == "durable"
    kv.close()

    with Client(timeout=WAIT) as from_variable:
        assert present(from_variable.get("released")).text() == "0.1.3"
    with Client(addresses, tls=Tls(tls.ca), token="kv_wrong", timeout=WAIT) as stranger, pytest.raises(Denied):
        stranger.get("released")


def test_a_client_of_0_1_3_connects(secure_cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KV_ENDPOINTS", secure_cluster.url)
    connections(secure_cluster.url)
