"""A program that uses the adapters of release 0.1.3 by their names and settings, and finds their data in its places.

It must run, and pass the check of types. It is never changed. What a later release adds belongs into a file of its own.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import fsspec
import limits
import limits.aio.strategies
import pytest
from celery import Celery
from django.core.cache import CacheHandler

import kv_client.celery
import kv_client.limits
from kv_client import Client
from kv_client.celery.backend import Backend
from kv_client.celery.transport import Transport
from kv_client.django import Cache
from kv_client.fsspec import BlobFile, BlobFileSystem
from kv_client.testing import Cluster

# Only a test that fails waits so long.
WAIT = 90


@pytest.fixture
def url(shared_cluster: Cluster) -> str:
    return shared_cluster.url


@pytest.fixture
def kv(url: str) -> Iterator[Client]:
    with Client(url, timeout=WAIT) as client:
        yield client


def test_celery_takes_the_options_of_0_1_3_for_its_broker(url: str, kv: Client, name: str) -> None:
    times = {"visibility": 45, "hold": 600, "lease": 20}
    queue_options = {"partitions": 2, "max_bytes": 1 << 20, "max_attempts": 3}
    app = Celery(broker=url, set_as_current=False)
    app.conf.broker_transport_options = {"namespace": name, **times, **queue_options}

    with app, app.connection_for_write() as connection:
        assert isinstance(connection.transport, Transport)
        # The times show only when a worker dies or hangs, so the transport is asked for them.
        assert {option: getattr(connection.transport.queues, option) for option in times} == times
        app.send_task("add", (2, 3), queue="jobs", connection=connection)

    status = kv.topic(f"{name}.jobs").describe()
    assert status.groups["workers"].waiting == 1
    assert status.options.items() >= queue_options.items()


@pytest.mark.parametrize("setting", ["broker_transport_options", "result_backend_transport_options"])
def test_celery_reads_the_results_of_0_1_3(url: str, kv: Client, name: str, setting: str) -> None:
    kv.put(f"{name}/results/celery-task-meta-7", '{"status": "SUCCESS", "result": 5, "task_id": "7"}')
    app = Celery(backend=url, set_as_current=False)
    app.conf[setting] = {"namespace": name}

    with app:
        assert isinstance(app.backend, Backend)
        assert app.AsyncResult("7").get(timeout=WAIT) == 5


@pytest.mark.parametrize(("options", "prefix"), [({}, "django/"), ({"prefix": "site/"}, "site/")])
def test_django_takes_the_settings_of_0_1_3(url: str, kv: Client, name: str, options: Any, prefix: str) -> None:
    cache = CacheHandler({"default": {"BACKEND": "kv_client.django.Cache", "LOCATION": url, "OPTIONS": options}})
    assert isinstance(cache["default"], Cache)

    kv.put(f"{prefix}:1:{name}/number", "7")
    kv.put(f"{prefix}:1:{name}/pickled", b"\x80\x05\x88.")
    assert cache["default"].incr(f"{name}/number") == 8
    assert cache["default"].get(f"{name}/pickled") is True


@pytest.mark.parametrize(("options", "prefix"), [({}, "limits/"), ({"prefix": "rates/"}, "rates/")])
def test_limits_takes_the_schemes_of_0_1_3(url: str, kv: Client, name: str, options: Any, prefix: str) -> None:
    kv.put(f"{prefix}{name}", "2")
    blocking = limits.storage.storage_from_string(url, wrap_exceptions=True, **options)
    assert isinstance(blocking, kv_client.limits.Storage)
    assert blocking.incr(name, 3_600) == 3

    asynchronous = limits.storage.storage_from_string(f"async+{url}", wrap_exceptions=True, **options)
    assert isinstance(asynchronous, kv_client.limits.AsyncStorage)
    assert asyncio.run(asynchronous.incr(name, 3_600)) == 4

    limit = limits.parse("1/year")
    assert limits.strategies.SlidingWindowCounterRateLimiter(blocking).hit(limit, name)
    assert asyncio.run(limits.aio.strategies.SlidingWindowCounterRateLimiter(asynchronous).hit(limit, f"{name}/other"))


def test_fsspec_takes_the_protocol_of_0_1_3(url: str, kv: Client, name: str) -> None:
    files = fsspec.filesystem("kvblob", url=url)
    assert isinstance(files, BlobFileSystem)
    with files.open(f"kvblob://{name}/2027/january.csv", "xb") as file:
        assert isinstance(file, BlobFile)
        file.write(b"tea,3")

    blob = kv.blobs(name).head("2027/january.csv")
    assert blob is not None
    details = {"size": 5, "mtime": blob.modified, "sha256": blob.sha256.hex(), "revision": blob.revision}
    assert files.info(f"{name}/2027/january.csv").items() >= details.items()


def test_a_bare_url_of_0_1_3_stands_for_the_variable(url: str, name: str) -> None:
    # The adapters keep their client for a URL until the process ends, so this needs a process of its own.
    script = f"from kv_client.django import Cache; print(Cache('kv://', {{}}).add('{name}', 1))"
    environment = {**os.environ, "KV_ENDPOINTS": url}
    assert subprocess.check_output([sys.executable, "-c", script], env=environment, text=True) == "True\n"
