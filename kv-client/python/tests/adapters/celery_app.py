"""The application of the tests' workers. Each run of a task adds a line to the file `KV_RUNS`."""

import ctypes
import json
import os
import signal
import time

from celery import Celery, signals
from celery.exceptions import Reject

import kv_client.celery


def make_app(url, options):
    app = Celery("tests", broker=url, backend=url, set_as_current=False)
    app.conf.update(task_acks_late=True, broker_transport_options=options, worker_prefetch_multiplier=4)

    def note(task):
        with open(os.environ["KV_RUNS"], "a") as runs:
            runs.write(json.dumps([task.request.id, task.request.hostname, time.time()]) + "\n")

    @app.task(bind=True, name="work", shared=False)
    def work(task, value=None, secs=0):
        note(task)
        time.sleep(secs)
        return value

    @app.task(bind=True, name="hold_the_gil", shared=False)
    def hold_the_gil(task, secs):
        note(task)
        ctypes.PyDLL(None).sleep(secs)

    @app.task(bind=True, name="come_twice", shared=False)
    def come_twice(task, value):
        """Acts as if its worker had died between its result and its acknowledgement."""
        note(task)
        if not task.request.delivery_info["redelivered"]:
            task.backend.mark_as_done(task.request.id, value, request=task.request)
            raise Reject(requeue=True)
        return value

    @app.task(bind=True, name="retry_once", shared=False)
    def retry_once(task, value):
        note(task)
        if task.request.retries == 0:
            time.sleep(1)
            raise task.retry(countdown=0, retry=False)
        return value

    @app.task(name="requeue", shared=False)
    def requeue():
        raise Reject(requeue=True)

    @app.task(bind=True, name="add_part", shared=False)
    def add_part(task, value):
        task.add_to_chord(work.s(value + 1))
        return value

    @app.task(name="wait_for_key", shared=False)
    def wait_for_key(key):
        with kv_client.Client(url) as kv:
            while (entry := kv.get(key)) is None:
                time.sleep(0.05)
        return entry.number()

    return app


def stop_at_handover(sender, request, **_):
    """Stops the worker as it writes this task to a pool process, so that its event loop never reads the answer."""
    if request.id != "stop-at-handover":
        return

    for process in sender.pool._pool._pool:

        def stop_and_send(*arguments, send=process.send_job_offset):
            signal.raise_signal(signal.SIGTERM)
            return send(*arguments)

        process.send_job_offset = stop_and_send


if "KV_RUNS" in os.environ:
    signals.task_received.connect(stop_at_handover)
    app = make_app(os.environ["KV_ENDPOINTS"], json.loads(os.environ["KV_OPTIONS"]))
