"""What becomes of a job in a worker, and in a loop over a consumer."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from support import PATIENCE, finish, start_script, until

import kv_client
from kv_client import NotFound, Transaction, Unavailable


@pytest.fixture
def jobs(kv_memory):
    with kv_memory.client() as kv:
        topic = kv.topic("jobs")
        topic.create(queue=True, groups=["g"], max_attempts=2, min_backoff=0.001, max_backoff=0.001)
        topic.publish("1")
        yield topic


@pytest.fixture
def background(jobs):
    pool = ThreadPoolExecutor()
    yield pool.submit
    pool.shutdown(wait=False)


def next_attempt(jobs):
    return jobs.consume("g").next(PATIENCE).attempts


def test_a_return_acknowledges_and_an_exception_fails(jobs, faulty, caplog):
    jobs.publish("one")
    worked = faulty.topic("jobs").worker("g", lambda job: int(job.value), limit=3).run()
    assert worked == kv_client.Worked(done=1, failed=2, released=0, lost=0)
    assert [dead.reason.partition(":")[0] for dead in jobs.group("g").dead()] == ["ValueError"]
    assert "Traceback" in caplog.text


def test_a_handler_may_settle_its_job(jobs, kv_memory):
    def handle(job):
        if job.attempts == 1:
            job.retry_after(0.05)
        else:
            kv_memory.client().transact(Transaction().ack(job))

    assert jobs.worker("g", handle, limit=2).run().lost == 0
    assert jobs.describe().messages == 0


def test_handlers_run_side_by_side_on_their_own_threads(jobs):
    jobs.publish_batch(["1"] * 11)
    barrier = threading.Barrier(4)
    threads = set()

    def handle(_):
        threads.add(threading.current_thread())
        barrier.wait(PATIENCE)

    assert jobs.worker("g", handle, concurrency=4, until_idle=0).run().done == 12
    assert len(threads) == 4
    until(lambda: not any(thread.is_alive() for thread in threads))


def test_a_handler_that_has_not_run_acknowledges_nothing(jobs):
    with pytest.raises(TypeError, match="coroutine"):
        jobs.worker("g", asyncio.sleep)
    assert jobs.worker("g", lambda _: asyncio.sleep(0), limit=1).run().failed == 1


def test_the_end_of_a_drain_costs_no_attempt(jobs):
    def handle(job):
        worker.stop()
        until(lambda: job.is_cancelled)
        raise InterruptedError

    worker = jobs.worker("g", handle, drain=0)
    assert worker.run().released == 1
    assert next_attempt(jobs) == 1


def test_a_handler_that_hangs_loses_its_job_and_keeps_its_slot(jobs, background):
    has_begun = threading.Event()
    may_end = threading.Event()
    worker = jobs.worker("g", lambda _: (has_begun.set(), may_end.wait(PATIENCE)), hold=0.01, grace=0, visibility=600)
    running = background(worker.run)
    has_begun.wait(PATIENCE)
    assert next_attempt(jobs) == 2

    worker.stop()
    assert running.result(PATIENCE).done == 0
    may_end.set()


@pytest.mark.parametrize(("status", "attempt"), [(0, 1), (1, 2)])
def test_an_exit_in_a_handler_ends_the_worker(jobs, status, attempt):
    with pytest.raises(SystemExit):
        jobs.worker("g", lambda _: sys.exit(status)).run()
    assert next_attempt(jobs) == attempt


def test_a_worker_waits_out_an_outage_and_ends_without_its_topic(jobs, kv_memory, background, caplog):
    worker = jobs.worker("g", lambda _: kv_memory.fail(Unavailable, times=None))
    running = background(worker.run)
    until(lambda: "a worker will try again" in caplog.text)
    kv_memory.heal()
    until(lambda: jobs.describe().messages == 0)

    jobs.delete()
    with pytest.raises(NotFound):
        running.result(PATIENCE)


@pytest.mark.parametrize("end", ["drained", "cut short", "end of the loop"])
def test_a_cancelled_worker_drains(jobs, kv_memory, end):
    async def main():
        has_begun = asyncio.Event()

        async def handle(_):
            has_begun.set()
            await asyncio.sleep(0.05 if end == "drained" else 600)

        worker = kv_memory.aio_client().topic("jobs").worker("g", handle, drain=0 if end == "cut short" else 600)
        running = asyncio.create_task(worker.run())
        await has_begun.wait()
        if end != "end of the loop":
            running.cancel()
            with pytest.raises(asyncio.CancelledError):
                await running

    asyncio.run(main())
    assert jobs.describe().groups["g"].dead == 0
    assert [job.attempts for job in jobs.consume("g").claim()] == ([] if end == "drained" else [1])


@pytest.mark.parametrize(
    ("prelude", "stop"),
    [("", "worker.stop()"), ("", "sys.exit(0)"), ("import gevent.monkey; gevent.monkey.patch_all()", "worker.stop()")],
)
def test_a_signal_drains_a_worker(shared_cluster, name, prelude, stop):
    script = f"""
        {prelude}
        import os, signal, sys, time, kv_client

        def handle(job):
            os.kill(os.getpid(), signal.SIGTERM)
            while not worker._is_stopped:
                time.sleep(0.01)

        worker = kv_client.Client(timeout=60).topic(sys.argv[1]).worker("g", handle, drain=600)
        signal.signal(signal.SIGTERM, lambda *_: {stop})
        worker.run()
    """
    topic = kv_client.Client(shared_cluster.url, timeout=PATIENCE).topic(name)
    topic.create(queue=True)
    topic.publish_batch(["a", "b"])
    finish(start_script(script, shared_cluster.url, name))
    assert topic.describe().messages == 1


@pytest.mark.parametrize("keeps_variable", [False, True])
@pytest.mark.parametrize("read", [iter, lambda consumer: iter(consumer.next, None)], ids=["loop", "next"])
@pytest.mark.parametrize(
    ("error", "attempt"), [(None, 1), (KeyboardInterrupt(), 1), (SystemExit(0), 1), (SystemExit(1), 2), (OSError(), 2)]
)
def test_only_a_crash_costs_an_attempt(jobs, kv_memory, keeps_variable, read, error, attempt):
    kept = []

    def work(kv):
        for job in read(kv.topic("jobs").consume("g", visibility=600)):
            if keeps_variable:
                kept.append(job)
            del job
            if error is not None:
                raise error
            break

    with suppress(KeyboardInterrupt, SystemExit, OSError), closing(kv_memory.client()) as kv:
        work(kv)
    kv_memory.advance(601)
    assert next_attempt(jobs) == attempt


@pytest.mark.parametrize(("error", "attempt"), [(KeyboardInterrupt, 1), (OSError, 2)])
def test_the_block_of_a_consumer_sees_an_error_that_is_caught_later(jobs, kv_memory, error, attempt):
    with kv_memory.client() as kv, suppress(error), kv.topic("jobs").consume("g", visibility=600) as consumer:
        for _job in consumer:
            raise error
    kv_memory.advance(601)
    assert next_attempt(jobs) == attempt


def test_a_job_that_the_loop_skips_comes_again(jobs):
    seen = []
    for job in jobs.consume("g", visibility=0.3):
        seen.append(job)
        if job.attempts == 2:
            break

    with pytest.warns(RuntimeWarning, match="has gone on"), pytest.raises(kv_client.Conflict):
        seen[0].ack()


def test_the_loop_waits_out_an_outage(jobs, kv_memory, caplog):
    consumer = jobs.consume("g")
    kv_memory.fail(Unavailable, only="writes")
    assert next(iter(consumer)).attempts == 1
    assert "will try again" in caplog.text


@pytest.mark.parametrize(
    ("block", "end", "attempt"), [("if consumer", "sys.exit(1)", 2), ("with consumer", "break", 1)]
)
def test_the_end_of_a_program_is_clean_only_after_a_clean_close(shared_cluster, name, block, end, attempt):
    script = f"""
        import sys, kv_client

        consumer = kv_client.Client(timeout=60).topic(sys.argv[1]).consume("g", visibility=float(sys.argv[2]))
        {block}:
            for job in consumer:
                {end}
    """
    topic = kv_client.Client(shared_cluster.url, timeout=PATIENCE).topic(name)
    topic.create(queue=True)
    topic.publish("job")

    is_clean = attempt == 1
    finish(start_script(script, shared_cluster.url, name, 600 if is_clean else 1), status=0 if is_clean else 1)
    assert next_attempt(topic) == attempt
