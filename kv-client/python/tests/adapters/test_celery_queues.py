"""No task leaves a queue in silence, and no setting is ignored in silence."""

import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import celery
import kombu
import pytest
from celery import Celery
from celery.worker import state
from kombu.common import Broadcast
from support import PATIENCE, run_script, until

from kv_client import DiskFull, Invalid, NotFound

ORDERS = kombu.Queue("orders", kombu.Exchange("shop", type="topic"), "order.#")


def depth(kv, queue):
    return kv.topic(f"celery.{queue}").describe().messages


def drain_until(connection, condition):
    def poll():
        with suppress(TimeoutError):
            connection.drain_events(timeout=0.05)
        return condition()

    until(poll)


def test_celery_knows_the_scheme_without_an_import():
    script = "import celery; print(celery.Celery(broker='kv://one:1,other:2').connection().transport.driver_type)"
    assert run_script(script, "") == "kv\n"


@pytest.mark.parametrize(
    "queue", [kombu.Queue("files", auto_delete=True), Broadcast("all")], ids=["named", "broadcast"]
)
@pytest.mark.parametrize("is_of_0_1_3", [False, True])
def test_a_temporary_queue_drops_no_task(app, app_kv, kv_memory, producer, queue, is_of_0_1_3):
    topic = app_kv.topic(f"celery.{queue.name}")
    if is_of_0_1_3:
        topic.create(queue=True, groups=["workers"], max_messages=10_000, max_age=300, when_full="drop_oldest")
        topic.publish("expires at the old age")
    queue(producer.channel).declare()
    app.send_task("work", queue=queue, producer=producer)

    kv_memory.advance(3_600)
    assert topic.describe().options["when_full"] == "refuse"
    assert len(topic.consume("workers").claim()) == 1


def test_an_event_queue_with_its_own_prefix_drops_old_events(app, app_kv, producer):
    app.conf.event_queue_prefix = "shop.events"
    app.events.Receiver(producer.channel, node_id="7").queue(producer.channel).declare()
    assert app_kv.topic("celery.shop.events.7").describe().options["when_full"] == "drop_oldest"


def test_a_publisher_does_not_empty_an_exclusive_queue(app, app_kv, monkeypatch):
    for _ in range(2):
        monkeypatch.setattr("kv_client.celery.declarations._owned", set())
        with app.connection() as connection:
            app.send_task("work", queue=kombu.Queue("files", exclusive=True), connection=connection)
    assert depth(app_kv, "files") == 2


def test_a_sweep_leaves_the_tasks_that_a_later_worker_can_run(app, app_kv, kv_memory, producer, caplog):
    with app.connection() as connection:
        kombu.Queue("empty", auto_delete=True)(connection).declare()
        for queue in (kombu.Queue("files", ORDERS.exchange, "file", auto_delete=True), Broadcast("all")):
            queue(connection).declare()
            app.send_task("work", queue=queue, connection=connection)

    kv_memory.advance(120)
    queues = producer.connection.transport.queues
    queues.sweep()
    assert len(app_kv.topics()) == 3, "after an outage, their workers need time to return"

    queues.lease = 0
    queues.sweep()
    assert app_kv.topics() == ["celery.files"]
    assert depth(app_kv, "files") == 1
    assert list(app_kv.scan("celery/")) == []
    assert "is deleted with 1 messages" in caplog.text


@pytest.mark.parametrize("deleter", ["kv", "this connection", "another connection"])
def test_a_task_reaches_a_deleted_queue_through_its_exchange(app, app_kv, producer, deleter):
    app.send_task("work", queue=ORDERS, routing_key="order.new", producer=producer)
    with app.connection() as other:
        if deleter == "kv":
            app_kv.topic("celery.orders").delete()
        else:
            ORDERS(producer.channel if deleter == "this connection" else other).delete()

    app.send_task("work", queue=ORDERS, routing_key="order.new", producer=producer)
    assert depth(app_kv, "orders") == 1


def test_a_task_without_a_route_is_refused_and_a_broadcast_is_logged(app, producer, caplog):
    with pytest.raises(NotFound, match="nothing was stored"):
        app.send_task("work", queue=ORDERS, routing_key="odrer.new", producer=producer)

    app.send_task("work", queue=Broadcast("nobody"), producer=producer)
    assert "no worker gets the task work" in caplog.text


@pytest.mark.parametrize("is_routed", [False, True])
def test_a_task_for_an_unknown_exchange_is_refused_until_a_queue_is_bound(app, app_kv, is_routed):
    route = {"exchange": "shop", "routing_key": "order.new"}
    app.conf.task_routes = {"work": route} if is_routed else None
    options = {} if is_routed else route
    with pytest.raises(NotFound, match="nothing was stored"):
        app.send_task("work", **options)

    with app.connection() as worker:
        ORDERS(worker).declare()
    app.send_task("work", **options)
    assert depth(app_kv, "orders") == 1


@pytest.mark.parametrize(
    "route",
    [
        {"queue": "all"},
        {"queue": Broadcast("unlisted")},
        {"exchange": "all", "routing_key": "any"},
        {"exchange": kombu.Exchange("unlisted", "fanout"), "routing_key": "any"},
    ],
)
def test_a_broadcast_needs_no_listeners_in_any_thread(app, route, caplog):
    app.conf.task_queues = [kombu.Queue("celery"), Broadcast("all")]
    with ThreadPoolExecutor() as threads:
        threads.submit(app.send_task, "work", **route).result()
    assert "no worker gets the task work" in caplog.text


def test_commands_replies_and_events_need_no_listeners(app, app_kv, producer):
    app.control.shutdown()
    app.control.mailbox(producer.connection)._publish_reply("pong", "reply.celery.pidbox", "gone", "ticket")
    app.events.Dispatcher(producer.connection).send("worker-heartbeat")
    assert app_kv.topics() == []


needs_durable_queues = pytest.mark.skipif(celery.VERSION < (5, 6), reason="the settings are new in Celery 5.6")


@needs_durable_queues
@pytest.mark.parametrize("kind", ["control", "reply", "event"])
def test_a_durable_control_or_event_queue_is_temporary(app, app_kv, kv_memory, producer, kind):
    app.conf.update(control_queue_durable=True, control_queue_exclusive=False)
    app.conf.update(event_queue_durable=True, event_queue_exclusive=False)
    with app.connection() as connection:
        queues = {
            "control": app.control.mailbox.get_queue("one@test"),
            "reply": app.control.mailbox.get_reply_queue(),
            "event": app.events.Receiver(connection).queue,
        }
        queues[kind](connection).declare()
        [topic] = app_kv.topics()
        assert app_kv.topic(topic).describe().options["when_full"] == "drop_oldest"

    kv_memory.advance(120)
    producer.connection.transport.queues.sweep()
    assert app_kv.topics() == []


@needs_durable_queues
def test_a_durable_event_queue_never_loses_events_that_it_was_asked_to_keep(app, app_kv, producer):
    app.conf.update(event_queue_durable=True, event_queue_exclusive=False, event_queue_ttl=3_600)
    with pytest.raises(Invalid, match="expires"):
        app.events.Receiver(producer.channel).queue(producer.channel).declare()

    app.conf.update(event_queue_ttl=None, event_queue_expires=None)
    app.events.Receiver(producer.channel, node_id="7").queue(producer.channel).declare()
    assert app_kv.topic("celery.celeryev.7").describe().options["when_full"] == "refuse"


def test_a_task_queue_that_shares_the_event_prefix_is_not_temporary(app, app_kv):
    app.conf.event_queue_prefix = "shop"
    app.send_task("work", queue="shop.orders")
    assert app_kv.topic("celery.shop.orders").describe().options["when_full"] == "refuse"


@pytest.mark.parametrize(
    "settings",
    [
        {"broker_transport_options": {"visibility_timeout": 43_200, "confirm_publish": True, "socket_timeout": 5}},
        {"broker_transport_options": {"visibility_timeout": 200_000, "hold": 200_000}},
        {"broker_transport_options": {"visibility_timeout": 200_000, "hold": timedelta(days=3)}},
        {"broker_transport_options": {"global_keyprefix": "", "master_name": None}},
        {"result_backend_transport_options": {"visibility_timeout": 43_200, "retry_policy": {"timeout": 5}}},
        {"task_default_queue_type": "quorum"},
    ],
)
def test_a_harmless_setting_of_another_broker_is_accepted(app, app_kv, settings):
    app.conf.update(settings)
    app.send_task("work")
    assert depth(app_kv, "celery") == 1


def test_an_event_queue_with_an_unrecognized_name_is_accepted(app, producer):
    app.events.Receiver(producer.channel, queue_prefix="monitor").queue(producer.channel).declare()


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"broker_transport_options": {"name_space": "shop"}}, "name_space.*namespace"),
        ({"broker_transport_options": {"visibility_timeout": 200_000}}, "visibility_timeout.*hold"),
        ({"broker_transport_options": {"ssl": True}}, "ssl.*tls=ca.pem"),
        ({"result_backend_transport_options": {"master_name": "main"}}, "master_name"),
        ({"task_queue_max_priority": 9}, "max-priority.*a queue for each priority"),
        ({"task_queues": [kombu.Queue("celery", message_ttl=60)]}, "message_ttl.*expires"),
        ({"broker_transport_options": {"global_keyprefix": "shop"}}, "global_keyprefix.*namespace"),
        ({"broker_transport_options": {"queue_name_prefix": "shop"}}, "queue_name_prefix.*namespace"),
        ({"broker_use_ssl": True}, "broker_use_ssl.*tls=ca.pem"),
        ({"redis_backend_use_ssl": {"ssl_cert_reqs": 2}}, "redis_backend_use_ssl.*tls=ca.pem"),
    ],
)
def test_a_setting_that_kv_cannot_honour_is_refused(app, app_kv, settings, text):
    app.conf.update(settings)
    with pytest.raises(Invalid, match=text), app.connection() as connection:
        app.send_task("work", connection=connection)
    assert app_kv.topics() == []


def test_an_application_that_asks_for_tls_does_not_use_the_plaintext_connections_of_another(app, app_kv):
    app.send_task("work", queue="plain")
    with Celery(broker=app.conf.broker_url, set_as_current=False) as secure:
        secure.conf.update(broker_use_ssl=True, broker_transport_options=app.conf.broker_transport_options)
        with pytest.raises(Invalid, match="broker_use_ssl"):
            secure.send_task("work", queue="plain")
    assert depth(app_kv, "plain") == 1


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("url", ["kv://host:1?zone=b&tls=ca.pem", "kv://user:token@host:1?tls=ca.pem", "kv://"])
def test_broker_use_ssl_is_accepted_if_the_url_enables_tls(app, monkeypatch, url):
    monkeypatch.setenv("KV_ENDPOINTS", "host:1?tls=ca.pem" if url == "kv://" else "host:1")
    app.conf.broker_use_ssl = True
    with app.connection(url) as connection:
        app.send_task("work", connection=connection)


def test_the_usual_settings_get_no_warning(app, producer):
    with warnings.catch_warnings(action="error", category=RuntimeWarning):
        app.send_task("work", producer=producer)
        with producer.connection.clone() as clone:
            app.control.ping(timeout=0.01, connection=clone)


@pytest.mark.usefixtures("in_worker")
def test_a_task_that_crashes_its_workers_fails_once(app, app_kv, kv_memory, producer, caplog):
    errback = app.signature("elsewhere", queue="errors")
    result = app.send_task("work", link_error=errback, producer=producer)
    topic = app_kv.topic("celery.celery")
    with topic.consume("workers") as consumer:
        while deliveries := consumer.claim():
            deliveries[0].extend(1)
            kv_memory.advance(60)

    for workers in (1, 2):
        with app.connection() as connection, connection.Consumer(kombu.Queue("celery")):
            drain_until(connection, lambda workers=workers: caplog.text.count("messages are dead") == workers)
    assert result.state == "FAILURE"
    assert caplog.text.count(f"work[{result.id}] is given up") == 1
    assert depth(app_kv, "errors") == 1

    topic.purge()
    with producer.connection.Consumer(kombu.Queue("celery")):
        drain_until(producer.connection, lambda: app_kv.count("celery/{dead/").keys == 0)


@pytest.mark.usefixtures("in_worker")
@pytest.mark.parametrize("countdown", [None, 7 * 86_400])
def test_a_new_worker_learns_of_earlier_revocations(app, kv_memory, producer, countdown):
    tasks = [app.tasks["work"].s().set(countdown=countdown) for _ in range(4)]
    tasks[1].stamp(batch="7")
    ids = [task.apply_async().id for task in tasks]
    app.control.revoke(ids[0])
    app.control.revoke_by_stamped_headers({"batch": ["7"]})
    app.control.revoke(ids[2], destination=["another@test"])
    kv_memory.advance(8 * 86_400)

    received = []
    with producer.connection.Consumer(kombu.Queue("celery"), on_message=received.append):
        drain_until(producer.connection, lambda: len(received) == 4)
    assert [task_id in state.revoked for task_id in ids] == [True, True, False, False]


@pytest.mark.usefixtures("in_worker")
def test_a_later_task_of_a_chain_stays_revoked(app, producer, monkeypatch, name):
    monkeypatch.setattr("kv_client.celery.channel._CLOCK_SKEW_SECS", -1)
    app.control.revoke(name)
    with producer.connection.Consumer(kombu.Queue("celery"), on_message=print):
        app.send_task("work", task_id=name, parent_id="first")
        producer.connection.drain_events(timeout=PATIENCE)
    assert name in state.revoked


@pytest.mark.usefixtures("in_worker")
def test_an_id_can_be_used_again_long_after_its_revocation(app, app_kv, kv_memory, producer):
    app.control.revoke("reminder")
    [stored] = app_kv.scan("celery/revoked/")
    assert stored.key == b"celery/revoked/c5cc867ca81baa5953c8a30b439afd64"
    app_kv.put(stored.key, str(int(time.time()) - 86_400))

    app.send_task("work", task_id="reminder", countdown=60)
    kv_memory.advance(60)
    with producer.connection.Consumer(kombu.Queue("celery"), on_message=print):
        producer.connection.drain_events(timeout=PATIENCE)
    assert "reminder" not in state.revoked


@pytest.mark.usefixtures("in_worker")
def test_a_worker_starts_on_a_full_disk_and_gets_its_control_queue_later(app, kv_memory, producer, monkeypatch):
    for module in ("queues", "transport"):
        monkeypatch.setattr(f"kv_client.celery.{module}.FULL_DISK_PAUSE_SECS", 0.1, raising=False)
    app.send_task("work", queue=ORDERS, routing_key="order.new", producer=producer)
    kv_memory.fail(DiskFull, only="puts", times=None)

    received = []
    queues = [app.control.mailbox.get_queue("one@test"), ORDERS]
    with app.connection() as connection, connection.Consumer(queues, on_message=received.append):
        connection.drain_events(timeout=PATIENCE)
        kv_memory.heal()
        drain_until(connection, lambda: app.control.broadcast("ping") or len(received) > 1)
    assert received[1].payload["method"] == "ping"
