import threading
from datetime import UTC, datetime, timedelta

import pytest
from support import PATIENCE, until

from kv_client import Conflict, Dropped, Full, Invalid, NotFound, Timeout, Transaction


@pytest.fixture
def queue(kv, name):
    topic = kv.topic(name)
    topic.create(queue=True, groups=["g"])
    return topic


def progress(topic):
    group = topic.describe().groups["g"]
    return group.waiting, group.pending, group.dead


def test_a_new_maximum_age_needs_consent_while_messages_are_stored(queue):
    queue.publish("job")
    with pytest.raises(Invalid, match="only_new_messages=True"):
        queue.configure(max_age=3_600.1)

    queue.configure(max_age=3_600.1, only_new_messages=True)
    queue.configure(max_attempts=3)
    assert queue.describe().options["max_age"] == 3_600.1


def test_a_queue_accepts_only_declared_groups(queue):
    with pytest.raises(NotFound, match="has no group audit"):
        queue.consume("audit")

    assert not queue.create_if_absent(queue=True, groups=["audit"])
    assert queue.consume("audit").claim() == []


def test_a_topic_is_created_changed_and_deleted(kv, name):
    topic = kv.topic(name)
    topic.create(partitions=2, max_age=timedelta(hours=1), max_bytes=None, min_backoff=1, ordered=True)
    assert not topic.create_if_absent()
    with pytest.raises(Conflict):
        topic.create()
    assert kv.topics(name) == [name]

    topic.configure(max_messages=1)
    options = topic.describe().options
    wanted = {
        "partitions": 2,
        "max_age": 3_600,
        "max_bytes": None,
        "min_backoff": 1,
        "ordered": True,
        "max_messages": 1,
    }
    assert options.items() >= wanted.items()
    with pytest.raises(Invalid, match="partitions"):
        topic.configure(partitions=3)

    topic.publish("a", key="k")
    with pytest.raises(Full):
        topic.publish("b", key="k")
    assert topic.purge() == 1
    topic.delete()
    with pytest.raises(NotFound):
        topic.publish("c")


def test_a_subscriber_goes_on_from_its_position(kv, name):
    topic = kv.topic(name)
    topic.create(max_messages=3, when_full="drop_oldest")
    subscriber = topic.subscribe()
    assert topic.publish_batch(["a", "b", "c"], key="k").offset == 0

    first = subscriber.next(PATIENCE)
    assert (first.text(), first.key, first.offset) == ("a", b"k", 0)
    assert abs(first.time - datetime.now(UTC)) < timedelta(hours=1)
    assert topic.subscribe(subscriber.position).next(PATIENCE).value == b"b"
    assert topic.subscribe(2).next(PATIENCE).value == b"c"
    assert topic.subscribe(first.time - timedelta(seconds=1)).next(PATIENCE).value == b"a"

    topic.publish("d")
    assert topic.subscribe("start").next(PATIENCE) == Dropped(0, 1)


def test_the_last_messages_and_the_history_before_them(queue):
    queue.publish_batch(["a", "b", "c", "d"])
    last = queue.subscribe("last:1").next(PATIENCE)
    assert last.value == b"d"
    assert queue.history()[-1] == last
    assert [message.value for message in queue.history(before=last.offset, limit=2)] == [b"b", b"c"]


def test_delays_and_deduplication(queue):
    assert queue.publish("later", delay=3_600).is_delayed
    assert not queue.publish("once", id="7").is_duplicate
    assert queue.publish("once", id="7", delay=0).is_duplicate
    assert (queue.describe().messages, queue.describe().delayed) == (1, 1)


def test_each_end_of_a_delivery(queue):
    queue.publish("job")
    consumer = queue.consume("g")

    consumer.next(PATIENCE).release()
    delivery = next(consumer)
    assert delivery.attempts == 1
    delivery.retry_after(0)
    consumer.next(PATIENCE).fail("soon", retry_after=0)

    delivery = consumer.next(PATIENCE)
    assert delivery.attempts == 3
    delivery.fail(ValueError("hopeless \udc80"), dead=True)
    assert [dead.reason for dead in queue.group("g").dead()] == ["hopeless \\udc80"]

    assert queue.group("g").retry_dead() == 1
    delivery = consumer.next(PATIENCE)
    delivery.ack()
    with pytest.raises(Conflict):
        delivery.ack()
    with pytest.raises(Timeout):
        consumer.next(0.01)
    assert progress(queue) == (0, 0, 0)


def test_a_group_settles_many_and_tends_its_dead(queue):
    consumer = queue.consume("g")
    assert consumer.claim(10) == []
    queue.publish_batch(list("abcde"))
    deliveries = consumer.claim(10)
    assert len(deliveries) == 5

    group = queue.group("g")
    assert group.extend(deliveries, 60) == []
    assert group.ack(deliveries[:1]) == []
    assert group.release([one.id for one in deliveries[:2]]) == [deliveries[0].id]
    assert group.fail(deliveries[2:], "no", dead=True) == []

    assert group.retry_message(0, 2)
    assert group.discard_message(0, 3)
    assert not group.discard_message(0, 3)
    assert group.discard_dead() == 1


def test_a_group_is_added_rewound_and_removed(kv, name):
    topic = kv.topic(name)
    topic.create()
    topic.publish("a")
    group = topic.group("g")
    assert group.add()

    topic.consume("g").next(PATIENCE).ack()
    assert group.rewind("start") == 1
    assert group.remove()
    assert not group.remove()


def test_a_transaction_acknowledges_and_publishes(kv, queue, name):
    assert kv.transact(Transaction().publish(queue, "a")).published.offset == 0
    kv.transaction(lambda txn: txn.publish(name, "b"))
    one, other = queue.consume("g").claim(2)

    kv.transact(Transaction().ack(one).increment(name))
    kv.transaction(lambda txn: txn.ack(other).increment(name))
    with pytest.raises(Conflict):
        kv.transact(Transaction().ack(one).increment(name))
    assert kv.get(name).number() == 2


def test_closing_gives_messages_back_without_an_attempt(connect, queue, name):
    queue.publish_batch(["a", "b", "c"])
    with connect() as other:
        with other.topic(name).consume("g", batch=3, visibility=600) as consumer:
            kept = consumer.next(PATIENCE)
        assert consumer.next() is None
        unread = queue.consume("g").claim(3)
        assert [(one.value, one.attempts) for one in unread] == [(b"b", 1), (b"c", 1)]

    assert [(one.value, one.attempts) for one in queue.consume("g").claim(3)] == [(kept.value, 1)]


@pytest.mark.parametrize("end", ["dropped", "exception", "hold"])
def test_a_delivery_that_is_given_up_counts_as_an_attempt(in_way, kv_memory, end):
    topic = in_way(kv_memory).topic("jobs")
    topic.create(queue=True)
    topic.publish("poison")

    try:
        with in_way(kv_memory) as other:
            consumer = other.topic("jobs").consume("g", visibility=0.05, hold=0.2 if end == "hold" else 600)
            delivery = consumer.next(PATIENCE)
            if end == "exception":
                raise ZeroDivisionError
            if end == "dropped":
                del delivery
            assert topic.consume("g").next(PATIENCE).attempts == 2
    except ZeroDivisionError:
        assert topic.consume("g").next(PATIENCE).attempts == 2


def test_the_client_does_not_undo_an_extension(faulty):
    topic = faulty.topic("jobs")
    topic.create(queue=True)
    topic.publish("long")
    delivery = topic.consume("g", visibility=0.15, hold=0.3).next(PATIENCE)
    delivery.extend(600)
    assert topic.consume("g").claim(1, wait=1) == []


def test_a_call_that_never_starts_holds_up_no_close(kv_memory):
    with kv_memory.client() as kv:
        kv.topic("jobs").create()
        with kv.topic("jobs").consume("g") as consumer:
            interrupted = consumer._native.claim(1, None)
    del interrupted


def test_closing_ends_a_consumer_that_waits(queue):
    consumer = queue.consume("g")
    handled = []

    def work():
        for job in consumer:
            job.ack()
            handled.append(job.value)

    worker = threading.Thread(target=work)
    worker.start()
    queue.publish("a")
    until(lambda: handled)
    consumer.close()
    worker.join(PATIENCE)
    assert not worker.is_alive()


def test_a_backlog_is_skipped_and_delayed_messages_are_listed(queue):
    queue.publish_batch(["a", "b"])
    queue.publish("later", key="k", delay=3_600)
    assert queue.group("g").skip("now") == 2
    assert progress(queue) == (0, 0, 0)

    [delayed] = queue.delayed()
    assert (delayed.text(), delayed.key, delayed.partition) == ("later", b"k", 0)
    assert 3_000 < delayed.due_in <= 3_602
