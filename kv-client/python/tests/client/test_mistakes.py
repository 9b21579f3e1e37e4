"""Ordinary lines that could lose a condition, a lock or data. Each works, raises an error, or warns."""

import asyncio
import gc
import io
import pickle
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from support import PATIENCE, until

from kv_client import Conflict, Invalid, Transaction


@pytest.mark.parametrize(
    "write",
    [
        lambda kv: kv.put("a", "2", if_revision=None),
        lambda kv: kv.delete("a", if_revision=None),
        lambda kv: kv.renew("a", 60, if_revision=None),
        lambda kv: kv.remove_ttl("a", if_revision=None),
        lambda kv: kv.blobs("b").put("a", "2", if_revision=None),
        lambda kv: kv.blobs("b").upload("a", if_revision=None),
        lambda kv: kv.blobs("b").delete("a", if_revision=None),
    ],
)
def test_a_missing_revision_is_refused(faulty, write):
    faulty.put("a", "1")
    with pytest.raises(TypeError, match="ANY_REVISION"):
        write(faulty)
    assert faulty.get("a").value == b"1"


def test_an_async_write_in_memory_has_no_revision(faulty):
    for receipt in (faulty.put("a", "1", durability="async"), faulty.delete("a", durability="async")):
        assert (receipt.revision, receipt.durability) == (None, "async")


def test_a_lock_works_as_in_threading(faulty):
    lock = faulty.lock("a")
    rival = faulty.lock("a")
    lock.acquire()
    assert rival.locked()
    assert rival.acquire(blocking=False) is False
    assert rival.acquire(timeout=0.01) is False
    assert rival.acquire(blocking_timeout=0.01) is False
    with pytest.raises(Invalid, match="does not hold"):
        rival.release()

    lock.release()
    assert not lock.locked()
    with pytest.raises(Invalid, match="does not hold"):
        lock.release()

    assert rival.acquire(True, -1)
    faulty.delete("a")
    with pytest.raises(Conflict, match="lost"):
        rival.release()


def test_a_block_that_has_released_its_lock_leaves_the_next_holder_alone(kv_memory):
    async def main():
        lock = kv_memory.aio_client().lock("a")
        async with lock:
            assert await lock.owned()
            await lock.release()
            await asyncio.create_task(lock.acquire())
            assert not await lock.owned()
        assert await lock.locked()
        await lock.release()

    asyncio.run(main())


@pytest.mark.parametrize("way", ["blocking", "asyncio"])
@pytest.mark.parametrize(
    "begin",
    [
        lambda kv: kv.lock("secret").acquire(),
        lambda kv: kv.lock("secret").acquire(blocking=False),
        lambda kv: kv.election("secret").campaign("ada").acquire(),
        lambda kv: kv.register("secret", "address").start(),
    ],
)
def test_garbage_collection_ends_no_lock_or_registration(kv_memory, way, begin):
    def finish(call):
        return call if way == "blocking" else asyncio.run(call)

    kv = kv_memory.client() if way == "blocking" else kv_memory.aio_client()
    with pytest.warns(RuntimeWarning, match="nothing refers to") as caught:
        finish(begin(kv))
        gc.collect()
    assert not kv_memory.client().lock("secret").acquire(timeout=0.2)
    assert "secret" not in str(caught[0].message)

    finish(kv.close())
    assert kv_memory.client().get("secret") is None


def test_a_second_acquire_never_releases_the_first(kv_memory):
    kv = kv_memory.client()
    lock = kv.lock("a", wait=0)
    token = lock.acquire().token
    with pytest.warns(RuntimeWarning, match="acquired itself"), pytest.raises(Conflict):
        lock.acquire()
    assert kv.get("a").revision == token
    lock.release()


def test_a_caller_that_waits_for_itself_is_warned_and_keeps_its_lock(kv_memory):
    lock = kv_memory.client().lock("a", wait=0)

    def acquire_again():
        with pytest.warns(RuntimeWarning, match="acquired itself"), pytest.raises(Conflict):
            lock.acquire()

    with lock:
        acquire_again()

    guard = lock.acquire()
    acquire_again()
    assert not guard.is_lost
    lock.release()

    lock.acquire()
    acquire_again()
    lock.release()


def test_a_third_caller_releases_the_guard_that_is_held(kv_memory):
    async def main():
        lock = kv_memory.aio_client().lock("a", ttl=3)
        lost = await asyncio.create_task(lock.acquire())
        kv_memory.advance(3)
        await lost.wait_lost(PATIENCE)
        await asyncio.create_task(lock.acquire())
        await lock.release()
        assert not await lock.locked()

    asyncio.run(main())


def on_new_thread(function):
    with ThreadPoolExecutor() as pool:
        return pool.submit(function).result(PATIENCE)


@pytest.mark.parametrize("options", [{}, {"blocking": False}, {"timeout": 0.01}])
def test_a_thread_that_has_failed_to_acquire_spares_a_block(kv_memory, options):
    def contend():
        with suppress(Conflict):
            lock.acquire(**options)
        lock.release()

    lock = kv_memory.client().lock("a", wait=0)
    with lock as guard:
        with pytest.raises(Invalid, match="nothing was released"):
            on_new_thread(contend)
        assert not guard.is_lost


def test_a_thread_of_a_pool_releases_for_the_winner_after_it_has_served_a_loser(kv_memory):
    lock = kv_memory.client().lock("a")
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other:
        guard = one.submit(lock.acquire).result()
        assert not other.submit(lock.acquire, blocking=False).result()
        other.submit(lock.release).result()
    assert guard.is_lost


def test_a_thread_releases_what_its_second_try_has_acquired_elsewhere(kv_memory):
    lock = kv_memory.client().lock("a")
    first = on_new_thread(lock.acquire)
    assert not lock.acquire(blocking=False)
    first.release()

    on_new_thread(lock.acquire)
    lock.release()
    assert not lock.locked()


def test_a_task_releases_what_its_second_try_has_acquired_elsewhere(kv_memory):
    async def main():
        lock = kv_memory.aio_client().lock("a")
        first = await asyncio.create_task(lock.acquire())
        assert not await lock.acquire(blocking=False)
        await first.release()

        # As `wait_for` does in Python 3.11.
        await asyncio.create_task(lock.acquire())
        await lock.release()
        assert not await lock.locked()

    asyncio.run(main())


def test_a_task_that_has_lost_spares_a_holder_that_was_already_waiting(kv_memory):
    async def main():
        lock = kv_memory.aio_client().lock("a")
        with kv_memory.client().lock("a"):
            waiting = asyncio.create_task(lock.acquire())
            assert not await lock.acquire(timeout=0.01)

        guard = await waiting
        with pytest.raises(Invalid, match="nothing was released"):
            await lock.release()
        await guard.release()

    asyncio.run(main())


def test_a_task_whose_acquire_was_cancelled_releases_nothing(kv_memory):
    async def main():
        lock = kv_memory.aio_client().lock("a")
        guard = await asyncio.create_task(lock.acquire())
        with suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                await lock.acquire()
        with pytest.raises(Invalid, match="nothing was released"):
            await lock.release()
        await guard.release()

    asyncio.run(main())


def test_a_task_whose_lock_another_has_released_spares_the_next_holder(kv_memory):
    async def main():
        lock = kv_memory.aio_client().lock("a")
        await lock.acquire()
        await asyncio.create_task(lock.release())
        successor = await asyncio.create_task(lock.acquire())
        with pytest.raises(Invalid, match="nothing was released"):
            await lock.release()
        await successor.release()

    asyncio.run(main())


def test_a_block_learns_that_another_thread_has_released_its_lock(kv_memory):
    lock = kv_memory.client().lock("a")
    with pytest.raises(Conflict, match="another thread"), lock:
        on_new_thread(lock.release)
        successor = on_new_thread(lock.acquire)
    assert not successor.is_lost
    successor.release()


def test_a_lost_lock_is_logged(faulty, kv_memory, caplog):
    guard = faulty.lock("chief", ttl=3).acquire()
    kv_memory.advance(3)
    guard.wait_lost(PATIENCE)
    until(lambda: faulty.get("chief") is None and "a lock is lost" in caplog.text)
    assert f"token: {guard.token}" in caplog.text
    assert "chief" not in caplog.text


def test_a_closed_stream_never_seems_complete(faulty):
    bucket = faulty.blobs("b")
    bucket.put("a", "content")
    topic = faulty.topic("jobs")
    topic.create()
    topic.publish("hopeless")
    topic.consume("g").next(PATIENCE).fail("no", dead=True)

    for stream in (bucket.get("a"), bucket.list(), faulty.scan(), topic.group("g").dead()):
        stream.close()
        with pytest.raises(Invalid, match="closed before its end"):
            list(stream)


def test_an_interrupted_read_of_a_blob_leaves_no_shorter_one(kv_memory):
    async def main():
        bucket = kv_memory.aio_client().blobs("b")
        await bucket.put("a", bytes(2 << 20))
        download = await bucket.get("a")
        reading = asyncio.create_task(download.readall())
        await asyncio.sleep(0)
        reading.cancel()
        await asyncio.wait([reading])
        with pytest.raises(Invalid):
            await download.readall()

    asyncio.run(main())


@pytest.mark.parametrize(
    "function",
    [
        lambda txn: (yield txn.put("a", "1")),
        lambda txn: (txn.put(key, "1") for key in "ab"),
        lambda txn: Transaction().put("a", "1"),
    ],
)
def test_a_transaction_that_would_not_run_is_refused(kv_memory, function):
    with pytest.raises(TypeError, match="nobody would run"):
        kv_memory.client().transaction(function)


def test_a_key_may_go_while_its_map_is_copied(kv_memory):
    kv = kv_memory.client()
    kv.put("a", "1")
    flags = kv.watched_map("")

    # `dict(flags)` takes these two steps.
    [key] = flags.keys()
    kv.delete("a")
    until(lambda: key not in flags)
    assert flags[key].value == b"1"

    assert type(pickle.loads(pickle.dumps(key))) is bytes
    with pytest.raises(KeyError):
        flags[b"a"]


def test_a_map_that_is_too_large_names_its_option(faulty):
    faulty.put("a", "1")
    with pytest.raises(Invalid, match="max_bytes"):
        faulty.watched_map("", max_bytes=1)


@pytest.mark.parametrize("open_stream", [lambda jobs: jobs.subscribe("start"), lambda jobs: jobs.consume("g", batch=9)])
def test_other_tasks_run_while_items_are_at_hand(kv_memory, open_stream):
    async def main():
        jobs = kv_memory.aio_client().topic("jobs")
        await jobs.create()
        await jobs.publish_batch(["a"] * 9)
        stream = await open_stream(jobs)

        for _ in range(9):
            has_run = asyncio.Event()
            asyncio.get_running_loop().call_soon(has_run.set)
            await anext(stream)
            assert has_run.is_set()
            time.sleep(0.002)

    asyncio.run(main())


def test_a_blob_comes_from_a_file_whose_read_is_a_coroutine(kv_memory):
    content = io.BytesIO(b"uploaded")

    class File:
        async def read(self, size):
            return content.read(size)

    asyncio.run(kv_memory.aio_client().blobs("b").put("a", File()))
    assert kv_memory.client().blobs("b").get("a").readall() == b"uploaded"
