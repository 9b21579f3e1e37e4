"""Each argument of each call gets values that it can't take. None may crash, panic, or pass."""

import math
from datetime import datetime, timedelta

import pytest

import kv_client
from kv_client import Invalid, KvError, Tls, Transaction

SURROGATE = "\ud800"

# For each kind of argument: the values that raise `TypeError`, and those that raise `Invalid`.
KEY = ([7, None, 1.5, ["a"], object()], [b"", "k" * 4_097, bytearray(4_097), memoryview(bytes(4_097)), SURROGATE])
BOUND = ([7, 1.5], ["k" * 4_097, SURROGATE])
VALUE = ([7, 1.5, {"a": 1}], [bytes(2**20 + 1), "é" * (2**19 + 1), SURROGATE])
TIME = ([True, "1", b"1", [1]], [-1, math.nan, math.inf, 1e18, 10**400, timedelta(seconds=-1), timedelta.max])
COUNT = ([True, 1.0, "1"], [-1, 2**64])
STEP = ([True, 1.0, "1", None], [2**63, -(2**63) - 1])
COUNTER_BOUND = ([True, 1.0, "1"], STEP[1])
FLAG = ([1, "yes", None], [])
NAME = ([7, b"a", None], ["", "a/b", "n" * 129, SURROGATE])
BLOB_NAME = ([7, b"a", None], ["", "n" * 1_025, SURROGATE])
TEXT = ([7, b"a"], ["nonsense", SURROGATE])
CONSISTENCY = ([True, b"stale"], ["strong", -1, math.nan])
SEVERAL = (["abc", b"abc", 7, None, [7], [None]], [[SURROGATE], ["k" * (2**20 + 1)]])
START = ([1.5, None, True, b"now"], ["nonsense", -1, 2**64, datetime(2027, 1, 1)])

CASES = {
    "get(x)": KEY,
    "get('k', consistency=x)": CONSISTENCY,
    "get('k', timeout=x)": TIME,
    "get_many(x)": SEVERAL,
    "ttl(x)": KEY,
    "put(x, 'v')": KEY,
    "put('k', x)": VALUE,
    "put('k', 'v', ttl=x)": TIME,
    "put('k', 'v', ttl=1, keep_ttl=x)": ([1], [True]),
    "put('k', 'v', if_absent=x)": FLAG,
    "put('k', 'v', if_absent=True, if_revision=x)": ([], [3]),
    "put('k', 'v', if_revision=x)": COUNT,
    "put('k', 'v', return_previous=x)": FLAG,
    "put('k', 'v', durability=x)": TEXT,
    "put('k', 'v', timeout=x)": TIME,
    "delete(x)": KEY,
    "delete('k', if_revision=x)": COUNT,
    "put_many([('k', 'v'), (x, 'v')])": KEY,
    "put_many({'k': x})": VALUE,
    "put_many(x)": (["ab", 7, ("k1", "v1"), [{"key": "k", "value": "v"}], [{"k", "v"}]], [[("k", bytes(2**20))] * 257]),
    "delete_many(x)": SEVERAL,
    "wait_durable(x)": ([7, None], []),
    "renew('k', x)": ([None, *TIME[0]], [0, *TIME[1]]),
    "remove_ttl(x)": KEY,
    "increment('k', x)": STEP,
    "increment('k', at_least=x)": COUNTER_BOUND,
    "increment('k', at_most=x)": COUNTER_BOUND,
    "increment('k', at_least=x, at_most=5)": ([], [6]),
    "increment('k', ttl=x)": TIME,
    "scan(x)": BOUND,
    "scan(start=x)": BOUND,
    "scan(end=x)": BOUND,
    "scan(after=x)": BOUND,
    "scan(limit=x)": COUNT,
    "scan(reverse=x)": FLAG,
    "count(x)": BOUND,
    "delete_prefix(x)": KEY,
    "watch(x)": KEY,
    "watch('k', after=x)": TEXT,
    "watch('k').next(x)": TIME,
    "watch_prefix(x)": BOUND,
    "watched_map('k', max_bytes=x)": COUNT,
    "watched_map('k').changed(x)": TIME,
    "transact(x)": ([None, [], "k"], [Transaction().put("k", "1").put("k", "2")]),
    "transact(Transaction().put(x, 'v'))": KEY,
    "transact(Transaction().require('k', x))": COUNT,
    "transact(Transaction().increment('k', x))": STEP,
    "transact(Transaction().increment('k', at_least=x))": COUNTER_BOUND,
    "transact(Transaction().increment('k', at_most=x))": COUNTER_BOUND,
    "transact(Transaction().increment('k', at_least=x, at_most=5))": ([], [6]),
    "transact(Transaction().fence(x))": ([None, "k"], []),
    "transact(Transaction().ack(x))": ([None, "k"], []),
    "transact(Transaction().publish(x, 'v'))": NAME,
    "transaction(lambda txn: txn.put(x, 'v'))": KEY,
    "transaction(lambda txn: txn.get(x))": KEY,
    "transaction(lambda txn: txn.increment('k', at_least=x, at_most=5))": (COUNTER_BOUND[0], [6, *COUNTER_BOUND[1]]),
    "transaction(print, timeout=x)": TIME,
    "lock(x).acquire()": KEY,
    "lock('k', ttl=x).acquire()": TIME,
    "lock('k', wait=x).acquire()": TIME,
    "lock('k', value=x).acquire()": VALUE,
    "lock('k').acquire(x)": FLAG,
    "lock('k').acquire(False, x)": ([], [1]),
    "election(x).observe()": KEY,
    "topic(x).create()": NAME,
    "topic('new').create(partitions=x)": (COUNT[0], [0, 65, 2**32, *COUNT[1]]),
    "topic('new').create(groups=x)": (["workers", [7]], [["a/b"]]),
    "topic('new').create(max_age=x)": TIME,
    "topic('new').create(when_full=x)": TEXT,
    "topic('new').create(colour=x)": (["red"], []),
    "topic('jobs').configure(max_attempts=x)": (COUNT[0], [0, 2**32]),
    "topic('jobs').publish(x)": VALUE,
    "topic('jobs').publish('v', delay=x)": TIME,
    "topic('jobs').publish('v', id=x)": ([7], ["i" * 129]),
    "topic('jobs').publish_batch(x)": ([*SEVERAL[0], {"to": "ada"}], [[], ["v"] * 129]),
    "topic('jobs').subscribe(x)": START,
    "topic('jobs').consume(x)": NAME,
    "topic('jobs').consume('g', visibility=x)": TIME,
    "topic('jobs').consume('g', hold=x)": TIME,
    "topic('jobs').consume('g', batch=x)": (COUNT[0], [0, 129]),
    "topic('jobs').consume('g').claim(x)": (COUNT[0], [0, 129, *COUNT[1]]),
    "topic('jobs').consume('g').claim(1, x)": TIME,
    "topic('jobs').group('g').ack(x)": (SEVERAL[0], [["nonsense"]]),
    "topic('jobs').group('g').rewind(x)": START,
    "topic('jobs').group('g').retry_message(x, 0)": (COUNT[0], [1, 2**32]),
    "topic('jobs').group('g').skip(x)": START,
    "topic('jobs').worker(x, print).run()": NAME,
    "topic('jobs').worker('g', x)": ([None, lambda job: (yield)], []),
    "topic('jobs').worker('g', print, concurrency=x).run()": (COUNT[0], [0, 1_025, *COUNT[1]]),
    "topic('jobs').worker('g', print, drain=x).run()": TIME,
    "blobs(x).head('a')": NAME,
    "blobs('b', grace=x).head('a')": TIME,
    "blobs('b').put(x, 'v')": BLOB_NAME,
    "blobs('b').put('a', x)": ([7, None, [7], {"a": "b"}, {b"a", b"b"}], [SURROGATE]),
    "blobs('b').get('a', start=x)": COUNT,
    "blobs('b').delete(x)": BLOB_NAME,
}


@pytest.mark.parametrize("call", CASES)
def test_a_bad_argument_is_refused(faulty, call):
    faulty.topic("jobs").create(groups=["g"])
    for error, values in zip((TypeError, Invalid), CASES[call], strict=True):
        for value in values:
            with pytest.raises(error):
                eval(f"kv.{call}", {"kv": faulty, "x": value, "Transaction": Transaction})
                pytest.fail(f"it has taken {value!r:.80}")
    assert faulty.get("k") is None


@pytest.mark.parametrize(
    "options",
    [
        {"url": ""},
        {"url": "redis://localhost:1"},
        {"url": "kv://localhost"},
        {"url": "kv://localhost:1?colour=red"},
        {"url": SURROGATE},
        {"timeout": math.nan},
        {"token": "two words"},
        {"tls": Tls("/missing/ca.pem")},
        {"tls": Tls("ca.pem", key="app.key")},
        {"near_cache": {"a": 0}},
        {"durability": "eventual"},
    ],
    ids=ascii,
)
def test_bad_settings_show_at_once(options):
    with pytest.raises(Invalid):
        kv_client.Client(**{"url": "kv://localhost:1", **options})


def test_a_list_of_addresses_is_refused_with_an_example():
    with pytest.raises(TypeError, match="kv://host1:7101,host2:7101, not list"):
        kv_client.Client(["localhost:1", "localhost:2"])


def test_a_missing_address_names_the_variable(monkeypatch):
    monkeypatch.delenv("KV_ENDPOINTS", raising=False)
    with pytest.raises(ValueError, match="KV_ENDPOINTS"):
        kv_client.Client()


@pytest.mark.parametrize(
    ("method", "values"),
    [
        ("text", [b"\xff"]),
        ("json", [b"", b"\xff", b"[" * 100_000]),
        ("number", [b"", b"007", b"-0", b" 1", b"1\n", b"9223372036854775808"]),
    ],
)
def test_a_value_of_another_form_is_invalid(method, values):
    for value in values:
        with pytest.raises(Invalid):
            getattr(kv_client.Entry(value, 1), method)()


@pytest.mark.parametrize("time", [0, 1e-9, timedelta(days=365 * 150)])
def test_the_extremes_of_a_time_never_panic(kv, name, time):
    kv.topic(name).create()
    kv.topic(name).publish_batch(["a", "b"])
    calls = [
        lambda: kv.put(name, "1", timeout=time),
        lambda: kv.get(name, consistency=time),
        lambda: kv.scan(name, timeout=time).next(time),
        lambda: kv.transaction(lambda txn: txn.put(name, "1"), timeout=time),
        lambda: kv.lock(f"{name}/lock", wait=time).acquire().release(),
        lambda: kv.topic(name).consume("g", hold=time).claim(1, time),
    ]
    for call in calls:
        try:
            call()
        except KvError as error:
            assert error.kind != "Internal"
