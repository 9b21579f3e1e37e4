"""The transport at the level of kombu: its stored formats, its errors, and what its suite leaves out."""

import json
import os
from contextlib import closing

import kombu
import pytest
from celery.exceptions import TimeoutError as CeleryTimeoutError
from celery_app import make_app
from kombu.asynchronous import Hub
from kombu.exceptions import OperationalError
from support import PATIENCE, until

import kv_client
from kv_client import Denied, Full, OutcomeUnknown, Unavailable


@pytest.fixture
def kv(app_kv):
    return app_kv


@pytest.fixture
def connection(kv):
    with kombu.Connection("kv://memory:1") as connection:
        yield connection


def publish(connection, body, **options):
    policy = {"max_retries": 2, "interval_start": 0}
    connection.Producer().publish(body, **{"routing_key": "jobs", "retry": True, "retry_policy": policy, **options})


def depth(kv, topic="celery.jobs"):
    return kv.topic(topic).describe().messages


def test_stored_formats(kv, connection):
    exchange = kombu.Exchange("news/{é}", type="topic")
    kombu.Queue("ada@host", exchange, "a.#", auto_delete=True).declare(channel=connection.default_channel)
    publish(connection, "hello")
    make_app("kv://memory:1", {}).backend.store_result("7", 42, "SUCCESS")

    assert kv.topics() == ["celery.ada_host-d3c4ea519f1a8fb4", "celery.jobs"]
    result, binding, row, lease = kv.scan("celery/")
    assert (result.key, result.json()["result"]) == (b"celery/results/celery-task-meta-7", 42)
    assert 86_000 < result.ttl <= 86_400
    assert (binding.key, binding.value) == (b"celery/{b/news%2F%7B%C3%A9%7D}/ada%40host/a.%23", b"topic")
    assert row.key == b"celery/{temporary}/ada%40host/"
    assert lease.key[:-32] == row.key

    envelope = kv.topic("celery.jobs").consume("workers").next(PATIENCE).json()
    assert (envelope["body"], envelope["properties"]["body_encoding"]) == ("aGVsbG8=", "base64")


def test_a_publish_is_retried_only_if_nothing_was_stored(kv, kv_memory, connection):
    publish(connection, "first")
    kv_memory.fail(Unavailable, only="transactions", times=2)
    publish(connection, "second")
    assert depth(kv) == 2

    kv_memory.fail(Unavailable, only="transactions", after_the_fact=True)
    with pytest.raises(OutcomeUnknown):
        publish(connection, "third")
    assert depth(kv) == 3

    kv_memory.fail(Full, only="transactions")
    with pytest.raises(Full):
        publish(connection, "never")
    kv_memory.fail(Unavailable, only="transactions", times=None)
    with pytest.raises(OperationalError):
        publish(connection, "never")
    assert depth(kv) == 3


def test_a_publish_that_has_reached_some_queues_is_not_retried(kv, kv_memory, connection):
    exchange = kombu.Exchange("all", type="fanout")
    for queue in ("a", "b"):
        kombu.Queue(queue, exchange).declare(channel=connection.default_channel)
    head = next(entry.key for entry in kv.scan("topics/celery.b/") if entry.key.endswith(b"head"))

    kv_memory.fail(Unavailable, only="transactions", key=head)
    with pytest.raises(OutcomeUnknown, match="only some"):
        publish(connection, "hello", exchange="all")
    assert [depth(kv, "celery.a"), depth(kv, "celery.b")] == [1, 0]


def test_a_consumer_outlasts_failed_claims_and_settlements(kv, kv_memory, connection):
    publish(connection, "hello")
    received = []
    with connection.Consumer(kombu.Queue("jobs"), on_message=received.append):
        kv_memory.fail(Unavailable, only="transactions")
        connection.drain_events(timeout=PATIENCE)

        kv_memory.fail(Unavailable, only="transactions")
        received[0].ack()
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=2.5)
        assert depth(kv) == 0


def test_an_acknowledgement_is_sent_while_the_event_loop_only_fires_timers(kv, connection):
    """Celery does no more than that while a warm shutdown waits for the last task."""
    publish(connection, "hello")
    with closing(Hub()) as hub:
        connection.register_with_event_loop(hub)
        connection.default_channel.basic_get("jobs").ack()

        def is_acknowledged():
            hub.fire_timers()
            return depth(kv) == 0

        until(is_acknowledged)


def test_a_missing_right_ends_the_worker(kv_memory, connection):
    publish(connection, "hello")
    with connection.Consumer(kombu.Queue("jobs"), on_message=print):
        kv_memory.fail(Denied, only="transactions")
        with pytest.raises(Denied):
            connection.drain_events(timeout=PATIENCE)
    assert not issubclass(Denied, connection.connection_errors)


def drain_for(connection, secs):
    with pytest.raises(TimeoutError):
        connection.drain_events(timeout=secs)


def test_a_deleted_queue_is_declared_again_while_running_tasks_stay(kv, connection):
    control = kombu.Queue("control", kombu.Exchange("all", type="fanout"), auto_delete=True)
    publish(connection, "long task")
    received = []
    with connection.Consumer([kombu.Queue("jobs"), control], on_message=received.append):
        connection.drain_events(timeout=PATIENCE)
        kv.delete_prefix("celery/")
        kv.topic("celery.control").delete()

        def is_bound_again():
            drain_for(connection, 0.1)
            return kv.count("celery/{b/all}/").keys

        until(is_bound_again)
        publish(connection, "ping", exchange="all")
        connection.drain_events(timeout=PATIENCE)
    assert [message.payload for message in received] == ["long task", "ping"]


def test_a_task_that_comes_again_while_it_runs_here_does_not_start_twice(kv, kv_memory, connection):
    publish(connection, "long task")
    received = []
    with connection.Consumer(kombu.Queue("jobs"), on_message=received.append):
        connection.drain_events(timeout=PATIENCE)
        kv_memory.advance(60)
        drain_for(connection, 0.5)
        received[0].ack()
    until(lambda: depth(kv) == 0)


# Only Celery 5.7 declares it exclusive.
@pytest.mark.parametrize("exclusive", [False, True])
def test_a_control_queue_begins_without_the_messages_for_its_predecessor(kv, connection, monkeypatch, exclusive):
    control = kombu.Queue("one.pidbox", auto_delete=True, exclusive=exclusive)
    control.declare(channel=connection.default_channel)
    publish(connection, "shut down", routing_key="one.pidbox")
    with connection.clone() as reconnected:
        control.declare(channel=reconnected.default_channel)
    assert depth(kv, "celery.one.pidbox") == 1

    monkeypatch.setattr("kv_client.celery.declarations._owned", set())
    with connection.clone() as successor:
        control.declare(channel=successor.default_channel)
    assert depth(kv, "celery.one.pidbox") == 0


def test_a_busy_consumer_gives_back_what_it_has_no_room_for(kv, connection):
    queues = [kombu.Queue(queue) for queue in "abc"]
    for queue in queues:
        publish(connection, "task", routing_key=queue.name)

    with connection.Consumer(queues, on_message=print, prefetch_count=1):
        connection.drain_events(timeout=PATIENCE)
        drain_for(connection, 2.2)
        others = [kv.topic(f"celery.{queue.name}").consume("workers").claim(1, 0.1) for queue in queues]
        assert [delivery.attempts for claimed in others for delivery in claimed] == [1, 1]


def test_a_connection_shows_no_token():
    connection = kombu.Connection("kv://ada:kv_secret@one:1,other:2?tls=ca.pem").clone()
    shown = {**connection.info(), "password": "", "repr": repr(connection)}
    assert "kv_secret" not in str(shown)
    assert connection.as_uri(include_password=True) == "kv://ada:kv_secret@one:1,other:2?tls=ca.pem"


def test_a_wait_for_results_keeps_its_timeout_in_an_outage(kv, kv_memory):
    app = make_app("kv://memory:1", {})
    app.backend.store_result("7", 42, "SUCCESS")
    kv_memory.fail(Unavailable, times=None)
    for result in (app.AsyncResult("7"), app.GroupResult("group", [app.AsyncResult("7")])):
        with pytest.raises(CeleryTimeoutError):
            result.get(timeout=0.1)

    kv_memory.heal()
    assert app.AsyncResult("7").get(timeout=0) == 42


def test_a_settlement_that_keeps_failing_stops_no_other_queue(kv, kv_memory, connection):
    publish(connection, "first", routing_key="a")
    received = []
    with connection.Consumer([kombu.Queue("a"), kombu.Queue("b")], on_message=received.append):
        connection.drain_events(timeout=PATIENCE)
        head = next(entry.key for entry in kv.scan("topics/celery.a/") if entry.key.endswith(b"head"))
        kv_memory.fail(Unavailable, only="transactions", key=head, times=None)
        received[0].ack()
        drain_for(connection, 1.2)

        publish(connection, "second", routing_key="b")
        connection.drain_events(timeout=10)


def test_a_message_that_is_no_envelope_is_dead_at_once(kv, connection):
    queue = connection.SimpleQueue("jobs")
    kv.topic("celery.jobs").publish_batch([b"\xff", "[]", json.dumps({"properties": {}, "body": 7, "headers": 7})])
    queue.put("hello")

    assert queue.get(timeout=PATIENCE).payload == "hello"
    reasons = [dead.reason for dead in kv.topic("celery.jobs").group("workers").dead()]
    assert len(reasons) >= 2
    assert all("no envelope" in reason for reason in reasons)


def test_the_prefetch_bounds_all_queues_together_and_starves_none(kv, connection):
    for queue in ("a", "b"):
        for _ in range(10):
            publish(connection, queue, routing_key=queue)

    held = []
    with connection.Consumer([kombu.Queue("a"), kombu.Queue("b")], on_message=held.append, prefetch_count=1):
        for count in range(1, 7):
            connection.drain_events(timeout=PATIENCE)
            with pytest.raises(TimeoutError):
                connection.drain_events(timeout=0.05)
            assert len(held) == count
            held[-1].ack()
    assert {message.payload for message in held} == {"a", "b"}


def test_the_child_of_a_fork_leaves_the_messages_to_its_parent(shared_cluster, name):
    with kombu.Connection(shared_cluster.url, transport_options={"namespace": name}) as connection:
        queue = connection.SimpleQueue("jobs")
        queue.put("hello")
        message = queue.get(timeout=PATIENCE)

        if (child := os.fork()) == 0:
            try:
                own = connection.SimpleQueue("own")
                own.put("of the child")
                own.get(timeout=PATIENCE).ack()
                connection.close()
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        assert kv_client.Client(shared_cluster.url).topic(f"{name}.jobs").consume("workers").claim() == []
        message.ack()
