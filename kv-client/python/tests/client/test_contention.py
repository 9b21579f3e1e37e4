"""Transactions of one client queue on a contended key.

A new transaction that has to wait in a queue runs its function twice, so these tests count runs instead of seconds.
"""

import asyncio
import contextlib
import threading
import time

import pytest
from support import PATIENCE


def run_slowly():
    """Puts the transaction into the queue of the slowest calls. Otherwise its queue would depend on the machine."""
    time.sleep(0.08)


def runs_to_add_one(kv, key):
    runs = []

    def add_one(txn):
        run_slowly()
        runs.append(txn.get(key).number())
        txn.put(key, str(runs[-1] + 1))

    kv.transaction(add_one)
    return len(runs)


@contextlib.contextmanager
def turn_held(kv, key):
    """Blocks a transaction on `key` in its second run, after a conflict has put it at the front of the key's queue."""
    has_turn, may_finish = threading.Event(), threading.Event()
    runs = []

    def add_one(txn):
        runs.append(txn.get(key).number())
        txn.put(key, str(runs[-1] + 1))
        if len(runs) == 1:
            run_slowly()
            kv.increment(key, 0)
        else:
            has_turn.set()
            may_finish.wait(PATIENCE)

    kv.put(key, "0")
    holder = threading.Thread(target=lambda: kv.transaction(add_one, timeout=PATIENCE))
    holder.start()
    try:
        assert has_turn.wait(PATIENCE)
        yield
    finally:
        may_finish.set()
        holder.join()


def test_a_slow_function_is_overtaken(kv, name):
    with turn_held(kv, name):
        assert runs_to_add_one(kv, name) == 2
        assert kv.get(name).number() == 1
    assert kv.get(name).number() == 2


def test_a_transaction_does_not_queue_on_a_key_that_it_only_reads(kv, name):
    runs = []

    def copy(txn):
        run_slowly()
        runs.append(txn.get(name))
        txn.put(f"{name}/copy", runs[-1].value)

    with turn_held(kv, name):
        kv.transaction(copy)
    assert len(runs) == 1


def test_counters_and_blind_writes_leave_the_queue_alone(kv, name):
    with turn_held(kv, name):
        kv.transaction(lambda txn: (run_slowly(), txn.increment(name)))
        kv.transaction(lambda txn: (run_slowly(), txn.put(name, "7")))
        # If either had waited, it would have evicted the holder, and the queue would be gone.
        assert runs_to_add_one(kv, name) == 2


def test_a_nested_transaction_bypasses_the_queue(kv, name):
    with turn_held(kv, name):
        assert kv.transaction(lambda _txn: runs_to_add_one(kv, name)) == 1
        assert runs_to_add_one(kv, name) == 2, "the marker is gone after the function"


def test_a_cancelled_transaction_leaves_the_queue(kv_memory):
    async def main():
        kv = kv_memory.aio_client()
        has_turn = asyncio.Event()
        runs = []

        async def add_one(txn):
            runs.append(await txn.get("a"))
            txn.put("a", "1")
            run_slowly()
            if len(runs) == 1:
                await kv.put("a", "0")
            elif len(runs) == 2:
                has_turn.set()
                await asyncio.Event().wait()

        holder = asyncio.create_task(kv.transaction(add_one))
        await has_turn.wait()
        holder.cancel()
        with pytest.raises(asyncio.CancelledError) as _keeps_the_traceback_alive:
            await holder

        await kv.transaction(add_one)
        assert len(runs) == 3

    asyncio.run(main())


async def flash_sale(kv, stock, buyers):
    """Lets all buyers read the stock before any commits. Returns the runs, and the peak of concurrent sold-out runs."""
    everyone_has_read = asyncio.Event()
    runs = sold_out = peak = 0

    async def buy(txn):
        nonlocal runs, sold_out, peak
        left = (await txn.get("stock")).number()
        runs += 1
        if runs == buyers:
            everyone_has_read.set()
        if runs <= buyers:
            await everyone_has_read.wait()
            await asyncio.sleep(0.08)  # As in `run_slowly`.

        if left > 0:
            txn.put("stock", str(left - 1))
        else:
            sold_out += 1
            peak = max(peak, sold_out)
            await asyncio.sleep(0.02)
            sold_out -= 1

    await kv.put("stock", str(stock))
    await asyncio.gather(*(kv.transaction(buy, timeout=PATIENCE) for _ in range(buyers)))
    return runs, peak


def test_buyers_take_turns_and_each_writes_its_own_revision(kv_memory):
    runs, _peak = asyncio.run(flash_sale(kv_memory.aio_client(), stock=300, buyers=300))
    assert runs < 4 * 300
    stock = kv_memory.client().get("stock")
    assert (stock.number(), stock.revision) == (0, 301)


def test_buyers_who_find_the_stock_empty_run_concurrently(kv_memory):
    _runs, peak = asyncio.run(flash_sale(kv_memory.aio_client(), stock=1, buyers=100))
    assert peak > 4
