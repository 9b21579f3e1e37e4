"""A program that uses the types, the logger and the behaviour of `kv_client.testing` that are new in release 0.1.4.

It must run, and pass the check of types. It is never changed. What a later release adds belongs into a file of its own.
"""

import pytest

from kv_client import (
    ANY_REVISION,
    Condition,
    Consistency,
    Data,
    Denied,
    Durability,
    Event,
    HistoryLost,
    Receipt,
    Start,
    Time,
    TopicLimits,
    events,
)
from kv_client.arguments import AnyRevision, PutOptions
from kv_client.testing import MemoryKv


def test_the_types_of_0_1_4_describe_calls_on_keys(kv_memory: MemoryKv) -> None:
    kv = kv_memory.client()
    key: Data = "a"
    hour: Time = 3_600
    durability: Durability = "async"
    condition: Condition = ANY_REVISION
    assert isinstance(condition, AnyRevision)

    with kv.watch(key) as watch:
        receipt: Receipt[int | None] = kv.put(key=key, value="1", durability=durability, if_revision=condition)
        assert receipt.revision is None
        event: Event = next(watch)
        assert isinstance(event, events.Put)

    options: PutOptions = {"ttl": hour, "keep_ttl": False, "return_previous": True, "timeout": 90}
    assert kv.put(key=key, value="2", **options).previous is not None
    consistency: Consistency = "linearizable"
    assert kv.get(key=key, consistency=consistency) is not None


def test_the_types_of_0_1_4_describe_calls_on_topics(kv_memory: MemoryKv) -> None:
    limits: TopicLimits = {"max_messages": 10}
    start: Start = "last:0"
    news = kv_memory.client().topic(name="news")
    news.create(groups=["readers"], **limits)
    news.publish(value="a")
    assert news.group(name="readers").skip(to=start) == 1


def test_a_store_of_0_1_4_ends_and_refuses_snapshots(kv_memory: MemoryKv) -> None:
    kv = kv_memory.client()
    with kv.snapshot() as snapshot:
        kv_memory.forget_history()
        with pytest.raises(HistoryLost):
            snapshot.get(key="a")

    kv_memory.fail(error=Denied, key="n/a")
    with pytest.raises(Denied):
        kv.snapshot(prefix="n/").open()


def test_a_failed_job_goes_to_the_logger_of_0_1_4(kv_memory: MemoryKv, caplog: pytest.LogCaptureFixture) -> None:
    numbers = kv_memory.client().topic(name="numbers")
    numbers.create(queue=True)
    numbers.publish(value="seventeen")
    numbers.worker(group="workers", handler=lambda job: int(job.value), limit=1).run()
    assert "kv_client" in [record.name for record in caplog.records]
