"""A program that uses the errors, events, types and `kv_client.testing` of release 0.1.3.

It must run, and pass the check of types. It is never changed. What a later release adds belongs into a file of its own.
"""

from datetime import UTC, datetime, timedelta

import pytest

import kv_client
from kv_client import Client, KvError, Watch, errors, events
from kv_client.arguments import Consistency, Data, Durability, Start, Time, TopicLimits
from kv_client.testing import Cluster, MemoryKv
from kv_client.testing.memory import Operations

# Only a test that fails waits so long.
WAIT = 90


@pytest.mark.parametrize(
    ("error", "is_retryable", "may_pass"),
    [
        (kv_client.Conflict, False, False),
        (kv_client.Corrupt, False, True),
        (kv_client.Denied, False, False),
        (kv_client.DiskFull, True, True),
        (kv_client.Full, False, False),
        (kv_client.HistoryLost, False, False),
        (kv_client.Internal, False, False),
        (kv_client.Invalid, False, False),
        (kv_client.NotFound, False, False),
        (kv_client.Overloaded, True, True),
        (kv_client.SessionExpired, False, True),
        (kv_client.Timeout, True, True),
        (kv_client.Unavailable, True, True),
        (kv_client.Unsupported, False, False),
        (kv_client.WrongCluster, False, False),
    ],
)
def test_each_error_of_0_1_3_is_raised(error: type[KvError], is_retryable: bool, may_pass: bool) -> None:
    store = MemoryKv()
    store.fail(error)
    with pytest.raises(error) as raised:
        store.client().put("a", "1")

    assert getattr(errors, raised.value.kind) is error
    assert raised.value.outcome == "not_applied"
    assert raised.value.retryable == is_retryable
    assert raised.value.may_pass == may_pass
    assert raised.value.retry_after is None


def test_an_invalid_call_of_0_1_3_is_a_value_error(kv_memory: MemoryKv) -> None:
    with pytest.raises(ValueError, match="key"):
        kv_memory.client().get("")


def test_a_store_of_0_1_3_loses_an_answer(kv_memory: MemoryKv) -> None:
    kv = kv_memory.client()
    kv_memory.fail(error=kv_client.Timeout, only="puts", key="a", times=None, after_the_fact=True)
    with pytest.raises(kv_client.OutcomeUnknown) as raised:
        kv.put("a", "1")
    assert raised.value.outcome == "unknown"
    assert kv.get("a") is not None

    kv_memory.heal()
    assert kv.put("a", "2").revision


def test_a_store_of_0_1_3_fails_each_kind_of_operation(kv_memory: MemoryKv) -> None:
    others: list[Operations] = ["puts", "deletes", "renewals", "increments", "transactions", "scans", "watches"]
    for operations in others:
        kv_memory.fail(kv_client.Unavailable, only=operations)
    kv_memory.fail(kv_client.Unavailable, only="writes")
    kv_memory.fail(kv_client.Denied, only="gets")

    with pytest.raises(kv_client.Denied):
        kv_memory.client().get("a")


def describe_next(watch: Watch) -> str:
    match watch.next(WAIT):
        case events.Put(key=key, value=value, revision=int()):
            return f"put {key.decode()} {value.decode()}"
        case events.Exists(key=key, value=value, revision=int()):
            return f"exists {key.decode()} {value.decode()}"
        case events.Delete(key=key, revision=int()):
            return f"delete {key.decode()}"
        case events.Expired(key=key, revision=int()):
            return f"expired {key.decode()}"
        case events.HistoryLost():
            return "history lost"
        case events.Synced():
            return "synced"
        case events.Progress():
            return describe_next(watch)
        case other:
            raise AssertionError(other)


def test_each_event_of_0_1_3_comes(kv_memory: MemoryKv) -> None:
    kv = kv_memory.client()
    watch = kv.watch_prefix("")
    token = watch.token
    kv.put("a", "1", ttl=3_600)
    kv_memory.advance(time=timedelta(hours=2))
    assert [describe_next(watch) for _ in range(2)] == ["put a 1", "expired a"]
    kv.put("b", "2")
    kv.delete("b")
    assert [describe_next(watch) for _ in range(2)] == ["put b 2", "delete b"]

    kv.put("c", "3")
    kv_memory.forget_history()
    late = kv.watch_prefix("", after=token)
    assert [describe_next(late) for _ in range(3)] == ["history lost", "exists c 3", "synced"]


def test_the_types_of_0_1_3_describe_arguments(kv_memory: MemoryKv) -> None:
    key: Data = "a"
    ttl: Time = 3_600
    durability: Durability = "sync"
    consistency: Consistency = "stale"
    kv = kv_memory.client()
    kv.put(key, "1", ttl=ttl, durability=durability)
    assert kv.get(key, consistency=consistency) is not None

    limits: TopicLimits = {"max_messages": 1}
    start: Start = datetime(2000, 1, 1, tzinfo=UTC)
    topic = kv.topic("news")
    topic.create(**limits)
    topic.publish("first")
    assert isinstance(topic.subscribe(start).next(WAIT), kv_client.Message)


def test_the_package_of_0_1_3_names_its_modules_and_its_version() -> None:
    assert kv_client.testing.MemoryKv is MemoryKv
    assert isinstance(MemoryKv().aio_client(), kv_client.aio.Client)
    assert kv_client.__version__.count(".") == 2


def test_a_cluster_of_0_1_3_outlasts_its_faults(kv_cluster: Cluster) -> None:
    kv = Client(kv_cluster.url, timeout=WAIT)
    # A new cluster needs all its nodes to reach the level of counters.
    assert kv.increment("a") == 1

    kv_cluster.partition([1], [2, 3])
    kv_cluster.partition(one=[1], other=[2])
    kv_cluster.heal()
    kv_cluster.kill(node=1)
    assert kv.increment("a") == 2

    kv_cluster.restart(node=1)
    assert kv.increment("a") == 3


def test_a_cluster_of_0_1_3_takes_its_options() -> None:
    with Cluster(nodes=1, secure=True, shards=1) as cluster:
        assert "tls=" in cluster.url
        cluster.close()
