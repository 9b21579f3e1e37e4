import array
import pickle
from contextlib import suppress
from datetime import timedelta

import pytest
from support import until

import kv_client
from kv_client import Conflict, Entry, Invalid, KvError, OutcomeUnknown, Overloaded, Unavailable


def test_a_key_is_written_read_and_deleted(kv, name):
    assert kv.connect().get(name) is None
    revision = kv.put(name, '{"año": 1}').revision

    entry = kv.get(name.encode())
    assert entry == Entry('{"año": 1}'.encode(), revision)
    assert entry.text() == '{"año": 1}'
    assert entry.json() == {"año": 1}

    assert kv.delete(name).revision > revision
    assert kv.delete(name).revision == 0


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (b"", b""),
        (bytearray(b"\0\xff"), b"\0\xff"),
        (memoryview(b"abcdef")[::2], b"ace"),
        (memoryview(array.array("H", [0x6161])), b"aa"),
        (b"x" * 2**20, b"x" * 2**20),
    ],
    ids=["empty", "bytearray", "strided", "items", "longest"],
)
def test_values_come_back_as_bytes(kv, name, value, stored):
    kv.put(name, value)
    assert kv.get(name).value == stored


def test_conditions_say_what_is_there(kv, name):
    revision = kv.put(name, "one", if_absent=True).revision

    with pytest.raises(Conflict) as caught:
        kv.put(name, "two", if_absent=True, return_previous=True)
    assert caught.value.current == revision
    assert caught.value.current_entry == Entry(b"one", revision)
    with pytest.raises(Conflict):
        kv.delete(name, if_revision=revision + 1)

    assert kv.put(name, "two", if_revision=revision, return_previous=True).previous.value == b"one"
    assert kv.put(f"{name}/new", "", return_previous=True).previous is None
    with pytest.raises(Invalid, match="return_previous"):
        _ = kv.put(name, "three").previous


@pytest.mark.parametrize("durability", ["sync", "async"])
def test_keep_ttl_does_not_create_a_key(kv, name, durability):
    with pytest.raises(Conflict) as caught:
        kv.put(name, "a", keep_ttl=True, durability=durability)
    assert type(caught.value) is Conflict
    assert caught.value.current is None
    assert kv.get(name) is None


def test_times_to_live(kv, name):
    kv.put(name, "a", ttl=timedelta(hours=1))
    kv.put(name, "b", keep_ttl=True)
    assert 3_000 < kv.ttl(name).ttl <= 3_600

    kv.renew(name, 600)
    assert 0 < kv.ttl(name).ttl <= 600
    kv.remove_ttl(name)
    assert kv.ttl(name).ttl is None

    assert kv.ttl(f"{name}/absent") is None
    with pytest.raises(Conflict):
        kv.renew(f"{name}/absent", 1)


def test_counters(kv, name):
    assert kv.increment(name, ttl=600) == 1
    assert kv.increment(name, -5) == -4
    assert kv.ttl(name).number() == -4
    assert kv.ttl(name).ttl is not None

    kv.put(name, str(2**63 - 1))
    with pytest.raises(Invalid):
        kv.increment(name)


def test_many_keys(kv, name):
    keys = [f"{name}/{number:04}" for number in range(1_100)]
    kv.put_many([(keys[0], "first"), *((key, key) for key in keys)], ttl=600)

    assert [entry.text() for entry in kv.get_many(keys)] == keys
    assert kv.delete_many([*keys[1:], f"{name}/absent"]) == 1_099
    assert [entry and entry.text() for entry in kv.get_many(keys[:2])] == [keys[0], None]


def test_an_async_write_becomes_durable(kv, name):
    assert kv.wait_durable(kv.put(name, "a", durability="async")) == "durable"
    assert kv.wait_durable(kv.put(name, "b")) == "durable"


def test_the_near_cache_answers_without_a_round_trip(in_way, shared_cluster, name):
    kv = in_way(shared_cluster.url, near_cache={f"{name}/": 1 << 20})
    kv.put(f"{name}/dark", "on")

    def read_at_once(key):
        kv.get(key, consistency=600)
        with suppress(KvError):
            return kv.get(key, consistency=600, timeout=0)

    until(lambda: read_at_once(f"{name}/dark"))


def test_a_write_that_may_have_happened_is_never_unavailable(faulty, kv_memory):
    kv_memory.fail(Unavailable, after_the_fact=True)
    with pytest.raises(OutcomeUnknown) as caught:
        faulty.put("a", "b")

    assert not isinstance(caught.value, Unavailable)
    assert (caught.value.kind, caught.value.outcome, caught.value.retryable) == ("Unavailable", "unknown", False)
    assert faulty.get("a").value == b"b"


def test_a_part_of_many_writes_has_an_unknown_outcome(faulty, kv_memory):
    kv_memory.fail(Overloaded, key="b")
    with pytest.raises(OutcomeUnknown, match="other keys"):
        faulty.put_many({"a": "1", "b": "2"})

    kv_memory.fail(Overloaded, times=None)
    with pytest.raises(Overloaded):
        faulty.delete_many(["a", "b"])


@pytest.mark.parametrize("kind", [kind for kind in KvError.__subclasses__() if kind is not OutcomeUnknown])
def test_each_kind_has_its_class_and_survives_pickling(kv_memory, kind):
    kv_memory.fail(kind)
    with pytest.raises(kind) as caught:
        kv_memory.client().put("a", "b")

    copy = pickle.loads(pickle.dumps(caught.value))
    assert (type(copy), copy.kind, copy.outcome, str(copy)) == (kind, kind.__name__, "not_applied", "a planned failure")
    assert not isinstance(copy, OSError)


def test_a_closed_client_refuses_calls(kv, name):
    topic = kv.topic(name)
    kv.close()
    for call in (lambda: kv.get(name), topic.describe):
        with pytest.raises(Invalid, match="closed"):
            call()


def test_a_client_is_not_pickled(kv_memory):
    with pytest.raises(TypeError, match="pickled"):
        pickle.dumps(kv_memory.client())


def test_a_wrong_address_shows_at_connect(kv_cluster):
    url = kv_cluster.url
    kv_cluster.close()
    with pytest.raises(Unavailable):
        kv_client.Client(url).connect(timeout=0.2)
