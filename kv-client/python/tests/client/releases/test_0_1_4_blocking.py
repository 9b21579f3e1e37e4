"""A program that uses all that the blocking client gained in release 0.1.4, with each name of an argument.

It must run, and pass the check of types. It is never changed. What a later release adds belongs into a file of its own.
"""

from collections.abc import Callable
from datetime import timedelta
from typing import Literal, assert_type

import pytest

from kv_client import (
    ANY_REVISION,
    Client,
    DelayedMessage,
    Delivery,
    Entry,
    Guard,
    Job,
    KeyEntry,
    Message,
    Receipt,
    Snapshot,
    Stream,
    Totals,
    Worked,
    Worker,
)
from kv_client.testing import MemoryKv

# Only a test that fails waits so long.
WAIT = 90
HOUR = timedelta(hours=1)


def conditions(kv: Client) -> None:
    first = assert_type(kv.put(key="a", value="1", if_absent=True), Receipt[int])
    assert_type(kv.put(key="a", value="2", if_revision=first.revision), Receipt[int])
    assert_type(kv.put(key="a", value="3", durability="sync"), Receipt[int])

    kv.put(key="a", value="4", if_revision=ANY_REVISION)
    kv.renew(key="a", ttl=HOUR, if_revision=ANY_REVISION)
    kv.remove_ttl(key="a", if_revision=ANY_REVISION)
    assert kv.delete(key="a", if_revision=ANY_REVISION).revision

    films = kv.blobs("films")
    films.put(name="one", source=b"draft", if_revision=ANY_REVISION)
    with films.upload(name="one", if_revision=ANY_REVISION) as upload:
        upload.write(b"final")
        upload.commit()
    assert films.delete(name="one", if_revision=ANY_REVISION)


def snapshots(kv: Client) -> None:
    kv.put_many(items={"n/a": "1", "n/b": "2", "n/c": "3"})
    with kv.snapshot(prefix="n/", timeout=WAIT) as snapshot:
        kv.delete(key="n/a")
        entry: Entry | None = snapshot.get(key="n/a", timeout=WAIT)
        assert entry is not None
        assert entry.value == b"1"

        entries: Stream[KeyEntry] = snapshot.scan(prefix="n/", after="n/a", limit=1, timeout=WAIT)
        assert [entry.key for entry in entries] == [b"n/b"]
        entries = snapshot.scan(start="n/a", end="n/c", reverse=True, keys_only=True)
        assert [entry.key for entry in entries] == [b"n/b", b"n/a"]

        totals: Totals = snapshot.count(prefix="n/", timeout=WAIT)
        assert totals.keys == 3
        assert snapshot.count(start="n/a", end="n/c").keys == 2

    opened: Snapshot = kv.snapshot(start="n/a", end="n/c").open()
    assert opened.count().keys == 1
    opened.close()


def locks(kv: Client) -> None:
    lock = kv.lock(name="lock", ttl=HOUR)
    assert_type(lock.acquire(), Guard)
    assert lock.owned()

    rival = kv.lock(name="lock", ttl=HOUR)
    assert rival.locked()
    assert not rival.owned()
    refused: Guard | Literal[False] = rival.acquire(blocking=False)
    assert refused is False

    lock.release()
    assert rival.acquire(blocking=True, timeout=WAIT)
    rival.release()
    assert lock.acquire(blocking_timeout=WAIT)
    lock.release()
    assert not lock.locked()


def watched_maps(kv: Client) -> None:
    kv.put(key="flags/a", value="1")
    with kv.watched_map(prefix="flags/") as flags:
        assert assert_type(flags.get(key="absent", default=7), Entry | int) == 7
        assert [entry.value for entry in dict(flags).values()] == [b"1"]


def backlogs(kv: Client) -> None:
    news = kv.topic(name="news")
    news.create(groups=["readers"])
    for letter in "abcd":
        news.publish(value=letter)

    page: list[Message] = news.history(partition=0, before=3, limit=2)
    assert [message.value for message in page] == [b"b", b"c"]
    assert len(news.history()) == 4
    assert assert_type(news.group(name="readers").skip(to="last:1"), int) == 3

    news.publish(value="7", key="ada", delay=HOUR)
    delayed: Stream[DelayedMessage] = news.delayed()
    [later] = [message for message in delayed]
    assert (later.partition, later.key, later.value) == (0, b"ada", b"7")
    assert (later.text(), later.json()) == ("7", 7)
    assert assert_type(later.due_in, float) > WAIT


def workers(kv: Client) -> None:
    numbers = kv.topic(name="numbers")
    numbers.create(queue=True, max_attempts=1)
    numbers.publish(value="17")
    numbers.publish(value="seventeen")

    def handle(job: Job) -> int:
        assert not assert_type(job.is_cancelled, bool)
        delivery: Delivery = job
        return int(delivery.value)

    worker: Worker = numbers.worker(
        group="workers",
        handler=handle,
        concurrency=2,
        visibility=WAIT,
        hold=HOUR,
        drain=WAIT,
        grace=WAIT,
        limit=2,
        until_idle=WAIT,
    )
    worked: Worked = worker.run()
    assert (worked.done, worked.failed, worked.released, worked.lost) == (1, 1, 0, 0)

    stopped = numbers.worker(group="workers", handler=handle)
    stopped.stop()
    assert stopped.run().done == 0


@pytest.mark.parametrize("part", [conditions, snapshots, locks, watched_maps, backlogs, workers])
def test_a_program_of_0_1_4_runs(part: Callable[[Client], None], kv_memory: MemoryKv) -> None:
    with kv_memory.client() as kv:
        part(kv)
