"""Checks that less common options reach the store, and that results and errors have their documented fields."""

from datetime import datetime, timedelta

import pytest
from support import PATIENCE

import kv_client
from kv_client import ANY_REVISION, Conflict, Denied, Invalid, Transaction, events


def test_any_revision_makes_a_write_unconditional(kv, name):
    kv.put(name, "1")
    kv.put(name, "2", if_revision=ANY_REVISION)
    kv.renew(name, 600, if_revision=ANY_REVISION)
    kv.remove_ttl(name, if_revision=ANY_REVISION)
    assert kv.delete(name, if_revision=ANY_REVISION).revision

    bucket = kv.blobs(name)
    bucket.put("a", b"draft", if_revision=ANY_REVISION)
    with bucket.upload("a", if_revision=ANY_REVISION) as upload:
        upload.commit()
    assert bucket.delete("a", if_revision=ANY_REVISION)


@pytest.mark.parametrize("consistency", ["linearizable", "stale", timedelta(seconds=1)])
def test_each_read_accepts_a_consistency(faulty, consistency):
    faulty.put("a", "1")
    assert faulty.get("a", consistency=consistency).value == b"1"
    assert faulty.get_many(["a"], consistency=consistency)[0].value == b"1"
    assert faulty.ttl("a", consistency=consistency).value == b"1"
    assert faulty.scan(consistency=consistency).next().value == b"1"
    assert faulty.count(consistency=consistency).keys == 1


def test_a_count_has_sizes(faulty):
    faulty.put_many({"one": "1", "two": "text"})
    totals = faulty.count()
    assert (totals.key_bytes, totals.value_bytes, totals.counters) == (6, 5, 1)


def test_deleting_all_keys_must_be_allowed(faulty):
    faulty.put("a", "1")
    with pytest.raises(Invalid):
        faulty.delete_prefix("")
    assert faulty.delete_prefix("", allow_all_keys=True) == 1


def test_a_watch_can_omit_values(faulty):
    revision = faulty.put("a", "1").revision
    for watch in (faulty.watch, faulty.watch_prefix):
        assert watch("a", initial=True, keys_only=True).next(PATIENCE) == events.Exists(b"", revision, b"a")


def test_a_watched_map_is_a_mapping(kv_memory):
    kv = kv_memory.client()
    kv.put("m/1", "one")
    with kv.watched_map("m/") as flags:
        assert len(flags) == 1
        assert flags["m/1"].text() == "one"
        assert dict(flags) == flags.snapshot()


def test_a_topic_reports_its_options(kv, name):
    topic = kv.topic(name)
    options = {
        "groups": ["audit"],
        "queue": True,
        "max_bytes": 1 << 20,
        "max_attempts": 3,
        "when_full": "drop_oldest",
        "max_backoff": 60,
        "dedup_window": 600,
    }
    topic.create(**options)
    assert topic.describe().options.items() >= options.items()

    changes = {"max_bytes": None, "max_attempts": None, "when_full": "refuse", "dedup_window": 3_600}
    topic.configure(**changes)
    assert topic.describe().options.items() >= changes.items()


def test_a_partition_reports_its_messages_and_a_delayed_batch(kv, name):
    topic = kv.topic(name)
    topic.create(groups=["g"])
    topic.publish("now")
    assert topic.publish_batch(["a", "b"], delay=3_600, id="batch").is_delayed
    assert topic.publish_batch(["a", "b"], delay=3_600, id="batch").is_duplicate

    status = topic.describe()
    [partition] = status.partitions
    assert (partition.first, partition.next, partition.dropped) == (0, 1, 0)
    assert (partition.messages, partition.delayed) == (1, 2)
    assert partition.bytes > 0
    assert partition.delayed_bytes > 0
    assert isinstance(partition.oldest, datetime)
    assert partition.groups == status.groups


def test_a_group_postpones_deliveries(kv, name):
    topic = kv.topic(name)
    topic.create(queue=True)
    kv.transact(Transaction().publish(topic, "job", key="k"))
    consumer = topic.consume("g", max_bytes=1 << 20)
    delivery = consumer.next(PATIENCE)
    assert delivery.key == b"k"

    assert topic.group("g").retry_after([delivery], 3_600) == []
    assert consumer.claim() == []


def test_an_aborted_or_conflicting_upload_keeps_the_old_blob(kv, name):
    bucket = kv.blobs(name)
    blob = bucket.put("a", b"old")
    assert isinstance(blob.modified, datetime)

    upload = bucket.upload("a")
    upload.write(b"half")
    upload.abort()
    with pytest.raises(Conflict), bucket.upload("a", if_absent=True) as upload:
        upload.commit()

    download = bucket.get("a")
    assert download.blob == blob
    assert list(download) == [b"old"]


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
def test_an_error_says_whether_it_is_transient(kv_memory, error, is_retryable, may_pass):
    kv_memory.fail(error)
    with pytest.raises(error) as caught:
        kv_memory.client().put("a", "1")
    assert (caught.value.retryable, caught.value.may_pass) == (is_retryable, may_pass)


def test_an_invalid_call_is_a_value_error(faulty):
    with pytest.raises(ValueError, match="key"):
        faulty.get("")


def test_an_injected_failure_can_target_each_kind_of_operation(faulty, kv_memory):
    for kind in ["puts", "deletes", "renewals", "increments", "transactions", "scans", "watches", "writes"]:
        kv_memory.fail(Invalid, only=kind)
    kv_memory.fail(Denied, only="gets")

    with pytest.raises(Denied):
        faulty.get("a")
