"""Increments with bounds, alone and in transactions."""

import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest

from kv_client import Conflict, Invalid, OutOfBounds, Transaction


@pytest.fixture(params=["alone", "prepared", "function"])
def increment(request, kv):
    """Sends one increment in each of the three possible ways."""
    return {
        "alone": kv.increment,
        "prepared": lambda *arguments, **bounds: kv.transact(Transaction().increment(*arguments, **bounds)),
        "function": lambda *arguments, **bounds: kv.transaction(lambda txn: txn.increment(*arguments, **bounds)),
    }[request.param]


@pytest.mark.parametrize(("by", "bounds"), [(-2, {"at_least": -2}), (2, {"at_most": 2})])
def test_a_counter_reaches_its_bound_and_stays_there(kv, name, increment, by, bounds):
    increment(name, by, **bounds)
    before = kv.get(name)
    assert before.number() == by

    with pytest.raises(OutOfBounds) as caught:
        increment(name, by // 2, **bounds)
    assert (caught.value.key, caught.value.counter) == (name.encode(), by)
    assert kv.get(name) == before


def test_a_violated_bound_creates_no_key(kv, name, increment):
    with pytest.raises(OutOfBounds) as caught:
        increment(name, -1, at_least=0)
    assert caught.value.counter == 0
    assert kv.get(name) is None


def test_only_the_bound_in_the_direction_of_the_change_applies(kv, name, increment):
    kv.put(name, "10")
    increment(name, -1, at_least=0, at_most=5)
    increment(name, 2, at_least=20, at_most=30)
    assert kv.get(name).number() == 11

    for bounds in ({"at_least": 12}, {"at_most": 10}):
        with pytest.raises(OutOfBounds):
            increment(name, 0, **bounds)


def test_an_overflow_names_its_key(kv, name, increment):
    kv.put(name, str(2**63 - 1))
    with pytest.raises(Invalid) as caught:
        increment(name, 1)
    assert caught.value.key == name.encode()


def test_reversed_bounds_are_invalid(name, increment):
    with pytest.raises(Invalid, match="lower bound 2 is above the upper bound 1"):
        increment(name, 1, at_least=2, at_most=1)


def test_a_bounded_increment_returns_the_value_and_sets_a_ttl(kv, name):
    assert kv.increment(name, 3, at_most=3, ttl=600) == 3
    assert kv.ttl(name).ttl is not None


def test_a_ttl_applies_only_to_a_new_counter(kv, name, increment):
    increment(name, 1, ttl=600)
    increment(name, 1, at_most=2, ttl=6000)
    assert kv.get(name).number() == 2
    assert 0 < kv.ttl(name).ttl <= 600


def test_the_error_names_the_violated_counter_and_nothing_is_written(kv, name):
    # With this many keys, most of the counters are outside the primary shard.
    counters = [f"{name}/{number}" for number in range(8)]
    for empty in counters:
        kv.put_many({key: "0" if key == empty else "1" for key in counters})
        steps = Transaction().put(f"{name}/order", "")
        for key in counters:
            steps.increment(key, -1, at_least=0)

        with pytest.raises(OutOfBounds) as caught:
            kv.transact(steps)
        assert caught.value.key == empty.encode()
        totals = kv.count(name)
        assert (totals.keys, totals.sum) == (8, 7)


@pytest.mark.parametrize("has_put", [False, True])
def test_a_violated_bound_does_not_rerun_the_function(kv, name, has_put):
    runs = []

    def sell(txn):
        runs.append(txn.get(f"{name}/order"))
        if has_put:
            txn.put(name, "0")
        txn.put(f"{name}/order", "").increment(name, -1, at_least=0)

    with pytest.raises(OutOfBounds) as caught:
        kv.transaction(sell)
    assert (caught.value.key, caught.value.counter) == (name.encode(), 0)
    assert runs == [None]
    assert kv.count(name).keys == 0


def test_a_function_with_a_stale_read_reruns_instead_of_reporting_the_bound(kv, name):
    order = f"{name}/order"

    def sell(txn):
        if txn.get(order):
            return "exists"
        kv.put(order, "from another caller")
        txn.put(order, "").increment(name, -1, at_least=0)
        return "sold"

    assert kv.transaction(sell) == "exists"


def test_a_function_adds_up_increments_with_equal_bounds(kv, name):
    kv.transaction(lambda txn: txn.increment(name, -1, at_least=0).increment(name, 3, at_least=0))
    with pytest.raises(Invalid, match="bounds"):
        kv.transaction(lambda txn: txn.increment(name, -1, at_least=0).increment(name, -1))
    assert kv.get(name).number() == 2


def test_concurrent_buyers_never_oversell(kv, name):
    def buy(_):
        try:
            return kv.increment(name, -1, at_least=0)
        except OutOfBounds:
            return None

    kv.put(name, "10")
    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(buy, range(30)))
    assert sorted(left for left in results if left is not None) == list(range(10))


def test_the_error_is_a_conflict_and_survives_pickling(kv_memory):
    with pytest.raises(Conflict) as caught:
        kv_memory.client().increment("stock", -1, at_least=0)

    copy = pickle.loads(pickle.dumps(caught.value))
    assert (type(copy), copy.key, copy.counter, str(copy)) == (OutOfBounds, b"stock", 0, str(caught.value))
    assert (copy.kind, copy.outcome, copy.retryable) == ("Conflict", "not_applied", False)


def test_the_error_cannot_be_injected_without_a_counter(kv_memory):
    with pytest.raises(Invalid, match="into the counter"):
        kv_memory.fail(OutOfBounds)
