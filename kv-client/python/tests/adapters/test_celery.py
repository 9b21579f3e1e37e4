"""The promises of the broker, with real workers."""

import itertools
import re
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
from celery import chord
from celery.exceptions import BackendStoreError, ChordError, MaxRetriesExceededError, TimeLimitExceeded
from celery.exceptions import TimeoutError as CeleryTimeoutError
from kombu.exceptions import OperationalError
from support import LONG_PERCENT, PATIENCE, add_user, sized, until

import kv_client


def kill_each_node(cluster):
    """One of them leads the queue's shard."""
    for node in (1, 2, 3):
        cluster.kill(node)
        time.sleep(1.5)
        cluster.restart(node)
        time.sleep(1)


def cut_off_each_node(cluster):
    for node in (1, 2, 3):
        cluster.partition([node], {1, 2, 3} - {node})
        time.sleep(3)
        cluster.heal()
        time.sleep(1)


def kill_all_nodes(cluster):
    for node in (1, 2, 3):
        cluster.kill(node)
    time.sleep(7)
    for node in (1, 2, 3):
        cluster.restart(node)
    time.sleep(3)


def is_drained(url, topic):
    status = kv_client.Client(url, timeout=PATIENCE).topic(topic).describe()
    return status.messages + status.delayed == 0


def test_every_task_is_accounted_for_through_kills_of_nodes_and_workers(kv_cluster, make_site, name):
    count = sized(300, 10_000)
    site = make_site(kv_cluster.url, visibility=30 if LONG_PERCENT else 8)
    site.start("steady", "doomed0")
    outcomes = {"returned": [], "unknown": [], "refused": []}
    is_over = threading.Event()

    def publish():
        for number in range(count):
            task = f"task-{number}"
            try:
                site.app.tasks["work"].apply_async((number, 0.01), task_id=task)
                outcomes["returned"].append(task)
            except kv_client.OutcomeUnknown:
                outcomes["unknown"].append(task)
            except OperationalError:
                outcomes["refused"].append(task)
            time.sleep(0.01)
        is_over.set()

    faults = [kill_each_node, cut_off_each_node, kill_all_nodes] if LONG_PERCENT else [kill_each_node]
    with ThreadPoolExecutor() as threads:
        publisher = threads.submit(publish)
        for turn, fault in enumerate(itertools.cycle(faults)):
            # The worker dies with a task in its hands.
            held = site.app.tasks["work"].s(0, 1)
            outcomes["returned"] += [held.delay().id for _ in range(4)]
            time.sleep(0.5)
            site.kill(f"doomed{turn}")
            fault(kv_cluster)
            if (is_over.is_set() or publisher.done()) and turn + 1 >= len(faults):
                break
            site.start(f"doomed{turn + 1}")
        publisher.result()

    until(lambda: is_drained(kv_cluster.url, f"{name}.celery"), patience=10 * PATIENCE)
    runs = site.runs()
    repeated = {task: [worker for worker, _ in its] for task, its in runs.items() if len(its) > 1}
    print(
        {outcome: len(tasks) for outcome, tasks in outcomes.items()},
        f"{turn + 1} workers killed, {len(repeated)} ran again",
    )

    assert set(outcomes["returned"]) <= runs.keys()
    assert not runs.keys() & set(outcomes["refused"])
    assert all(worker != "steady" for workers in repeated.values() for worker in workers[:-1]), repeated
    assert all(site.app.AsyncResult(task).successful() for task in outcomes["returned"])


def test_delayed_tasks_hold_up_no_other_and_outlast_their_leader(kv_cluster, make_site, name):
    site = make_site(kv_cluster.url)
    site.start("one")
    work = site.app.tasks["work"]
    far = datetime.now(UTC) + timedelta(days=1)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: work.apply_async(eta=far), range(sized(1_100, 2_000))))

    eta = datetime.now(UTC) + timedelta(seconds=sized(8, 60))
    with ThreadPoolExecutor(8) as threads:
        due = list(threads.map(lambda _: work.apply_async(eta=eta, ignore_result=True).id, range(sized(100, 2_000))))
    assert work.delay("now").get(PATIENCE) == "now"
    kill_each_node(kv_cluster)

    until(lambda: site.runs().keys() >= set(due), patience=5 * PATIENCE)
    runs = site.runs()
    assert len(runs) == len(due) + 1
    assert all(len(runs[task]) == 1 and runs[task][0][1] >= eta.timestamp() for task in due)
    assert site.app.control.purge() >= sized(1_100, 2_000)


def test_a_retry_and_a_chord_outlast_the_loss_of_all_nodes(kv_cluster, make_site):
    site = make_site(kv_cluster.url)
    site.start("one")
    tasks = site.app.tasks
    result = chord([tasks["retry_once"].s(1)], app=site.app)(tasks["work"].s())

    until(site.runs)
    kill_all_nodes(kv_cluster)
    assert result.get(PATIENCE) == [1]


def test_a_result_that_the_main_process_stores_outlasts_an_outage(make_site, monkeypatch):
    with kv_client.testing.Cluster(1, shards=1) as cluster, ThreadPoolExecutor() as threads:
        app = make_site(cluster.url).app
        monkeypatch.setattr("kv_client.celery.clients._worker_app", app, raising=False)

        cluster.kill(1)
        storing = threads.submit(app.backend.mark_as_failure, "7", TimeLimitExceeded(2))
        # Longer than the timeout of an ordinary call.
        time.sleep(7)
        cluster.restart(1)
        storing.result(PATIENCE)
        assert app.AsyncResult("7").state == "FAILURE"


def test_a_worker_discards_a_revoked_task_extends_a_chord_and_gives_up_a_task(shared_cluster, make_site):
    site = make_site(shared_cluster.url, max_attempts=2)
    tasks = site.app.tasks
    revoked = tasks["work"].apply_async(countdown=2)
    revoked.revoke()
    extended = chord([tasks["add_part"].s(1)], app=site.app)(tasks["work"].s())
    failed = chord([tasks["requeue"].s()], app=site.app)(tasks["work"].s())
    site.start("one")

    until(revoked.ready)
    assert revoked.state == "REVOKED"
    assert extended.get(PATIENCE) == [1, 2]
    assert isinstance(failed.get(PATIENCE, propagate=False), ChordError)
    assert isinstance(failed.parent[0].result, MaxRetriesExceededError)
    assert f"requeue[{failed.parent[0].id}] is given up" in site.log("one")


def test_the_solo_pool_acknowledges_a_task_before_the_next_one_ends(shared_cluster, make_site, name):
    site = make_site(shared_cluster.url)
    for secs in (0.1, 600, 600):
        site.app.tasks["work"].delay(secs=secs)
    site.start("one", pool="solo")

    topic = kv_client.Client(shared_cluster.url).topic(f"{name}.celery")
    until(lambda: topic.describe().messages == 2)


def test_a_task_that_holds_the_gil_for_three_visibility_times_runs_once(shared_cluster, make_site, name):
    site = make_site(shared_cluster.url, visibility=3)
    site.start("one", "other", pool="solo")
    result = site.app.tasks["hold_the_gil"].delay(9)
    result.get(PATIENCE)

    until(lambda: is_drained(shared_cluster.url, f"{name}.celery"))
    assert len(site.runs()[result.id]) == 1


def test_a_chord_with_a_redelivered_part_waits_for_all_parts(shared_cluster, make_site, name):
    site = make_site(shared_cluster.url)
    site.start("one", pool="gevent")
    tasks = site.app.tasks
    twice = tasks["come_twice"].s(1)
    part = twice.freeze().id
    result = chord([twice, tasks["wait_for_key"].s(name)], app=site.app)(tasks["work"].s())

    until(lambda: len(site.runs().get(part, [])) == 2)
    with pytest.raises(CeleryTimeoutError):
        result.get(1.5)
    kv_client.Client(shared_cluster.url).put(name, "2")
    assert result.get(PATIENCE) == [1, 2]


def test_the_temporary_queues_of_a_killed_worker_are_swept(shared_cluster, make_site, name):
    kv = kv_client.Client(shared_cluster.url)
    site = make_site(shared_cluster.url, lease=3)
    site.start("lasting", "doomed", pool="solo")

    def traces_of(worker):
        keys = [entry.key.decode() for entry in kv.scan(f"{name}/")]
        return [trace for trace in [*keys, *kv.topics(f"{name}.")] if worker in trace]

    assert len(traces_of("doomed")) == 4, "a binding, a row, a lease and a topic"
    site.kill("doomed")
    until(lambda: not traces_of("doomed"))
    assert site.app.control.ping(limit=1, timeout=PATIENCE) == [{"lasting@test": {"ok": "pong"}}]


def test_a_worker_that_stops_finishes_its_tasks_and_gives_the_others_back(shared_cluster, make_site, name):
    site = make_site(shared_cluster.url, visibility=600)
    site.start("one")
    for _ in range(6):
        site.app.tasks["work"].delay(secs=1)
    until(site.runs)
    site.workers["one"].terminate()
    assert site.workers["one"].wait(PATIENCE) == 0

    consumer = kv_client.Client(shared_cluster.url).topic(f"{name}.celery").consume("workers")
    assert [one.attempts for one in consumer.claim(10)] == [1] * (6 - len(site.runs()))
    assert "Traceback" not in site.log("one")


def test_a_worker_that_stops_acknowledges_a_task_that_it_has_just_handed_over(shared_cluster, make_site, name):
    site = make_site(shared_cluster.url, visibility=600)
    site.start("one")
    result = site.app.tasks["work"].apply_async(task_id="stop-at-handover")
    assert site.workers["one"].wait(PATIENCE) == 0

    assert result.successful()
    assert is_drained(shared_cluster.url, f"{name}.celery")
    assert "Traceback" not in site.log("one")


def test_a_user_with_the_rights_of_the_manual_has_tasks_control_and_events(secure_cluster, make_site, name):
    url = add_user(secure_cluster, name, "--write", f"{name}/", "--write", f"topics/{name}.")
    site = make_site(url)
    site.start("one", pool="threads")
    assert site.app.tasks["work"].apply_async((7,), countdown=1.1).get(PATIENCE) == 7
    # A task is still active for a moment after it has stored its result.
    until(lambda: site.app.control.inspect(["one@test"], timeout=PATIENCE).active() == {"one@test": []})

    heard = []
    with site.app.connection() as connection:
        site.app.events.Receiver(connection, handlers={"*": heard.append}).capture(limit=1, timeout=PATIENCE)
    assert heard[0]["type"] == "worker-heartbeat"

    report, _ = site.command("report", stdout=subprocess.PIPE).communicate()
    token = re.search(r":(kv_.*)@", url)[1]
    assert "transport:kv" in report
    stats = site.app.control.inspect(["one@test"], timeout=PATIENCE).stats()
    assert token not in report + site.log("one") + str(stats)


def test_a_result_that_is_too_long_is_refused_with_its_cause(shared_cluster, make_site):
    with pytest.raises(BackendStoreError, match="1048576 bytes"):
        make_site(shared_cluster.url).app.backend.store_result("id", "x" * 2**20, "SUCCESS")
