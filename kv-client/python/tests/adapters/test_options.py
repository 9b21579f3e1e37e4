"""Checks the adapters' documented options and methods that no scenario in the other files uses."""

import time

import fsspec
import pytest

import kv_client
from kv_client.django import Cache


def test_the_broker_options_configure_celery_queues(app, app_kv):
    times = {"visibility": 45, "hold": 600, "lease": 20}
    queue_options = {"partitions": 2, "max_bytes": 1 << 20, "max_attempts": 3}
    app.conf.broker_transport_options = {**times, **queue_options}

    with app.connection_for_write() as connection:
        # The times only have an effect when a worker dies or hangs, so read them from the transport.
        assert {option: getattr(connection.transport.queues, option) for option in times} == times
        app.send_task("add", (2, 3), queue="jobs", connection=connection)
    assert app_kv.topic("celery.jobs").describe().options.items() >= queue_options.items()


def test_django_iterates_over_keys_and_sets_a_deadline_in_milliseconds(shared_cluster, name):
    cache = Cache(shared_cluster.url, {"OPTIONS": {"prefix": f"{name}/"}})
    cache.set("a", 1)
    cache.set("b", 2, version=3)
    assert list(cache.iter_keys("[ab]", itersize=10, version=3)) == ["b"]

    assert cache.pexpire_at("a", 1_000 * (time.time() + 36_000))
    assert cache.ttl("a") == pytest.approx(36_000, rel=0.1)


def test_fsspec_reports_the_details_of_a_blob(shared_cluster, name):
    with kv_client.Client(shared_cluster.url) as kv:
        blob = kv.blobs(name).put("2027/january.csv", b"tea,3")

    files = fsspec.filesystem("kvblob", url=shared_cluster.url)
    details = {"size": 5, "mtime": blob.modified, "sha256": blob.sha256.hex(), "revision": blob.revision}
    assert files.info(f"{name}/2027/january.csv").items() >= details.items()
