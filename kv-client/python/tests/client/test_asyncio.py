"""Cancellation, event loops, and the limits of a process."""

import asyncio
import gc
import os

import pytest
import uvloop
from support import PATIENCE, until

from kv_client import Overloaded, _native, aio, events
from kv_client._waiter import Waiter


async def cancelled_after(turns, awaitable):
    """Cancels a call after so many turns of the loop. Returns its result if it has won the race, else `None`."""
    task = asyncio.ensure_future(awaitable)
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    return None if task.cancelled() else task.result()


def test_one_client_serves_several_loops_in_a_row_and_leaves_no_socket(shared_cluster, name):
    kv = aio.Client(shared_cluster.url, timeout=PATIENCE)

    async def add():
        return max(await asyncio.gather(*(kv.increment(name) for _ in range(50))))

    assert [asyncio.run(add()), uvloop.run(add())] == [50, 100]
    gc.collect()
    files = len(os.listdir("/dev/fd"))
    for _ in range(20):
        asyncio.run(add())
    assert len(os.listdir("/dev/fd")) < files + 10


def test_cancelled_reads_of_a_watch_lose_no_event(shared_cluster, name):
    async def main():
        kv = aio.Client(shared_cluster.url, timeout=PATIENCE)
        watch = await kv.watch(name)

        async def write():
            for _ in range(100):
                await kv.increment(name)

        writer = asyncio.create_task(write())
        seen = []
        turns = 0
        while len(seen) < 100:
            turns += 1
            event = await cancelled_after(1 + turns % 7, watch.next())
            if isinstance(event, events.Put):
                seen.append(event.number())
        await writer
        assert seen == list(range(1, 101))

    asyncio.run(asyncio.wait_for(main(), PATIENCE))


def test_a_cancelled_contender_leaves_no_lock(kv_memory):
    async def main():
        kv = kv_memory.aio_client()
        for turns in range(200):
            if guard := await cancelled_after(turns % 40, kv.lock("a", ttl=600).acquire()):
                await guard.release()
            async with kv.lock("a", wait=PATIENCE):
                pass

    asyncio.run(main())


def test_cancelled_claims_lose_no_message_and_no_attempt(kv_memory):
    async def main():
        topic = kv_memory.aio_client().topic("jobs")
        await topic.create(queue=True)
        await topic.publish_batch([str(number) for number in range(100)])
        consumer = await topic.consume("g", visibility=600)

        seen = []
        for turns in range(100):
            job = await cancelled_after(turns % 40, consumer.next()) or await consumer.next(PATIENCE)
            await job.ack()
            seen.append((job.number(), job.attempts))
        assert sorted(seen) == [(number, 1) for number in range(100)]

    asyncio.run(main())


def test_a_cancelled_transaction_writes_nothing(kv_memory):
    async def hang(txn):
        txn.put("a", "b")
        await asyncio.Event().wait()

    async def main():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(kv_memory.aio_client().transaction(hang), 0.05)

    asyncio.run(main())
    assert kv_memory.client().get("a") is None


def test_a_blob_comes_from_an_async_iterable(kv_memory):
    async def chunks():
        yield b"ab"
        yield "c"

    asyncio.run(kv_memory.aio_client().blobs("b").put("a", chunks()))
    assert kv_memory.client().blobs("b").get("a").readall() == b"abc"


def test_too_many_bytes_under_way_are_refused(kv_cluster):
    async def main():
        kv = aio.Client(kv_cluster.url, timeout=PATIENCE)
        for node in (1, 2, 3):
            kv_cluster.kill(node)

        value = bytes(2**20 - 100)
        puts = [asyncio.create_task(kv.put("a", value)) for _ in range(257)]
        with pytest.raises(Overloaded, match="256 MiB"):
            await puts[-1]
        assert not any(put.done() for put in puts[:-1])

    asyncio.run(main())


def test_too_many_calls_under_way_are_refused_until_some_have_ended(kv_memory):
    kv = kv_memory.client()
    waiter = Waiter(blocks=False)
    with pytest.raises(Overloaded, match="65536 calls"):
        for _ in range(65_537):
            waiter.calls.start(_native.sleep(600))
    waiter.close()

    def is_served():
        try:
            return kv.put("a", "b")
        except Overloaded:
            return False

    until(is_served)
