"""A program that uses the names, settings and stored data that the adapters gained in release 0.1.4.

It must run, and pass the check of types. It is never changed. What a later release adds belongs into a file of its own.
"""

import asyncio
import base64
import gzip
import hashlib
import json
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import fsspec
import limits
import pytest
from celery import Celery
from django.conf import settings
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.cache import caches
from django.test import override_settings

import kv_client.limits
from kv_client import Client, KvError
from kv_client.django import Cache, Lock, LockError, LockNotOwnedError, SessionStore
from kv_client.testing import Cluster

# An adapter only warns of an option that it does not know.
pytestmark = pytest.mark.filterwarnings("error:.*ignores:RuntimeWarning")

# Only a test that fails waits so long.
WAIT = 90
HOUR = 3_600


@pytest.fixture
def url(shared_cluster: Cluster) -> str:
    return shared_cluster.url


@pytest.fixture
def kv(url: str) -> Iterator[Client]:
    with Client(url, timeout=WAIT) as client:
        yield client


@pytest.fixture
def app(url: str, name: str) -> Iterator[Any]:
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        app.conf.broker_transport = "kv_client.celery.transport:Transport"
        app.conf.broker_transport_options = {"namespace": name, "revocation_ttl": HOUR}
        app.conf.result_backend_transport_options = {"global_keyprefix": "shop_", "result_chord_ordered": True}
        app.conf.result_chord_expires = 2 * HOUR
        yield app


@pytest.fixture
def cache(url: str, name: str) -> Iterator[Cache]:
    if not settings.configured:
        settings.configure(ALLOWED_HOSTS=["*"], SECRET_KEY="only for tests", USE_I18N=False)

    nodes = [f"kv://{address}" for address in url.removeprefix("kv://").split(",")]
    options = {"prefix": f"{name}/", "timeout": WAIT}
    alias = {"BACKEND": "kv_client.django.Cache", "LOCATION": nodes, "OPTIONS": options}
    with override_settings(CACHES={"default": alias}, SESSION_ENGINE="kv_client.django"):
        yield caches["default"]


def hours(seconds: float | None) -> int:
    assert seconds is not None
    return round(seconds / HOUR)


def test_celery_finds_the_scheme_of_0_1_4_without_an_import(url: str) -> None:
    script = f"from celery import Celery; print(type(Celery(broker={url!r}).connection().transport).__module__)"
    assert subprocess.check_output([sys.executable, "-c", script], text=True).startswith("kv_client.")


def test_celery_keeps_revocations_as_in_0_1_4(app: Any, kv: Client, name: str) -> None:
    app.control.revoke(task_id="7")
    app.control.revoke_by_stamped_headers(headers={"batch": "8"})

    for subject in [b"task 7", b"stamp batch=8"]:
        entry = kv.ttl(f"{name}/revoked/{hashlib.sha256(subject).hexdigest()[:32]}")
        assert entry is not None
        assert entry.number() > 0
        assert hours(entry.ttl) == 1


def test_celery_finishes_a_chord_of_0_1_4(app: Any, kv: Client, name: str) -> None:
    head = '{"shape": [0, 0, 0], "not_before": 0, "type": "application/json", "encoding": "utf-8"}'
    body = '{"task": "total", "args": [], "kwargs": {}, "options": {"task_id": "body", "queue": "jobs"}}'
    stored = {
        "{c}/head": f"{head}\n{body}",
        "{c}/left": "2",
        "{c}/parts/00000000": '["first", "SUCCESS", 1]',
        "tasks/{second}/c/00000001": "",
        "tasks/{third}/c/00000002": "",
    }
    kv.put_many({f"{name}/results/chords/{key}": value for key, value in stored.items()})

    app.backend.mark_as_done("third", 3)
    [part] = kv.scan(f"{name}/results/chords/{{c}}/parts/00000002")
    assert hours(part.ttl) == 2

    app.backend.mark_as_done("second", 2)
    [message] = kv.topic(f"{name}.jobs").history()
    arguments, *_ = json.loads(base64.b64decode(message.json()["body"]))
    assert arguments == [[1, 2, 3]]


def test_celery_reports_the_states_of_a_result_as_in_0_1_4(app: Any, kv: Client, name: str) -> None:
    kv.put(f"{name}/results/shop_celery-task-meta-7", '{"status": "SUCCESS", "result": 5, "task_id": "7"}')
    messages: list[Any] = []
    assert app.AsyncResult("7").get(timeout=WAIT, on_message=messages.append) == 5
    assert [message["status"] for message in messages] == ["SUCCESS"]


@pytest.mark.usefixtures("cache")
def test_django_reads_the_sessions_of_0_1_4(kv: Client, name: str) -> None:
    assert SessionMiddleware(lambda _: None).SessionStore is SessionStore
    kv.put(f"{name}/:1:django.contrib.sessions.cachevisitor7", b"\x80\x05}\x8c\x04user\x8c\x03adas.")
    session = SessionStore(session_key="visitor7")
    assert session["user"] == "ada"

    session["user"] = "bob"
    session.save(must_create=False)
    assert asyncio.run(session.aload()) == {"user": "bob"}
    session["user"] = "eve"
    asyncio.run(session.asave(must_create=False))
    assert session.load() == {"user": "eve"}


def test_django_has_the_writes_and_patterns_of_0_1_4(cache: Cache) -> None:
    assert not cache.set(key="a", value=1, xx=True)
    assert cache.set(key="a", value=1, timeout=HOUR, version=1, nx=True)
    assert cache.incr(key="b", delta=2, version=1, ignore_key_check=True) == 2
    assert cache.incr_version(key="b", delta=1, version=1) == 2
    assert asyncio.run(cache.aincr_version(key="b", delta=1, version=2)) == 3

    assert cache.keys(search="*", version=1) == ["a"]
    assert list(cache.iter_keys(search="[ab]", itersize=10, version=3)) == ["b"]
    assert cache.delete_pattern(pattern="?", version=3, prefix="", itersize=10) == 1
    assert cache.delete_many(keys=["a", "b"], version=1) == 1


def test_django_has_the_timeouts_of_0_1_4(cache: Cache) -> None:
    cache.set(key="a", value=1)
    assert cache.expire(key="a", timeout=timedelta(hours=1), version=1)
    assert hours(cache.ttl(key="a", version=1)) == 1
    assert cache.pexpire(key="a", timeout=2_000 * HOUR, version=1)
    assert cache.pttl(key="a", version=1) == pytest.approx(2_000 * HOUR, rel=0.1)

    now = datetime.now(UTC)
    assert cache.expire_at(key="a", when=now + timedelta(hours=3), version=1)
    assert hours(cache.ttl(key="a")) == 3
    assert cache.pexpire_at(key="a", when=1_000 * (now.timestamp() + 4 * HOUR), version=1)
    assert hours(cache.ttl(key="a")) == 4

    assert cache.persist(key="a", version=1)
    assert cache.ttl(key="a") is None


def test_django_has_the_locks_of_0_1_4(cache: Cache, kv: Client, name: str) -> None:
    kv.put(f"{name}/:1:lock", b"\x80\x05\x95\x07\x00\x00\x00\x00\x00\x00\x00C\x03old\x94.")
    lock: Lock = cache.lock(
        key="lock", version=1, timeout=HOUR, sleep=0.01, blocking=False, blocking_timeout=WAIT, thread_local=False
    )
    assert lock.locked()
    with pytest.raises(LockError), lock:
        pass
    with pytest.raises(LockNotOwnedError):
        lock.do_release(expected_token="other")
    lock.do_release(expected_token="old")

    assert lock.acquire(sleep=0.01, blocking=True, blocking_timeout=WAIT, token="new")
    assert lock.extend(additional_time=HOUR, replace_ttl=False)
    assert lock.reacquire()
    lock.release()
    with lock as held:
        assert held.owned()


@pytest.mark.usefixtures("cache")
def test_django_ignores_an_outage_by_the_settings_of_0_1_4() -> None:
    with Cluster(1, shards=1) as cluster:
        cluster.kill(1)

        def read(**options: bool) -> Any:
            return Cache(server=cluster.url, params={"OPTIONS": {"timeout": 0.1, **options}}).get(key="a", default=7)

        with pytest.raises(KvError):
            read()
        assert read(IGNORE_EXCEPTIONS=True) == 7
        with override_settings(DJANGO_REDIS_IGNORE_EXCEPTIONS=True):
            assert read() == 7


def test_limits_takes_the_options_of_0_1_4(url: str, kv: Client, name: str) -> None:
    kv.put(f"limits/key_prefix=shop%2Feu/{name}", "2")
    blocking = limits.storage.storage_from_string(url, key_prefix="shop/eu", timeout=WAIT)
    assert isinstance(blocking, kv_client.limits.Storage)
    assert blocking.incr(key=name, expiry=HOUR) == 3

    asynchronous = limits.storage.storage_from_string(f"async+{url}", key_prefix="shop/eu", timeout=WAIT)
    assert isinstance(asynchronous, kv_client.limits.AsyncStorage)
    assert asyncio.run(asynchronous.incr(key=name, expiry=HOUR)) == 4


def test_fsspec_takes_the_options_of_0_1_4(url: str, kv: Client, name: str) -> None:
    files = fsspec.filesystem("kvblob", endpoints=url, timeout=WAIT)
    with files.open(path=f"{name}/draft", mode="wt", block_size=None, cache_options=None, compression="gzip") as file:
        file.write("tea,3")

    with files.transaction:
        files.mv(path1=f"{name}/draft", path2=f"{name}/final", recursive=False, maxdepth=None)
        assert kv.blobs(name).head("final") is None
    assert gzip.decompress(files.cat_file(f"{name}/final")) == b"tea,3"
