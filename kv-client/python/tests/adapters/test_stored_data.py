"""Checks that the adapters still read the data that releases stored. Don't update the literal keys and values."""

import base64
import hashlib
import json
import sys

import pytest
from django.conf import settings
from django.test import override_settings

from kv_client.django import Cache, LockNotOwnedError, SessionStore

HOUR = 3_600
CHORD_HEAD = (
    '{"shape": %s, "not_before": 0, "type": "application/json", "encoding": "utf-8"}\n'
    '{"task": "total", "args": [], "kwargs": {}, "options": {"task_id": "body", "queue": "jobs"}}'
)


def store_chord(kv, keys):
    kv.put_many({f"celery/results/chords/{key}": value for key, value in keys.items()})


def arguments_of_body(kv):
    [message] = kv.topic("celery.jobs").history()
    return json.loads(base64.b64decode(message.json()["body"]))[0]


@pytest.mark.parametrize(
    ("options", "key"),
    [
        ({}, "celery/results/celery-task-meta-7"),
        ({"namespace": "shop"}, "shop/results/celery-task-meta-7"),
        ({"global_keyprefix": "shop_"}, "celery/results/shop_celery-task-meta-7"),
    ],
)
def test_celery_reads_a_stored_result(app, app_kv, options, key):
    app_kv.put(key, '{"status": "SUCCESS", "result": 5, "task_id": "7"}')
    app.conf.result_backend_transport_options = options
    assert app.AsyncResult("7").result == 5


def test_celery_finishes_a_stored_chord(app, app_kv):
    app.conf.result_chord_expires = 2 * HOUR
    keys = {
        "{c}/head": CHORD_HEAD % [0, 0, 0],
        "{c}/left": "2",
        "{c}/parts/00000000": '["first", "SUCCESS", 1]',
        "tasks/{second}/c/00000001": "",
        "tasks/{third}/c/00000002": "running",
    }
    store_chord(app_kv, keys)

    app.backend.mark_as_done("third", 3)
    assert round(app_kv.ttl("celery/results/chords/{c}/parts/00000002").ttl / HOUR) == 2

    app.backend.mark_as_done("second", 2)
    assert arguments_of_body(app_kv) == [[1, 2, 3]]


def test_celery_stores_revocations_under_the_same_keys(app, app_kv):
    app.conf.broker_transport_options = {"revocation_ttl": HOUR}
    app.control.revoke("7")
    app.control.revoke_by_stamped_headers({"batch": "8"})

    for subject in [b"task 7", b"stamp batch=8"]:
        entry = app_kv.ttl(f"celery/revoked/{hashlib.sha256(subject).hexdigest()[:32]}")
        assert entry.number() > 0
        assert round(entry.ttl / HOUR) == 1


@pytest.fixture
def django_kv(kv_memory, monkeypatch):
    """The client of an in-memory store that holds Django's cache and sessions."""
    kv = kv_memory.client()
    monkeypatch.setattr(sys.modules[Cache.__module__], "client_for", lambda *_: kv)
    if not settings.configured:
        settings.configure(ALLOWED_HOSTS=["*"], SECRET_KEY="only for tests", USE_I18N=False)
    with override_settings(
        CACHES={"default": {"BACKEND": "kv_client.django.Cache"}}, SESSION_ENGINE="kv_client.django"
    ):
        yield kv


def test_django_reads_a_stored_session(django_kv):
    django_kv.put("django/:1:django.contrib.sessions.cachevisitor7", b"\x80\x05}\x8c\x04user\x8c\x03adas.")
    assert SessionStore("visitor7")["user"] == "ada"


def test_django_releases_a_stored_lock_only_with_its_token(django_kv):
    django_kv.put("django/:1:lock", b"\x80\x05\x95\x07\x00\x00\x00\x00\x00\x00\x00C\x03old\x94.")
    lock = Cache("kv://", {}).lock("lock")
    with pytest.raises(LockNotOwnedError):
        lock.do_release("other")
    assert lock.locked()

    lock.do_release("old")
    assert not lock.locked()
