"""A program that uses the whole asyncio client of release 0.1.3: each class, method, field and name of an argument.

It must run, and pass the check of types. It is never changed. What a later release adds belongs into a file of its own.
"""

import asyncio
import hashlib
import io
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TypeVar, assert_type
from urllib.parse import parse_qsl, urlsplit

import pytest

from kv_client import (
    Blob,
    Collected,
    Committed,
    Conflict,
    Denied,
    Dropped,
    Entry,
    Full,
    GroupStatus,
    KeyEntry,
    Message,
    PartitionStatus,
    Published,
    Receipt,
    Tls,
    TopicOptions,
    TopicStatus,
    Totals,
    Transaction,
    events,
)
from kv_client.aio import (
    Bucket,
    Client,
    Consumer,
    Delivery,
    Download,
    Election,
    Group,
    Guard,
    Lock,
    Stream,
    Subscriber,
    Topic,
    Txn,
    Upload,
    Watch,
    WatchedMap,
)
from kv_client.testing import Cluster, MemoryKv

T = TypeVar("T")

# Only a test that fails waits so long.
WAIT = 90
HOUR = timedelta(hours=1)


def present(found: T | None) -> T:
    assert found is not None
    return found


async def writes(kv: Client) -> None:
    first: Receipt = await kv.put("a", "1", ttl=HOUR, if_absent=True, durability="sync", timeout=WAIT)
    assert first.durability == "sync"
    assert await kv.wait_durable(receipt=first, timeout=WAIT) == "durable"
    second = await kv.put(key=b"a", value=b"2", keep_ttl=True, if_revision=first.revision, return_previous=True)
    assert present(second.previous).value == b"1"

    with pytest.raises(Conflict) as refusal:
        await kv.put("a", bytearray(b"3"), if_absent=True, return_previous=True)
    assert refusal.value.current == second.revision
    assert present(refusal.value.current_entry).value == b"2"

    gone = await kv.delete(key="a", if_revision=second.revision, return_previous=True, durability="sync", timeout=WAIT)
    assert present(gone.previous).value == b"2"
    assert (await kv.delete("a")).revision == 0

    await kv.put_many(items={"b": "1"}, ttl=3_600, durability="async", timeout=WAIT)
    await kv.put_many([("c", memoryview(b"2"))])
    assert await kv.delete_many(keys=["a", "b", "c"], timeout=WAIT) == 2


async def reads(kv: Client) -> None:
    receipt = await kv.put("a", "17")
    entry: Entry = present(await kv.get(key="a", consistency="linearizable", timeout=WAIT))
    assert entry.value == b"17"
    assert entry.revision == receipt.revision
    assert entry.text() == "17"
    assert entry.json() == 17
    assert entry.number() == 17

    assert await kv.get("a", consistency=timedelta(seconds=1)) == entry
    assert await kv.get_many(keys=["a", "b"], consistency="stale", timeout=WAIT) == [entry, None]


async def counters_and_expiry(kv: Client) -> None:
    assert await kv.increment("hits") == 1
    assert await kv.increment("hits", 2) == 3
    assert await kv.increment(key="hits", by=-1, ttl=HOUR, timeout=WAIT) == 2

    await kv.renew("hits", 60)
    revision = present(await kv.get("hits")).revision
    await kv.renew(key="hits", ttl=HOUR, if_revision=revision, timeout=WAIT)
    timed: KeyEntry = present(await kv.ttl(key="hits", consistency="linearizable", timeout=WAIT))
    assert timed.key == b"hits"
    assert present(timed.ttl) > 60

    await kv.remove_ttl(key="hits", if_revision=revision, timeout=WAIT)
    assert present(await kv.ttl("hits")).ttl is None


async def ranges(kv: Client) -> None:
    await kv.put_many({f"n/{number}": str(number) for number in range(1, 6)})
    entries: Stream[KeyEntry] = kv.scan(prefix="n/", start="n/2", end="n/5", consistency="stale", timeout=WAIT)
    assert [entry.number() async for entry in entries] == [2, 3, 4]
    assert [entry.key async for entry in kv.scan(reverse=True, limit=1, keys_only=True)] == [b"n/5"]
    async with kv.scan("n/", after="n/4") as rest:
        assert present(await rest.next(timeout=WAIT)).key == b"n/5"
        assert await rest.next() is None
    await entries.close()

    totals: Totals = await kv.count(prefix="n/", start="n/2", end="n/5", consistency="linearizable", timeout=WAIT)
    assert [totals.keys, totals.key_bytes, totals.value_bytes] == [3, 9, 3]
    assert [totals.counters, totals.sum, totals.min, totals.max] == [3, 9, 2, 4]
    assert await kv.delete_prefix(prefix="", allow_all_keys=True) == 5
    assert (await kv.count()).keys == 0


async def next_event(watch: Watch) -> events.Event:
    while isinstance(event := present(await watch.next(WAIT)), events.Progress):
        pass
    return event


async def watches(kv: Client) -> None:
    await kv.put("w/1", "old")
    watch: Watch = await kv.watch(key="w/1", initial=True, after=None, keys_only=False, timeout=WAIT)
    assert isinstance(await next_event(watch), events.Exists)
    assert isinstance(await next_event(watch), events.Synced)
    await watch.close()

    async with await kv.watch_prefix("w/") as first:
        token: str = first.token
    await kv.put("w/2", "new")
    async with await kv.watch_prefix(prefix="w/", initial=False, after=token, keys_only=True, timeout=WAIT) as second:
        assert isinstance(await next_event(second), events.Put)


async def watched_maps(kv: Client) -> None:
    await kv.put("m/1", "one")
    copy: WatchedMap = await kv.watched_map(prefix="m/", max_bytes=1 << 20)
    async with copy:
        await kv.put("m/2", "two")
        while b"m/2" not in copy:
            assert await copy.changed(timeout=WAIT)

        assert copy["m/2"].text() == "two"
        assert sorted(copy) == [b"m/1", b"m/2"]
        assert len(copy) == len(copy.values())
        assert dict(copy.items()) == copy.snapshot()
        assert copy.error is None
    await copy.close()


async def transactions(kv: Client) -> None:
    revision = present((await kv.put("a", "1")).revision)
    steps = Transaction().require("a", revision).require(key="a", revision=revision).require_absent(key="b")
    steps = steps.get(key="a").put("b", "2", ttl=HOUR).put(key="a", value="3", keep_ttl=True).delete(key="c")
    steps = steps.increment("d").increment("e", 2).increment(key="f", by=3)
    committed: Committed = await kv.transact(transaction=steps, timeout=WAIT)
    assert len(committed.revisions) == 6
    assert present(present(committed.reads)[0]).value == b"1"
    assert committed.published is None

    with pytest.raises(Conflict) as refusal:
        await kv.transact(Transaction().require_absent("a").put("g", "4"))
    assert refusal.value.key == b"a"

    async def move(txn: Txn) -> int:
        number = present(await txn.get(key="a")).number()
        txn.put(key="b", value="0", ttl=None, keep_ttl=True).delete(key="a").increment(key="f", by=number)
        return number

    assert assert_type(await kv.transaction(function=move, timeout=WAIT), int) == 3
    assert present(await kv.get("f")).number() == 6


async def locks(kv: Client) -> None:
    lock: Lock = kv.lock(name="lock", ttl=HOUR, wait=WAIT, value="ada")
    guard: Guard = await lock.acquire()
    assert guard.name == b"lock"
    assert not await guard.wait_lost(timeout=0)
    await kv.transact(Transaction().fence(guard=guard).put("report", "done"))
    await guard.release()
    assert guard.is_lost

    async with kv.lock("lock") as later:
        assert later.token > guard.token

        async def fenced(txn: Txn) -> None:
            txn.fence(guard=later).delete("report")

        await kv.transaction(fenced)
    assert await kv.get("report") is None


async def elections(kv: Client) -> None:
    election: Election = kv.election(name="chief")
    async with election.campaign(value="ada", ttl=HOUR, wait=WAIT):
        leader = present(await election.leader(timeout=WAIT))
        assert leader.text() == "ada"
        async with await election.observe() as leaders:
            assert await leaders.next(WAIT) == leader
    assert await election.leader() is None


async def topic_options(kv: Client) -> None:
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
    await topic.create(**options)
    assert not await topic.create_if_absent(**options)
    assert await kv.topics(prefix="ev") == [topic.name]
    status: TopicStatus = await topic.describe()
    assert status.name == "events"
    assert status.options.items() >= options.items()

    await topic.configure(queue=False, max_messages=1, max_bytes=None, max_age=None, max_attempts=None)
    await topic.configure(when_full="refuse", min_backoff=HOUR, max_backoff=HOUR, dedup_window=HOUR)
    await topic.publish("fits", key="k")
    with pytest.raises(Full):
        await topic.publish("too many", key="k")
    await topic.delete()
    assert await kv.topics() == []


async def publishing(kv: Client) -> None:
    topic = kv.topic("mails")
    await topic.create(groups=["senders"])
    first: Published = await topic.publish(value="now", key="k", delay=None, id="1", timeout=WAIT)
    assert [first.partition, first.offset] == [0, 0]
    assert (await topic.publish("now", key="k", id="1")).is_duplicate
    assert (await topic.publish_batch(values=["a", "b"], key="k", delay=HOUR, id="2", timeout=WAIT)).is_delayed

    status = await topic.describe()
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
    assert await topic.purge() == 3


async def subscriptions(kv: Client) -> None:
    topic = kv.topic("news")
    await topic.create(max_messages=2, when_full="drop_oldest")
    subscriber: Subscriber = await topic.subscribe()
    await topic.publish_batch(["1", "2"], key="k")
    message = await subscriber.next(WAIT)
    assert isinstance(message, Message)
    assert [message.value, message.key] == [b"1", b"k"]
    assert [message.partition, message.offset] == [0, 0]
    assert [message.text(), message.json(), message.number()] == ["1", 1, 1]
    assert isinstance(message.time, datetime)

    resumed = await topic.subscribe(start=subscriber.position)
    at_offset = await topic.subscribe(1)
    assert await resumed.next(WAIT) == await at_offset.next(WAIT)
    at_time = await topic.subscribe(datetime(2000, 1, 1, tzinfo=UTC))
    assert await at_time.next(WAIT) == message

    await topic.publish("3")
    dropped = await anext(await topic.subscribe("start"))
    assert isinstance(dropped, Dropped)
    assert [dropped.partition, dropped.count] == [0, 1]


async def deliveries(kv: Client) -> None:
    jobs = kv.topic("jobs")
    await jobs.create(queue=True)
    await jobs.publish("job")
    consumer: Consumer = await jobs.consume(group="workers", visibility=WAIT, hold=HOUR, batch=1, max_bytes=1 << 20)

    delivery: Delivery = present(await consumer.next(timeout=WAIT))
    await delivery.extend(time=HOUR)
    await delivery.release()
    [delivery] = await consumer.claim(count=1, wait=WAIT)
    await delivery.retry_after(pause=0)
    [delivery] = await consumer.claim(1, WAIT)
    await delivery.fail(reason=ValueError("busy"), retry_after=0, dead=False)

    async with consumer:
        async for delivery in consumer:
            assert delivery.text() == "job"
            assert delivery.attempts == 3
            await delivery.ack()
            assert await consumer.claim() == []
            await consumer.close()
    assert (await jobs.describe()).messages == 0


async def groups(kv: Client) -> None:
    jobs = kv.topic("jobs")
    await jobs.create()
    group: Group = jobs.group(name="workers")
    assert await group.add()
    await jobs.publish_batch(list("abcdefghij"))
    claimed = await (await jobs.consume(group.name)).claim(10)

    assert await group.extend(claimed, HOUR) == []
    assert await group.extend(deliveries=claimed, time=HOUR) == []
    assert await group.ack(deliveries=[claimed[0].id]) == []
    assert await group.release(deliveries=claimed[:2]) == [claimed[0].id]
    assert await group.retry_after([claimed[2]], HOUR) == []
    assert await group.retry_after(deliveries=[claimed[3]], pause=HOUR) == []
    assert await group.fail([claimed[4]], "busy", retry_after=HOUR) == []
    assert await group.fail(deliveries=claimed[5:], reason="hopeless", dead=True) == []

    assert [message.reason async for message in await group.dead()] == ["hopeless"] * 5
    assert await group.retry_message(0, 5)
    assert await group.retry_message(partition=0, offset=6)
    assert await group.discard_message(0, 7)
    assert await group.discard_message(partition=0, offset=8)
    assert await group.retry_dead() == 1
    assert await group.discard_dead() == 0

    assert await group.rewind(start="start") == 10
    assert await group.remove()


async def topics_in_transactions(kv: Client) -> None:
    jobs = kv.topic("jobs")
    await jobs.create(queue=True)
    committed = await kv.transact(Transaction().publish(jobs, "a").publish(topic="jobs", value="b"))
    assert present(committed.published).offset == 0

    async def publish(txn: Txn) -> None:
        txn.publish(topic=jobs, value="c", key="k")

    await kv.transaction(publish)
    await kv.transact(Transaction().publish(jobs, "d", key="k"))
    one, other = await (await jobs.consume("workers")).claim(2)

    async def acknowledge(txn: Txn) -> None:
        txn.ack(delivery=other)

    await kv.transact(Transaction().ack(delivery=one))
    await kv.transaction(acknowledge)
    assert (await jobs.describe()).messages == 2


async def blobs(kv: Client) -> None:
    bucket: Bucket = kv.blobs(bucket="films", grace=0)
    assert bucket.name == "films"
    first = await bucket.put("a", b"draft", if_absent=True)
    blob: Blob = await bucket.put(name="a", source=io.BytesIO(b"final"), if_revision=first.revision)
    assert [blob.name, blob.size] == ["a", 5]
    assert blob.sha256 == hashlib.sha256(b"final").digest()
    assert isinstance(blob.modified, datetime)
    assert await bucket.head(name="a") == blob
    assert [listed async for listed in bucket.list(prefix="a")] == [blob]

    download: Download = present(await bucket.get(name="a", start=1, end=3))
    assert download.blob == blob
    assert await download.readall() == b"in"
    assert [chunk async for chunk in present(await bucket.get("a"))] == [b"final"]

    assert await bucket.delete(name="a", if_revision=blob.revision)
    await bucket.collect_garbage()
    collected: Collected = await bucket.collect_garbage(deep=True)
    assert [collected.pieces, collected.uploads, collected.waiting] == [0, 0, 0]


async def uploads(kv: Client) -> None:
    bucket = kv.blobs("films")
    upload: Upload = bucket.upload(name="a", if_absent=True)
    async with upload:
        await upload.write(data="whole")
        blob = await upload.commit()

    abandoned = bucket.upload("a", if_revision=blob.revision)
    await abandoned.write(b"half")
    abandoned.abort()
    assert [listed async for listed in bucket.list()] == [blob]

    async def chunks() -> AsyncIterator[bytes]:
        yield b"chunk"

    assert (await bucket.put("b", chunks())).size == 5
    assert (await bucket.put("c", [b"one", "two"])).size == 6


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
def test_a_program_of_0_1_3_runs(part: Callable[[Client], Awaitable[None]], kv_memory: MemoryKv) -> None:
    async def run() -> None:
        async with kv_memory.aio_client() as kv:
            await part(kv)

    asyncio.run(run())


async def connections(url: str) -> None:
    files = dict(parse_qsl(urlsplit(url).query))
    addresses = url.partition("?")[0]
    tls = Tls(ca=Path(files["tls"]), cert=files["cert"], key=files["key"])
    assert Tls(tls.ca, tls.cert, tls.key) == tls

    kv = Client(url=addresses, tls=tls, timeout=WAIT, consistency=60, durability="async", near_cache={"a/": 1 << 20})
    assert await kv.connect(timeout=WAIT) is kv
    assert await kv.wait_durable(await kv.put("released", "0.1.3")) == "durable"
    await kv.close()

    async with Client(timeout=WAIT) as from_variable:
        assert present(await from_variable.get("released")).text() == "0.1.3"
    async with Client(addresses, tls=Tls(tls.ca), token="kv_wrong", timeout=WAIT) as stranger:
        with pytest.raises(Denied):
            await stranger.get("released")


def test_a_client_of_0_1_3_connects(secure_cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KV_ENDPOINTS", secure_cluster.url)
    asyncio.run(connections(secure_cluster.url))
