"""A program that uses all that the asyncio client gained in release 0.1.4, with each name of an argument.

It must run, and pass the check of types. It is never changed. What a later release adds belongs into a file of its own.
"""

import asyncio
import io
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Literal, assert_type

import pytest

from kv_client import ANY_REVISION, DelayedMessage, Entry, KeyEntry, Message, Receipt, Totals, Worked
from kv_client.aio import Client, Delivery, Guard, Job, Snapshot, Stream, Worker
from kv_client.testing import MemoryKv

# Only a test that fails waits so long.
WAIT = 90
HOUR = timedelta(hours=1)


async def conditions(kv: Client) -> None:
    first = assert_type(await kv.put(key="a", value="1", if_absent=True), Receipt[int])
    assert_type(await kv.put(key="a", value="2", if_revision=first.revision), Receipt[int])
    assert_type(await kv.put(key="a", value="3", durability="sync"), Receipt[int])

    await kv.put(key="a", value="4", if_revision=ANY_REVISION)
    await kv.renew(key="a", ttl=HOUR, if_revision=ANY_REVISION)
    await kv.remove_ttl(key="a", if_revision=ANY_REVISION)
    assert (await kv.delete(key="a", if_revision=ANY_REVISION)).revision

    films = kv.blobs("films")
    await films.put(name="one", source=b"draft", if_revision=ANY_REVISION)
    async with films.upload(name="one", if_revision=ANY_REVISION) as upload:
        await upload.write(b"final")
        await upload.commit()
    assert await films.delete(name="one", if_revision=ANY_REVISION)


async def snapshots(kv: Client) -> None:
    await kv.put_many(items={"n/a": "1", "n/b": "2", "n/c": "3"})
    async with kv.snapshot(prefix="n/", timeout=WAIT) as snapshot:
        await kv.delete(key="n/a")
        entry: Entry | None = await snapshot.get(key="n/a", timeout=WAIT)
        assert entry is not None
        assert entry.value == b"1"

        entries: Stream[KeyEntry] = snapshot.scan(prefix="n/", after="n/a", limit=1, timeout=WAIT)
        assert [entry.key async for entry in entries] == [b"n/b"]
        entries = snapshot.scan(start="n/a", end="n/c", reverse=True, keys_only=True)
        assert [entry.key async for entry in entries] == [b"n/b", b"n/a"]

        totals: Totals = await snapshot.count(prefix="n/", timeout=WAIT)
        assert totals.keys == 3
        assert (await snapshot.count(start="n/a", end="n/c")).keys == 2

    opened: Snapshot = await kv.snapshot(start="n/a", end="n/c").open()
    assert (await opened.count()).keys == 1
    await opened.close()


async def locks(kv: Client) -> None:
    lock = kv.lock(name="lock", ttl=HOUR)
    assert_type(await lock.acquire(), Guard)
    assert await lock.owned()

    rival = kv.lock(name="lock", ttl=HOUR)
    assert await rival.locked()
    assert not await rival.owned()
    refused: Guard | Literal[False] = await rival.acquire(blocking=False)
    assert refused is False

    await lock.release()
    assert await rival.acquire(blocking=True, timeout=WAIT)
    await rival.release()
    assert await lock.acquire(blocking_timeout=WAIT)
    await lock.release()
    assert not await lock.locked()


async def watched_maps(kv: Client) -> None:
    await kv.put(key="flags/a", value="1")
    async with await kv.watched_map(prefix="flags/") as flags:
        assert assert_type(flags.get(key="absent", default=7), Entry | int) == 7
        assert [entry.value for entry in dict(flags).values()] == [b"1"]


async def backlogs(kv: Client) -> None:
    news = kv.topic(name="news")
    await news.create(groups=["readers"])
    for letter in "abcd":
        await news.publish(value=letter)

    page: list[Message] = await news.history(partition=0, before=3, limit=2)
    assert [message.value for message in page] == [b"b", b"c"]
    assert len(await news.history()) == 4
    assert assert_type(await news.group(name="readers").skip(to="last:1"), int) == 3

    await news.publish(value="7", key="ada", delay=HOUR)
    delayed: Stream[DelayedMessage] = await news.delayed()
    [later] = [message async for message in delayed]
    assert (later.partition, later.key, later.value) == (0, b"ada", b"7")
    assert (later.text(), later.json()) == ("7", 7)
    assert assert_type(later.due_in, float) > WAIT


async def workers(kv: Client) -> None:
    numbers = kv.topic(name="numbers")
    await numbers.create(queue=True, max_attempts=1)
    await numbers.publish(value="17")
    await numbers.publish(value="seventeen")

    async def handle(job: Job) -> int:
        assert not assert_type(job.is_cancelled, bool)
        delivery: Delivery = job
        return int(delivery.value)

    worker: Worker = numbers.worker(
        group="workers",
        handler=handle,
        concurrency=2,
        visibility=WAIT,
        hold=HOUR,
        drain=WAIT,
        grace=WAIT,
        limit=2,
        until_idle=WAIT,
    )
    worked: Worked = await worker.run()
    assert (worked.done, worked.failed, worked.released, worked.lost) == (1, 1, 0, 0)

    stopped = numbers.worker(group="workers", handler=handle)
    stopped.stop()
    assert (await stopped.run()).done == 0


async def async_files(kv: Client) -> None:
    content = io.BytesIO(b"film")

    class File:
        async def read(self, size: int) -> bytes:
            return content.read(size)

    assert (await kv.blobs("films").put(name="one", source=File())).size == 4


@pytest.mark.parametrize("part", [conditions, snapshots, locks, watched_maps, backlogs, workers, async_files])
def test_a_program_of_0_1_4_runs(part: Callable[[Client], Awaitable[None]], kv_memory: MemoryKv) -> None:
    async def run() -> None:
        async with kv_memory.aio_client() as kv:
            await part(kv)

    asyncio.run(run())
