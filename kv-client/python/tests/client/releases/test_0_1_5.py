"""A program that relies on the behaviour and the stored data that are new in release 0.1.5, which added no names.

It must run, and pass the check of types. It is never changed. What a later release adds belongs into a file of its own.
"""

import asyncio
import base64
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery

from kv_client import Client, Conflict, Invalid
from kv_client.testing import Cluster, MemoryKv

# Only a test that fails waits so long.
WAIT = 90
HOUR = 3_600


def test_threads_share_a_lock_as_in_0_1_5(kv_memory: MemoryKv) -> None:
    with kv_memory.client() as kv, ThreadPoolExecutor(max_workers=1) as other:
        lock = kv.lock(name="report", ttl=HOUR)
        with pytest.raises(Conflict), lock:
            other.submit(lock.release).result()

        guard = other.submit(lambda: lock.acquire(timeout=WAIT)).result()
        assert guard
        assert not lock.acquire(blocking=False)
        with pytest.raises(Invalid):
            lock.release()

        guard.release()
        assert kv.get(key="report") is None


def test_tasks_share_a_lock_as_in_0_1_5(kv_memory: MemoryKv) -> None:
    async def run() -> None:
        async with kv_memory.aio_client() as kv:
            lock = kv.lock(name="report", ttl=HOUR)
            with pytest.raises(Conflict):
                async with lock:
                    await asyncio.create_task(lock.release())

            guard = await asyncio.create_task(lock.acquire(timeout=WAIT))
            assert guard
            assert not await lock.acquire(blocking=False)
            with pytest.raises(Invalid):
                await lock.release()

            await guard.release()
            assert await kv.get(key="report") is None

    asyncio.run(run())


def test_celery_finishes_a_chord_whose_part_0_1_5_has_marked_as_running(shared_cluster: Cluster, name: str) -> None:
    url = shared_cluster.url
    head = '{"shape": [0], "not_before": 0, "type": "application/json", "encoding": "utf-8"}'
    body = '{"task": "total", "args": [], "kwargs": {}, "options": {"task_id": "body", "queue": "jobs"}}'
    stored = {"{c}/head": f"{head}\n{body}", "{c}/left": "1", "tasks/{only}/c/00000000": "running"}

    with Client(url, timeout=WAIT) as kv, Celery(broker=url, backend=url, set_as_current=False) as app:
        app.conf.broker_transport = "kv_client.celery.transport:Transport"
        app.conf.broker_transport_options = {"namespace": name}
        kv.put_many({f"{name}/results/chords/{key}": value for key, value in stored.items()})

        app.backend.mark_as_done(task_id="only", result=7)
        [message] = kv.topic(f"{name}.jobs").history()
        arguments, *_ = json.loads(base64.b64decode(message.json()["body"]))
        assert arguments == [[7]]
