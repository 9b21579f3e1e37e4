"""What becomes of a job in a worker, and in a loop over a consumer."""

import asyncio
import copy
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from itertools import islice

import gevent
import pytest
from support import PATIENCE, finish, start_script, until

import kv_client
from kv_client import NotFound, Timeout, Transaction, Unavailable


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


@pytest.mark.parametrize("options", [{}, {"limit": 1}, {"concurrency": 3, "until_idle": 0}])
def test_a_worker_whose_handlers_all_hang_ends(jobs, background, monkeypatch, options):
    monkeypatch.setattr("kv_client._sync.workers._HUNG_SECS", 0)
    may_end = threading.Event()
    worker = jobs.worker("g", lambda _: may_end.wait(), hold=0.01, grace=0, **{"concurrency": 2, **options})
    with pytest.raises(Timeout, match="restart the process"):
        background(worker.run).result(PATIENCE)
    may_end.set()


def test_a_worker_with_a_free_thread_works_beside_hung_ones(jobs, monkeypatch):
    # The last handler must not count as hung before its thread has started.
    monkeypatch.setattr("kv_client._sync.workers._HUNG_SECS", 2)
    may_end = threading.Event()

    def handle(job):
        if job.value == b"last":
            worker.stop()
            may_end.set()
        may_end.wait(PATIENCE)

    jobs.publish("last", delay=3.5)
    worker = jobs.worker("g", handle, hold=0.01, grace=0, concurrency=3)
    worker.run()
    assert may_end.is_set()


@pytest.mark.parametrize("way", ["_sync", "aio"])
@pytest.mark.parametrize(
    "settle",
    [
        lambda _, job: job.ack(),
        lambda _, job: job.fail("no use", dead=True),
        lambda kv, job: kv.transact(Transaction().ack(job)),
        lambda kv, job: kv.topic("jobs").group("g").ack([job.id]),
    ],
    ids=["ack", "fail", "transaction", "group"],
)
def test_a_worker_waits_for_a_handler_that_has_settled_its_job(jobs, kv_memory, monkeypatch, way, settle):
    kv = kv_memory.client() if way == "_sync" else kv_memory.aio_client()
    ended = []

    def pass_the_hold():
        monkeypatch.setattr(f"kv_client.{way}.workers._HUNG_SECS", -10_000)

    def handle(job):
        settle(kv, job)
        pass_the_hold()
        time.sleep(1)
        ended.append(job.value)

    async def handle_as_task(job):
        await settle(kv, job)
        pass_the_hold()
        await asyncio.sleep(1)
        ended.append(job.value)

    if way == "_sync":
        kv.topic("jobs").worker("g", handle, limit=1).run()
    else:
        asyncio.run(kv.topic("jobs").worker("g", handle_as_task, limit=1).run())
    assert ended == [b"1"]


def throw(error):
    raise error


@pytest.mark.parametrize("error", [SystemExit(0), SystemExit(1), SystemExit(143), KeyboardInterrupt()], ids=repr)
def test_an_exit_in_a_handler_ends_the_worker_and_costs_an_attempt(jobs, caplog, error):
    with pytest.raises(type(error)):
        jobs.worker("g", lambda _: throw(error)).run()
    assert next_attempt(jobs) == 2
    assert "has failed" in caplog.text


@pytest.mark.parametrize(("error", "attempt"), [(SystemExit, 2), (KeyboardInterrupt, 1)])
def test_only_ctrl_c_in_an_async_handler_costs_no_attempt(jobs, kv_memory, error, attempt):
    with pytest.raises(error):
        asyncio.run(kv_memory.aio_client().topic("jobs").worker("g", lambda _: throw(error)).run())
    assert next_attempt(jobs) == attempt


def test_an_exit_after_an_acknowledgement_is_no_failure(jobs, caplog):
    with pytest.raises(SystemExit):
        jobs.worker("g", lambda job: sys.exit(job.ack())).run()
    assert "has failed" not in caplog.text


@pytest.mark.parametrize("error", [asyncio.CancelledError, gevent.Timeout, gevent.GreenletExit])
def test_a_failure_that_is_no_exception_is_logged(jobs, faulty, caplog, error):
    assert faulty.topic("jobs").worker("g", lambda _: throw(error), limit=1).run().failed == 1
    assert error.__name__ in caplog.text


@pytest.mark.parametrize("way", ["blocking", "asyncio"])
def test_sigterm_ends_the_children_of_a_worker(way):
    script = """
        import asyncio, multiprocessing, signal, sys, time, kv_client

        def handle(job):
            for pause in (0, 0, 0.2):
                child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(20,))
                child.start()
                time.sleep(pause)
                child.terminate()
                child.join()
                assert child.exitcode == -signal.SIGTERM
            signal.raise_signal(signal.SIGTERM)

        async def main():
            worker = store.aio_client().topic("jobs").worker("g", handle)
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, worker.stop)
            return await worker.run()

        store = kv_client.testing.MemoryKv()
        jobs = store.client().topic("jobs")
        jobs.create(queue=True, max_attempts=1)
        jobs.publish("render")
        worker = jobs.worker("g", handle)
        signal.signal(signal.SIGTERM, lambda *_: worker.stop())
        print((worker.run() if sys.argv[1] == "blocking" else asyncio.run(main())).done)
    """
    assert finish(start_script(script, "", way)) == "1\n"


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


@pytest.mark.parametrize(("error", "attempt"), [(KeyboardInterrupt, 1), (OSError, 2), (gevent.Timeout, 2)])
def test_the_block_of_a_consumer_sees_an_error_that_is_caught_later(jobs, kv_memory, error, attempt):
    with kv_memory.client() as kv, suppress(error), kv.topic("jobs").consume("g", visibility=600) as consumer:
        for _job in consumer:
            raise error
    kv_memory.advance(601)
    assert next_attempt(jobs) == attempt


@pytest.fixture
def consumer(jobs):
    """Its loops end by themselves if a test fails."""
    with jobs.consume("g", visibility=1) as consumer:
        timer = threading.Timer(PATIENCE, consumer.close)
        timer.start()
        yield consumer
        timer.cancel()


@pytest.mark.parametrize("is_one_loop", [True, False])
def test_a_skipped_job_warns_and_comes_again_after_its_hold(jobs, is_one_loop):
    with jobs.consume("g", visibility=1, hold=3) as consumer, pytest.warns(RuntimeWarning, match="stays hidden"):
        job = None if is_one_loop else next(iter(consumer))
        for job in consumer:
            if job.attempts == 2:
                break


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("end", ["ack", "group", "transaction", "extend", "freed"])
def test_a_loop_waits_quietly_after_a_job_that_it_does_not_hide(jobs, kv_memory, end):
    jobs.publish("last", delay=1.5)
    for job in jobs.consume("g", visibility=600):
        match end:
            case _ if job.value == b"last":
                break
            case "ack":
                job.ack()
            case "group":
                jobs.group("g").ack([job.id])
            case "transaction":
                kv_memory.client().transact(Transaction().ack(job))
            case "extend":
                job.extend(600)
            case "freed":
                del job


@pytest.mark.filterwarnings("error")
def test_a_loop_waits_quietly_beside_the_job_of_another_reader(jobs, consumer, background):
    held = background(consumer.next).result(PATIENCE)
    jobs.publish("last", delay=1.5)
    assert next(consumer).value == b"last"
    held.ack()


def test_a_job_that_an_async_loop_frees_comes_again(jobs, kv_memory):
    async def main():
        async for job in await kv_memory.aio_client().topic("jobs").consume("g", visibility=0.3):
            if job.attempts == 2:
                break
            del job

    asyncio.run(asyncio.wait_for(main(), PATIENCE))


def assert_hidden(jobs, held):
    # Three times the visibility.
    assert not jobs.consume("g").claim(wait=3)
    assert jobs.group("g").ack(held) == []


def test_jobs_that_outlive_their_loops_stay_hidden(jobs, consumer):
    jobs.publish_batch(["1"] * 6)
    batch = list(islice(consumer, 2))
    loop = iter(consumer)
    first = next(loop)
    second = next(loop)
    single = next(iter(consumer))

    earlier = None
    for job in consumer:
        if earlier:
            break
        earlier = job
        job = None
    assert_hidden(jobs, [*batch, first, second, single, earlier, job])


@pytest.mark.parametrize("hand_over", [lambda job: job, copy.copy], ids=["itself", "copy"])
def test_the_job_of_another_thread_stays_hidden_while_the_loop_waits(jobs, consumer, background, hand_over):
    def handle(job):
        time.sleep(3)
        with consumer:
            job.ack()

    with pytest.warns(RuntimeWarning, match="stays hidden"):
        for job in consumer:
            assert job.attempts == 1
            handled = background(handle, hand_over(job))
    handled.result(PATIENCE)


def test_a_job_that_only_a_closure_has_stays_hidden(consumer, background):
    def handle():
        time.sleep(3)
        with consumer:
            job.ack()

    with pytest.warns(RuntimeWarning, match="stays hidden"):
        for job in consumer:
            assert job.attempts == 1
            handled = background(handle)
    handled.result(PATIENCE)


@pytest.mark.parametrize("error", [None, OSError, KeyboardInterrupt])
def test_jobs_in_use_stay_hidden_after_their_consumer_closes(jobs, faulty, error):
    jobs.publish("2")
    with suppress(OSError, KeyboardInterrupt), faulty.topic("jobs").consume("g", visibility=1) as consumer:
        held = [consumer.next(), *consumer.claim()]
        if error:
            raise error
    assert_hidden(jobs, [job.id for job in held])


def test_the_last_job_of_a_loop_stays_hidden_after_a_clean_close_until_it_is_freed(jobs):
    with jobs.consume("g", visibility=1) as consumer:
        held = next(iter(consumer))
    assert not jobs.consume("g").claim(wait=3)

    del held
    assert next_attempt(jobs) == 2


def test_a_failure_gives_up_the_job_of_the_last_read(jobs):
    with suppress(OSError), jobs.consume("g", visibility=1) as consumer:
        _failed = consumer.next()
        raise OSError
    assert next_attempt(jobs) == 2


def test_a_failure_spares_the_job_of_another_reader(jobs, background):
    with suppress(OSError), jobs.consume("g", visibility=1) as consumer:
        held = background(consumer.next).result(PATIENCE)
        raise OSError
    assert_hidden(jobs, [held])


@pytest.mark.parametrize("error", [None, OSError, KeyboardInterrupt])
def test_a_job_can_be_finished_within_its_visibility_after_the_close(jobs, error):
    with suppress(OSError, KeyboardInterrupt), jobs.consume("g", visibility=600) as consumer:
        held = consumer.next()
        if error:
            raise error
    assert not jobs.consume("g").claim(wait=0.2)
    held.ack()


def test_a_job_that_is_freed_after_a_stop_goes_back_untried(jobs):
    with suppress(KeyboardInterrupt), jobs.consume("g", visibility=600) as consumer:
        held = consumer.claim()
        raise KeyboardInterrupt
    held.clear()
    assert next_attempt(jobs) == 1


@pytest.mark.parametrize(("error", "attempt"), [(KeyboardInterrupt, 1), (OSError, 2)])
def test_no_variable_hides_the_job_that_an_exception_has_ended(jobs, error, attempt):
    def handle(_job):
        raise error

    with pytest.raises(error) as _traceback, jobs.consume("g", visibility=1) as consumer:
        for job in consumer:
            handle(job)
    assert next_attempt(jobs) == attempt


def test_a_caught_crash_costs_the_jobs_in_hand_an_attempt(jobs, kv_memory):
    with kv_memory.client() as kv, suppress(OSError), kv.topic("jobs").consume("g", visibility=600) as consumer:
        _held = consumer.claim()
        raise OSError
    kv_memory.advance(601)
    assert next_attempt(jobs) == 2


@pytest.mark.parametrize("owns_client", [False, True])
def test_a_crash_behind_a_generator_costs_an_attempt(jobs, kv_memory, owns_client):
    def read(kv):
        with kv if owns_client else nullcontext(), kv.topic("jobs").consume("g", visibility=600) as consumer:
            yield from consumer

    with suppress(OSError), kv_memory.client() as kv:
        for _job in read(kv):
            raise OSError
    kv_memory.advance(601)
    assert next_attempt(jobs) == 2


def test_a_crash_behind_an_async_generator_costs_an_attempt(jobs, kv_memory):
    async def read():
        async with kv_memory.aio_client() as kv, await kv.topic("jobs").consume("g", visibility=600) as consumer:
            async for job in consumer:
                yield job

    async def main():
        async for _job in read():
            raise OSError

    with suppress(OSError):
        asyncio.run(main())
    kv_memory.advance(601)
    assert next_attempt(jobs) == 2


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
