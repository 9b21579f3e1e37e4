"""Chords, and waits for results. The tests act as the workers."""

import base64
import json
import pickle
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import kombu
import pytest
from celery import chain, chord, group
from celery.app.task import Context
from celery.app.trace import build_tracer
from celery.backends.base import Backend
from celery.exceptions import ChordError, Ignore, Reject
from support import PATIENCE

from kv_client import DiskFull, Unavailable
from kv_client.celery.queues import Queues


@pytest.fixture
def work(app):
    return app.tasks["work"]


@pytest.fixture
def take(app_kv):
    """Empties the queue, and gives the requests of its tasks."""

    def take():
        requests = []
        for delivery in app_kv.topic("celery.celery").consume("workers").claim(128):
            args, _, canvas = json.loads(base64.b64decode(delivery.json()["body"]))
            requests.append(Context({**delivery.json()["headers"], **canvas, "args": args}))
            delivery.ack()
        return requests

    return take


def succeed(app, request):
    app.backend.mark_as_done(request.id, request.args[-1], request)


@pytest.mark.parametrize("ignore_result", [False, True])
def test_a_chord_needs_no_stored_results(app, app_kv, kv_memory, work, take, ignore_result):
    chord([work.s(number).set(ignore_result=ignore_result) for number in range(12)], app=app)(work.s())
    for part in reversed(take()):
        assert take() == []
        kv_memory.advance(2 * 86_400)
        succeed(app, part)

    assert [body.args for body in take()] == [[list(range(12))]]
    assert list(app_kv.scan("celery/results/chords/")) == []


def test_the_stored_format_of_a_chord(app, app_kv, work, take):
    chord([work.s(7).set(task_id="a"), work.s(8).set(task_id="b/c")], app=app)(work.s())
    succeed(app, take()[0])

    awaited, head, left, part = app_kv.scan("celery/results/chords/")
    name = head.key[-38:-6]
    assert awaited.key == b"celery/results/chords/tasks/{b%2Fc}/" + name + b"/00000001"
    assert head.value.startswith(
        b'{"shape": [0, 0], "not_before": 0, "type": "application/json", "encoding": "utf-8"}\n'
    )
    assert (left.key, left.value) == (b"celery/results/chords/{%s}/left" % name, b"1")
    assert (part.key[-15:], part.json()) == (b"/parts/00000000", ["a", "SUCCESS", 7])
    assert all(entry.ttl > 364 * 86_400 for entry in (awaited, head, left, part))


@pytest.mark.skipif(not hasattr(Backend, "supports_result_compression"), reason="needs Celery 5.7")
def test_compression_applies_to_results_and_to_the_parts_of_chords(app, app_kv, work, take):
    app.conf.result_compression = "gzip"
    text = "a" * 2_000_000
    app.backend.mark_as_done("large", text)
    assert app.AsyncResult("large").get(timeout=PATIENCE) == text

    text = "a" * 100_000
    chord([work.s(text), work.s("last")], app=app)(work.s())
    first, last = take()
    succeed(app, first)
    assert max(len(entry.value) for entry in app_kv.scan("celery/results/chords/")) < 1_000
    succeed(app, last)
    assert [body.args for body in take()] == [[[text, "last"]]]


@pytest.mark.parametrize(
    ("expires", "hours"), [(None, [24, 24]), (timedelta(hours=72), [72, 24]), (3_600, [1, 24]), (0, [None, 24])]
)
def test_failures_have_their_own_expiry(app, app_kv, expires, hours):
    app.conf.result_failure_expires = expires
    app.backend.mark_as_failure("failed", ValueError())
    app.backend.mark_as_done("succeeded", 1)
    assert [entry.ttl and round(entry.ttl / 3_600) for entry in app_kv.scan("celery/results/")] == hours


def test_parts_that_end_twice_and_at_once_send_one_body(app, work, take):
    chord([work.s(number) for number in range(8)], app=app)(work.s())
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(lambda part: succeed(app, part), 2 * take()))
    assert [body.args for body in take()] == [[list(range(8))]]


def test_the_next_delivery_of_the_last_part_finishes_an_interrupted_chord(app, kv_memory, work, take, app_kv):
    chord([work.s(1)], app=app)(work.s())
    [part] = take()
    kv_memory.fail(Unavailable, only="gets", key=next(app_kv.scan("celery/results/chords/{")).key)
    with pytest.raises(Unavailable):
        succeed(app, part)

    succeed(app, part)
    assert [body.args for body in take()] == [[[1]]]


@pytest.mark.usefixtures("in_worker")
def test_a_worker_counts_a_part_that_has_only_stored_its_result(app, app_kv, producer, work, take):
    chord([work.s(1).set(task_id="a/b")], app=app)(work.s())
    take()
    app_kv.put("celery/results/celery-task-meta-a/b", '{"status": "SUCCESS", "result": 5}')

    with producer.connection.Consumer(kombu.Queue("idle")), pytest.raises(TimeoutError):
        producer.connection.drain_events(timeout=0)
    assert [body.args for body in take()] == [[[5]]]


@pytest.mark.usefixtures("in_worker")
def test_the_main_process_logs_a_result_that_finds_no_room(app, kv_memory, caplog):
    kv_memory.fail(DiskFull, only="puts", times=None)
    app.backend.mark_as_failure("7", KeyError("unknown"))
    assert "celery-task-meta-7 is lost" in caplog.text


def test_the_failure_of_an_inner_chord_reaches_the_outer_one(app, work, take):
    inner = chord([work.s(1), work.s(2)], work.s(), app=app)
    result = chord([inner, work.s(3)], app=app)(work.s())
    unknown, *others = take()

    # For a task that it does not know, Celery names no chord.
    app.backend.mark_as_failure(unknown.id, KeyError("unknown"))
    for part in others:
        succeed(app, part)
    assert isinstance(result.result, ChordError)


def test_a_wait_for_a_chord_raises_the_error_of_its_part(app, work, take):
    result = chord([work.s(1)], app=app)(work.s())

    def fail_parts(*_):
        for part in take():
            app.backend.mark_as_failure(part.id, KeyError("part"), request=part)

    with pytest.raises(KeyError):
        result.get(PATIENCE, on_interval=fail_parts)


def test_a_chord_is_not_polled(app, work, take):
    chord([work.s(1)], app=app)(work.s())
    *polls, part = take()
    succeed(app, part)
    assert (len(polls), len(take())) == (0, 1)


@pytest.mark.parametrize("is_group", [False, True])
def test_on_message_gets_each_state_once(app, is_group):
    later = [(2, "PROGRESS"), (3, "SUCCESS")]
    seen = []

    def on_message(meta):
        seen.append((meta["result"], meta["status"]))
        if later:
            app.backend.store_result("7", *later.pop(0))

    app.backend.store_result("7", 1, "PROGRESS")
    result = app.GroupResult("all", [app.AsyncResult("7")]) if is_group else app.AsyncResult("7")
    assert result.get(PATIENCE, interval=0.01, on_message=on_message) == ([3] if is_group else 3)
    assert seen == [(1, "PROGRESS"), (2, "PROGRESS"), (3, "SUCCESS")]


@pytest.mark.parametrize("is_revoked", [False, True])
@pytest.mark.parametrize("group_at", [None, 0, 1])
def test_a_chain_that_breaks_fails_its_chord(app, app_kv, work, take, is_revoked, group_at):
    steps = [group(work.s(), work.s()) if step == group_at else work.s() for step in range(4)]
    result = chord([chain(*steps)], app=app)(work.s())

    for request in take():
        if is_revoked:
            app.backend.mark_as_revoked(request.id, "expired", request)
        else:
            app.backend.mark_as_failure(request.id, KeyError("tea"), request=request)
    assert result.state == "FAILURE"
    assert list(app_kv.scan("celery/results/chords/")) == []


def sweep(app):
    app.backend.chords.sweep(Queues(app.conf.broker_url, {}))


@pytest.mark.parametrize(
    ("error", "bodies"), [(None, ["returned"]), (Ignore(), ["set"]), (Reject(), ["set"]), (Reject(requeue=True), [])]
)
def test_a_part_that_sets_a_final_state_counts_at_its_end(app, work, take, error, bodies):
    early = []

    @app.task(bind=True, shared=False, lazy=False)
    def report(task):
        task.update_state(state="SUCCESS", meta="set")
        with ThreadPoolExecutor() as threads:
            threads.submit(task.update_state, task.request.id, "SUCCESS", "set").result()
        sweep(app)
        early.extend(take())
        if error:
            raise error
        return "returned"

    chord([report.s()], app=app)(work.s())
    [part] = take()
    build_tracer(report.name, report, app=app)(part.id, (), {}, vars(part))
    assert early == []
    assert [body.args[0][0] for body in take()] == bodies


def test_a_chord_takes_no_result_of_an_earlier_run(app, work, take):
    for number in (1, 2):
        chord([work.s(number).set(task_id="nightly")], app=app)(work.s())
        sweep(app)
        [part] = take()
        succeed(app, part)
        assert [body.args for body in take()] == [[[number]]]
        assert app.AsyncResult("nightly").result == number


@pytest.mark.parametrize("named_by", ["option", "task", "chain", "group"])
@pytest.mark.parametrize("value", [{1, 2}, {1: (2, 3)}], ids=["no JSON", "changed by JSON"])
def test_a_body_is_stored_with_its_own_serializer(app, app_kv, work, named_by, value):
    app.conf.accept_content = ["json", "pickle"]
    body = work.s(value)
    if named_by == "task":
        work.serializer = "pickle"
    else:
        body.set(serializer="pickle")
    body = {"chain": chain(body, work.s()), "group": group([body])}.get(named_by, body)

    chord([work.s(1).set(task_id="part", serializer="pickle")], app=app)(body)
    app.backend.mark_as_done("part", 1)
    sent = app_kv.topic("celery.celery").history()[-1]
    assert list(pickle.loads(base64.b64decode(sent.json()["body"]))[0]) == [[1], value]


@pytest.fixture(params=["pickle", "custom"])
def wide_serializer(request, app):
    kombu.serialization.register("custom", pickle.dumps, pickle.loads, "application/x-custom", "binary")
    app.conf.accept_content = ["json", request.param]
    yield request.param
    kombu.serialization.unregister("custom")


@pytest.mark.parametrize("role", ["errback", "callback", "successor", "sibling"])
@pytest.mark.parametrize("value", [{7}, {7: (1, 2)}], ids=["no JSON", "changed by JSON"])
def test_a_narrower_serializer_of_another_task_changes_no_argument(app, app_kv, work, wide_serializer, role, value):
    app.conf.task_serializer = work.serializer = wide_serializer
    narrow = work.s().set(serializer="json")
    body = {
        "errback": work.s(value).on_error(narrow),
        "callback": work.s(value).set(link=[narrow]),
        "successor": chain(work.s(value), narrow),
        "sibling": group([narrow, work.s(value)]),
    }[role]

    chord([work.s(1).set(task_id="part")], app=app)(body)
    app.backend.mark_as_done("part", 1)
    sent = app_kv.topic("celery.celery").history()[-1]
    assert list(pickle.loads(base64.b64decode(sent.json()["body"]))[0]) == [[1], value]


def test_the_sender_of_a_chord_needs_no_serializer_of_an_errback(app, work, take):
    chord([work.s(1)], app=app)(work.s().on_error(work.s().set(serializer="absent")))
    succeed(app, *take())
    assert [body.args for body in take()] == [[[1]]]


def test_a_part_need_not_accept_the_serializer_of_its_body(app, app_kv, work, take):
    chord([work.s(1)], app=app)(work.s().set(serializer="pickle"))
    succeed(app, *take())
    assert app_kv.topic("celery.celery").history()[-1].json()["content-type"] == "application/x-python-serialize"
