"""Django, limits and fsspec: their stored formats, their rights, and what their suites leave out."""

import asyncio
import errno
import gc
import pickle
import time

import fsspec
import limits
import pytest
from support import add_user, finish, start_script

import kv_client
import kv_client.limits
from kv_client import Denied, Unavailable
from kv_client.django import Cache


@pytest.fixture
def kv(shared_cluster):
    return kv_client.Client(shared_cluster.url)


def test_django_stores_counters_and_pickles(shared_cluster, kv, name):
    cache = Cache(shared_cluster.url, {"OPTIONS": {"prefix": f"{name}/"}})
    cache.set_many({"int": -7, "bool": True, "long": 2**63}, timeout=None)
    kv.put(f"{name}x", "of another")

    stored = {entry.key.decode().removeprefix(name): entry.value for entry in kv.scan(f"{name}/")}
    assert stored == {"/:1:int": b"-7", "/:1:bool": b"\x80\x05\x88.", "/:1:long": pickle.dumps(2**63, 5)}
    assert cache.get("bool") is True

    cache.clear()
    assert [entry.value for entry in kv.scan(name)] == [b"of another"]


def test_django_counts_atomically_also_with_asyncio(shared_cluster, kv, name):
    cache = Cache(shared_cluster.url, {})
    cache.set(name, 0, timeout=None)

    async def add():
        await asyncio.gather(*(cache.aincr(name) for _ in range(20)))

    asyncio.run(add())
    assert cache.get(name) == 20
    assert kv.ttl(f"django/:1:{name}").ttl is None


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_of_four_processes_exactly_the_limit_passes(shared_cluster, name, strategy):
    script = """
        import os, sys, limits, kv_client.limits
        limiter = limits.strategies.STRATEGIES[sys.argv[1]](limits.storage.storage_from_string("kv://"))
        print(sum(limiter.hit(limits.parse("100/year"), sys.argv[2]) for _ in range(50)))
    """
    processes = [start_script(script, shared_cluster.url, strategy, name) for _ in range(4)]
    assert sum(int(finish(process)) for process in processes) == 100


def test_both_storages_of_limits_share_their_keys(shared_cluster, kv, name):
    limit = limits.parse("2/year")
    blocking = limits.storage.storage_from_string(shared_cluster.url, prefix=f"{name}/")
    for_asyncio = limits.storage.storage_from_string(f"async+{shared_cluster.url}", prefix=f"{name}/")

    for strategy in ("fixed-window", "sliding-window-counter"):
        assert limits.strategies.STRATEGIES[strategy](blocking).hit(limit, "ada")
        limiter = limits.aio.strategies.STRATEGIES[strategy](for_asyncio)
        assert [asyncio.run(limiter.hit(limit, "ada")) for _ in range(2)] == [True, False]

    period = int(time.time()) // limit.get_expiry()
    stored = {entry.key.decode().removeprefix(name): entry.number() for entry in kv.scan(f"{name}/")}
    assert stored == {"/LIMITER/ada/2/1/year": 3, f"/{{LIMITER/ada/2/1/year}}/{period}": 2}

    assert limits.strategies.FixedWindowRateLimiter(blocking).hit(limit, "\udc80" * 5_000)
    assert blocking.check()
    assert blocking.reset() == 3


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_each_key_prefix_of_limits_has_its_own_counters(shared_cluster, name, strategy):
    limit = limits.parse("1/year")
    applications = [{}, {"key_prefix": "shop"}, {"key_prefix": "shop/eu"}, {"key_prefix": "shop2"}]
    storages = [kv_client.limits.Storage(shared_cluster.url, prefix=f"{name}/", **options) for options in applications]

    def hit_all():
        return [limits.strategies.STRATEGIES[strategy](storage).hit(limit, "ada") for storage in storages]

    assert hit_all() == [True, True, True, True]
    assert storages[0].reset() == 1
    assert hit_all() == [True, False, False, False]

    for_asyncio = kv_client.limits.AsyncStorage(f"async+{shared_cluster.url}", prefix=f"{name}/", key_prefix="shop")
    assert asyncio.run(for_asyncio.reset()) == 1
    assert hit_all() == [False, True, False, False]


def test_limits_stores_a_key_prefix_within_its_rights(shared_cluster, kv, name):
    kv_client.limits.Storage(shared_cluster.url, key_prefix="shop/eu").incr(name, 3_600)
    assert kv.get(f"limits/key_prefix=shop%2Feu/{name}").number() == 1


def test_limits_never_resets_the_whole_store(shared_cluster):
    with pytest.raises(kv_client.Invalid):
        kv_client.limits.Storage(shared_cluster.url, prefix="").reset()


ADAPTERS = {
    "django": lambda url, **options: Cache(url, {"OPTIONS": options}).get,
    "limits": lambda url, **options: limits.storage.storage_from_string(url, **options).get,
    "fsspec": lambda url, **options: fsspec.filesystem("kvblob", url=url, **options).exists,
}


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("option", ["password", "endpoint", "PREFIX"])
def test_an_unknown_option_is_refused(shared_cluster, adapter, option):
    with pytest.raises(kv_client.Invalid, match=f"no option `{option}`.*timeout") as caught:
        ADAPTERS[adapter](shared_cluster.url, **{option: "secret"})
    assert "secret" not in str(caught.value)


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize(
    ("adapter", "options"),
    [
        ("django", {"CLIENT_CLASS": "django_redis.client.DefaultClient", "SOCKET_TIMEOUT": 5, "MAX_ENTRIES": 1_000}),
        ("limits", {"socket_connect_timeout": 30, "password": None}),
        ("fsspec", {"asynchronous": True, "anon": True, "block_size": 1 << 20, "skip_instance_cache": True}),
    ],
)
def test_a_harmless_option_of_another_backend_is_accepted(shared_cluster, adapter, options):
    assert not ADAPTERS[adapter](shared_cluster.url, **options)("absent/key")


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("option", ["ssl", "TLS", "ssl_ca_certs"])
def test_an_option_for_encryption_is_never_ignored(shared_cluster, adapter, option):
    with pytest.raises(kv_client.Invalid, match=f"remove `{option}`"):
        ADAPTERS[adapter](shared_cluster.url, **{option: "ca.pem"})


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_the_option_timeout_reaches_the_client(shared_cluster, adapter):
    with pytest.raises(kv_client.Invalid):
        ADAPTERS[adapter](shared_cluster.url, timeout=-1)
    assert not ADAPTERS[adapter](shared_cluster.url, timeout=60)("absent/key")


@pytest.fixture
def files(shared_cluster):
    return fsspec.filesystem("kvblob", url=shared_cluster.url)


def test_a_file_appears_whole_or_not_at_all(files, kv, name):
    path = f"kvblob://{name}/a/b"
    with files.open(path, "wb", block_size=10) as file:
        file.write(b"more than one block")
        assert not files.exists(path)
    assert kv.blobs(name).get("a/b").readall() == b"more than one block"

    with pytest.raises(ZeroDivisionError), files.open(path, "wb", block_size=1) as file:
        file.write(b"half")
        raise ZeroDivisionError
    with pytest.warns(RuntimeWarning, match="the old file stays"):
        files.open(path, "wb", block_size=1).write(b"forgotten")
        gc.collect()
    with pytest.raises(ZeroDivisionError), files.transaction:
        files.write_text(path, "rolled back")
        raise ZeroDivisionError
    assert files.cat_file(path, -5) == b"block"

    with files.transaction:
        files.write_text(path, "committed")
    assert files.read_text(path) == "committed"


def test_of_two_exclusive_writers_one_wins(files, name):
    one, other = (files.open(f"{name}/a", "xb") for _ in range(2))
    one.close()
    with pytest.raises(FileExistsError):
        other.close()
    with pytest.raises(NotImplementedError, match="written whole"):
        files.open(f"{name}/a", "ab")


def test_a_reader_never_mixes_two_blobs(files, name):
    files.pipe(f"{name}/a", b"old old")
    with files.open(f"{name}/a", cache_type="none") as file:
        assert file.read(3) == b"old"
        files.pipe(f"{name}/a", b"new new")
        with pytest.raises(OSError, match="replaced") as caught:
            file.read()
    assert caught.value.errno == errno.ESTALE


def test_an_outage_is_no_missing_file(kv_memory, monkeypatch):
    monkeypatch.setattr("kv_client.fsspec.client_for", lambda *_: kv_memory.client())
    files = fsspec.filesystem("kvblob", skip_instance_cache=True)
    kv_memory.fail(Unavailable, times=None)
    for ask in (files.exists, files.isfile, files.isdir, files.find, files.ls):
        with pytest.raises(Unavailable):
            ask("bucket/a")


def test_the_rights_of_the_manual_suffice_and_reach_no_further(secure_cluster, name):
    url = add_user(secure_cluster, name, "--write", "django/", "--write", "limits/", "--write", "blobs/reports/")

    cache = Cache(url, {})
    cache.set("a", 1)
    assert cache.incr("a") == 2
    cache.clear()
    with pytest.raises(Denied):
        Cache(url, {"OPTIONS": {"prefix": "other/"}}).get("a")

    storage = limits.storage.storage_from_string(url)
    assert limits.strategies.SlidingWindowCounterRateLimiter(storage).hit(limits.parse("1/hour"))
    assert storage.reset() == 1

    files = fsspec.filesystem("kvblob", url=url)
    files.pipe("reports/a", b"1")
    files.mv("reports/a", "reports/b")
    assert files.ls("reports", detail=False) == ["reports/b"]
    with pytest.raises(PermissionError):
        files.cat("other/a")
