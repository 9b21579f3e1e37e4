"""Django with its settings: sessions, pages, several aliases, and the calls of django-redis."""

import asyncio
import hashlib
import importlib
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
import redis.exceptions
from django.conf import settings
from django.contrib.sessions.backends.base import UpdateError
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpResponse
from django.test import RequestFactory, override_settings
from django.views.decorators.cache import cache_page
from support import until

from kv_client import Conflict, Denied, DiskFull, Invalid, Timeout, Unavailable
from kv_client.django import Cache

ENGINE_OF_DJANGO = "django.contrib.sessions.backends.cache"
TOLERANT = {"OPTIONS": {"IGNORE_EXCEPTIONS": True}}
LARGE = "x" * (1 << 20)


@pytest.fixture
def configure(kv_memory, monkeypatch):
    """Sets up aliases on a store in memory, and returns the default one."""
    kv = kv_memory.client()
    monkeypatch.setattr(sys.modules[Cache.__module__], "client_for", lambda *_: kv)
    if not settings.configured:
        settings.configure(ALLOWED_HOSTS=["*"], SECRET_KEY="only for tests", USE_I18N=False)

    def configure(engine="kv_client.django", **aliases):
        aliases = {"default": {}, **aliases}
        aliases = {alias: {"BACKEND": "kv_client.django.Cache", **params} for alias, params in aliases.items()}
        overrides.enter_context(override_settings(CACHES=aliases, SESSION_ENGINE=engine))
        return caches["default"]

    with ExitStack() as overrides:
        yield configure


@pytest.fixture
def cache(configure):
    return configure()


def session_of(key):
    return importlib.import_module(settings.SESSION_ENGINE).SessionStore(key)


def log_in():
    session = session_of(None)
    session["user"] = "ada"
    session.save()
    return session.session_key


@pytest.mark.parametrize("params", [{}, TOLERANT])
def test_an_outage_logs_nobody_out(configure, kv_memory, params):
    configure(default=params)
    key = log_in()

    def view(request):
        with pytest.raises(Unavailable):
            request.session.get("user")
        return HttpResponse(status=500)

    kv_memory.fail(Unavailable, times=None)
    assert not SessionMiddleware(view)(RequestFactory().get("/", HTTP_COOKIE=f"sessionid={key}")).cookies
    for call in (log_in, session_of(key).flush, lambda: asyncio.run(session_of(key).aget("user"))):
        with pytest.raises(Unavailable):
            call()

    kv_memory.heal()
    assert session_of(key)["user"] == "ada"


def test_the_engine_of_django_is_refused_and_its_sessions_stay_valid(configure):
    with pytest.raises(ImproperlyConfigured, match="SESSION_ENGINE"):
        configure(ENGINE_OF_DJANGO)

    configure()
    store_of_django = importlib.import_module(ENGINE_OF_DJANGO).SessionStore
    assert store_of_django(log_in())["user"] == "ada"

    old = store_of_django()
    old["user"] = "grace"
    old.save()
    assert session_of(old.session_key)["user"] == "grace"


@pytest.mark.filterwarnings("ignore:Cache key")
@pytest.mark.parametrize("key", ["unreadable", "x" * 5_000, "\udc80" * 8], ids=["unreadable", "long", "surrogates"])
def test_a_bad_session_begins_anew(cache, kv_memory, key):
    kv_memory.client().put("django/:1:django.contrib.sessions.cacheunreadable", b"\x80\x05nonsense")
    session = session_of(key)
    assert session.load() == {}
    assert session.session_key is None


def test_a_save_does_not_undo_a_concurrent_logout(cache, monkeypatch):
    key = log_in()
    session = session_of(key)
    session["cart"] = "tea"
    put = cache._kv.put

    def log_out_and_put(*arguments, **options):
        session_of(key).flush()
        return put(*arguments, **options)

    monkeypatch.setattr(cache._kv, "put", log_out_and_put)
    with pytest.raises(UpdateError):
        session.save()
    assert not session.exists(key)


def test_a_session_that_grows_too_large_stays_as_it_was(cache):
    session = session_of(log_in())
    session["cart"] = LARGE
    with pytest.raises(Invalid):
        session.save()
    assert session_of(session.session_key).load() == {"user": "ada"}


def test_a_large_page_is_served(cache, caplog):
    view = cache_page(60)(lambda _: HttpResponse(LARGE))
    assert view(RequestFactory().get("/")).text == LARGE
    assert "not cached" in caplog.text


def test_a_large_value_leaves_no_stale_one(cache):
    cache.set_many({"set": 1, "many": 1, "add": 1})
    assert not cache.set("set", LARGE)
    assert not cache.add("add", LARGE)
    assert cache.set_many({"many": LARGE, "small": 2}) == ["many"]
    assert cache.get_or_set("new", LARGE) == LARGE
    assert cache.get_many(["set", "many", "add", "small", "new"]) == {"add": 1, "small": 2}


@pytest.mark.filterwarnings("ignore:Cache key")
def test_keys_of_any_length_stay_apart(cache):
    values = {"é" * 5_000 + "a": 1, "é" * 5_000 + "b": 2}
    cache.set_many(values)
    assert cache.get_many(values) == values
    assert cache.delete_pattern("é*") == 2


@pytest.mark.parametrize("error", [Unavailable, DiskFull])
def test_only_a_tolerant_alias_serves_pages_without_kv(configure, kv_memory, caplog, error):
    cache = configure(default=TOLERANT, strict={})
    kv_memory.fail(error, times=None)
    assert cache_page(60)(lambda _: HttpResponse("tea"))(RequestFactory().get("/")).text == "tea"
    assert cache.get_many(["a"]) == {}
    assert cache.set_many({"a": 1}) == ["a"]
    assert "IGNORE_EXCEPTIONS" in caplog.text

    for call in (cache.lock("a").acquire, lambda: caches["strict"].get("a")):
        with pytest.raises(error):
            call()


def test_the_global_setting_of_django_redis_is_the_default(configure, kv_memory):
    configure()
    kv_memory.fail(Unavailable, times=None)
    with override_settings(DJANGO_REDIS_IGNORE_EXCEPTIONS=True):
        assert Cache("", {}).get("a") is None
        with pytest.raises(Unavailable):
            Cache("", {"OPTIONS": {"IGNORE_EXCEPTIONS": False}}).get("a")


class OwnCache(Cache):
    pass


def test_a_subclass_refuses_the_engine_of_django(configure):
    with pytest.raises(ImproperlyConfigured, match="SESSION_ENGINE"):
        configure(ENGINE_OF_DJANGO, default={"BACKEND": f"{__name__}.OwnCache"})


def test_a_missing_right_is_never_ignored(configure, kv_memory):
    kv_memory.fail(Denied)
    with pytest.raises(Denied):
        configure(default=TOLERANT).get("a")


def hash_key(key, prefix, version):
    return f"{prefix}.{version}.{hashlib.sha256(key.encode()).hexdigest()}"


def hash_all(*parts):
    return hashlib.sha256(repr(parts).encode()).hexdigest()


ALIASES = {
    "default": {},
    "shop": {"KEY_PREFIX": "shop"},
    "longer": {"KEY_PREFIX": "shop2"},
    "nested": {"KEY_PREFIX": "shop:7"},
    "wildcard": {"KEY_PREFIX": "s*"},
    "named version": {"KEY_PREFIX": "blog", "VERSION": "spring"},
    "below": {"OPTIONS": {"prefix": "django/below/"}},
    "hashed key": {"KEY_PREFIX": "pages", "KEY_FUNCTION": hash_key},
    "all hashed": {"KEY_FUNCTION": hash_all},
}


@pytest.mark.parametrize("cleared", ALIASES)
def test_clear_empties_all_versions_of_one_alias(configure, cleared):
    configure(**ALIASES)
    for alias in ALIASES:
        caches[alias].set("a", 1)
        caches[alias].set("a", 1, version=2)

    with warnings.catch_warnings(action="error", category=RuntimeWarning):
        caches[cleared].clear()
    for version in (None, 2):
        assert [alias for alias in ALIASES if not caches[alias].has_key("a", version)] == [cleared]


def test_clear_empties_named_versions(configure):
    cache = configure(default={"KEY_PREFIX": "shop"})
    cache.set("a", 1, version="v2")
    cache.clear()
    assert not cache.has_key("a", "v2")


def test_clear_spares_another_site(configure):
    cache = configure(default={"KEY_PREFIX": "shop"})
    other = Cache("", {"KEY_PREFIX": "shop:eu"})
    other.set("a", 1)
    cache.clear()
    assert other.get("a") == 1


def test_clear_warns_of_aliases_that_share_their_keys(configure):
    with pytest.warns(RuntimeWarning, match="default, twin"):
        configure("django.contrib.sessions.backends.signed_cookies", twin={}).clear()


def test_clear_spares_the_sessions_of_an_alias_that_shares_its_keys(configure):
    configure(pages={})
    key = log_in()
    with pytest.raises(ImproperlyConfigured, match=r"default, pages.*nothing was cleared"):
        caches["pages"].clear()
    assert session_of(key)["user"] == "ada"


def test_no_warning_names_a_key(cache, kv_memory, caplog):
    key = "secret-key"
    cache.set(key, LARGE)
    with pytest.raises(ZeroDivisionError), cache.lock(key):
        cache.delete(key)
        raise ZeroDivisionError
    kv_memory.client().put(f"django/:1:django.contrib.sessions.cache{key}", "nonsense")
    session_of(key).load()

    assert len(caplog.records) == 3
    assert key not in caplog.text


def test_a_location_may_list_the_nodes(shared_cluster, secure_cluster, name):
    addresses = shared_cluster.url.removeprefix("kv://").split(",")
    urls = [f"kv://{address}" for address in addresses]
    for location in (addresses, urls, tuple(urls), ",".join(urls), ";".join(urls), [secure_cluster.url] * 2):
        assert Cache(location, {}).get(name) is None

    with pytest.raises(ImproperlyConfigured, match="differ"):
        Cache([f"kv://{user}:token@{addresses[0]}" for user in ("ada", "bob")], {})


@pytest.mark.parametrize(
    ("pattern", "matches"),
    [
        ("a", ["a"]),
        ("a*", ["a", "a*", "a.", "a1", "a22"]),
        ("*1", ["a1", "b1"]),
        ("a??", ["a22"]),
        ("a.", ["a."]),
        (r"a\*", ["a*"]),
        ("[a-c]1", ["a1", "b1"]),
        ("[^a]1", ["b1"]),
        ("a[", []),
    ],
)
def test_patterns_are_those_of_redis(configure, pattern, matches):
    cache = configure(default={"KEY_PREFIX": "s*"}, other={"KEY_PREFIX": "shop"})
    values = dict.fromkeys(["a", "a*", "a.", "a1", "a22", "b1"], 1)
    cache.set_many(values)
    cache.set_many(values, version=2)
    caches["other"].set_many(values)

    assert cache.keys(pattern) == matches
    assert cache.delete_pattern(pattern) == len(matches)
    assert cache.get_many(values).keys() == values.keys() - matches
    assert cache.delete_pattern("*", version=2) == len(values)
    assert cache.delete_pattern("*", prefix="shop") == len(values)


def test_a_pattern_may_match_many_keys(cache):
    cache.set_many({f"a{number}": 1 for number in range(2_100)})
    assert cache.delete_pattern("a*", itersize=10) == 2_100


def test_a_pattern_is_refused_for_hashed_keys(configure):
    with pytest.raises(ImproperlyConfigured, match="KEY_FUNCTION"):
        configure(default={"KEY_FUNCTION": hash_key}).delete_pattern("a*")


def test_the_conditions_and_times_of_django_redis(cache):
    assert cache.ttl("a") == 0
    assert not cache.set("a", 1, xx=True)
    assert cache.set("a", 2, nx=True, timeout=None)
    assert not cache.set("a", 3, nx=True)
    assert cache.ttl("a") is None

    assert cache.expire("a", timedelta(hours=1))
    assert cache.ttl("a") == pytest.approx(3_600, abs=100)
    assert cache.pexpire("a", 500_000)
    assert cache.pttl("a") == pytest.approx(500_000, abs=100_000)
    assert cache.persist("a")
    assert cache.ttl("a") is None
    assert cache.expire_at("a", datetime(2000, 1, 1, tzinfo=UTC))
    assert cache.incr("a", ignore_key_check=True) == 1
    assert cache.delete_many(["a", "b"]) == 1


def test_threads_take_turns_with_a_lock(cache):
    lock = cache.lock("lock", sleep=0.001)

    def add(_):
        with lock:
            cache.set("sum", cache.get("sum", 0) + 1)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(add, range(40)))
    assert cache.get("sum") == 40
    assert not lock.locked()


def test_a_lock_is_held_without_a_variable_until_its_timeout(cache, kv_memory):
    assert cache.lock("a", timeout=600).acquire(blocking=False)
    assert not cache.lock("a").acquire(blocking=False)
    with pytest.raises(redis.exceptions.LockError), cache.lock("a", blocking_timeout=0.01):
        pass

    kv_memory.advance(600)
    assert cache.lock("a").acquire(blocking=False)


def test_a_former_holder_leaves_the_lock_alone(cache, kv_memory):
    lock = cache.lock("a", timeout=600)
    lock.acquire()
    lock.extend(600)
    kv_memory.advance(900)
    assert lock.owned()

    kv_memory.advance(400)
    with cache.lock("a", blocking=False) as successor:
        for call in (lock.reacquire, lock.release):
            with pytest.raises(Conflict):
                call()
        assert successor.owned()


def test_a_lock_survives_a_lost_answer_and_a_failed_release(cache, kv_memory):
    lock = cache.lock("a", thread_local=False)
    kv_memory.fail(Timeout, only="puts", after_the_fact=True)
    assert lock.acquire()

    kv_memory.fail(Unavailable, only="deletes")
    with pytest.raises(Unavailable):
        lock.release()
    with ThreadPoolExecutor() as threads:
        threads.submit(lock.release).result()
    assert not lock.locked()


@pytest.mark.parametrize("timeout", [None, 86_400])
def test_a_new_version_keeps_the_timeout(cache, timeout):
    cache.set("a", "tea", timeout)
    assert cache.incr_version("a") == 2
    assert asyncio.run(cache.aincr_version("a", version=2)) == 3
    assert [cache.get("a", version=version) for version in (1, 2, 3)] == [None, None, "tea"]
    assert cache.ttl("a", version=3) == pytest.approx(timeout, abs=600)


def test_a_new_version_without_room_loses_no_value(configure, kv_memory):
    cache = configure(default=TOLERANT)
    cache.set("a", "tea")
    kv_memory.fail(DiskFull, only="puts")
    with pytest.raises(DiskFull):
        cache.incr_version("a")
    assert cache.get("a") == "tea"


@pytest.mark.parametrize("ignore_key_check", [False, True])
@pytest.mark.parametrize("default", [3_600, None])
def test_a_counter_that_expires_inside_incr_gets_no_longer_life(
    configure, kv_memory, monkeypatch, default, ignore_key_check
):
    cache = configure(default={"TIMEOUT": default})
    cache.set("hits", 7, timeout=100)
    increment = cache._kv.increment

    def expire_and_increment(*arguments, **options):
        kv_memory.advance(100)
        return increment(*arguments, **options)

    monkeypatch.setattr(cache._kv, "increment", expire_and_increment)
    assert cache.incr("hits", ignore_key_check=ignore_key_check) == 1
    kv_memory.advance(101)
    assert cache.get("hits") is None


@pytest.mark.parametrize(("error", "only"), [(Unavailable, None), (DiskFull, "puts")])
def test_calls_have_a_short_timeout_until_an_ignored_outage_ends(configure, kv_memory, monkeypatch, error, only):
    cache = configure(default=TOLERANT, second=TOLERANT, strict={})
    timeouts = []
    monkeypatch.setattr(cache._kv, "get", lambda _, timeout=None: timeouts.append(timeout))

    def timeout_of(read):
        read("a")
        return timeouts.pop()

    kv_memory.fail(error, only=only, times=None)
    assert not cache.set("a", 1)
    assert timeout_of(caches["second"].get) == pytest.approx(0.1)
    assert timeout_of(caches["strict"].get) is None
    assert timeout_of(session_of("visitor7").get) is None

    kv_memory.heal()
    assert cache.set("a", 2)
    until(lambda: timeout_of(cache.get) is None)
    assert kv_memory.client().count("django/").keys == 1


@pytest.mark.parametrize("method", ["incr", "incr_version"])
def test_an_increment_fails_quickly_in_a_known_outage(configure, kv_memory, monkeypatch, method):
    cache = configure(default=TOLERANT)
    read = Mock(wraps=cache._kv.ttl)
    monkeypatch.setattr(cache._kv, "ttl", read)
    kv_memory.fail(Unavailable, times=None)
    for _ in range(2):
        with pytest.raises(Unavailable):
            getattr(cache, method)("hits")
    assert [call.kwargs["timeout"] for call in read.call_args_list] == [None, 0.1]
