"""The example that copies from Redis or Valkey, on each of these servers that is installed."""

import asyncio
import runpy
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest
import redis
from support import PATIENCE, REPOSITORY, until

import kv_client

EXAMPLE = REPOSITORY / "kv-client/python/examples/copy_from_redis.py"
# Without any server the tests fail, and are not skipped.
SERVERS = [name for name in ("redis-server", "valkey-server") if shutil.which(name)] or ["redis-server"]


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def answers(source):
    with suppress(redis.ConnectionError):
        return source.ping()


@pytest.fixture(params=SERVERS)
def serve(request, tmp_path):
    @contextmanager
    def serve(*options):
        port = free_port()
        url = f"redis://127.0.0.1:{port}"
        command = [request.param, "--bind", "127.0.0.1", "--port", str(port), "--save", "", *options]
        with subprocess.Popen(command, cwd=tmp_path) as server, redis.Redis.from_url(url) as source:
            try:
                until(lambda: answers(source))
                yield source, url
            finally:
                server.kill()

    return serve


@pytest.fixture
def kv(shared_cluster):
    with kv_client.Client(shared_cluster.url, timeout=PATIENCE) as kv:
        yield kv


def copy(*arguments):
    return subprocess.run([sys.executable, EXAMPLE, *arguments], capture_output=True, text=True, timeout=PATIENCE)


def test_strings_keep_their_bytes_and_expiry_and_the_rest_is_counted(serve, shared_cluster, kv, name):
    strings = {f"{name}/{number}".encode(): str(number).encode() for number in range(300)}
    strings |= {
        name.encode() + key: value for key, value in [(b"\xff\0", b"\0\xfe"), (b"{a}", b""), (b"!", bytes(1 << 20))]
    }
    with serve() as (source, url):
        source.mset(strings)
        source.expire(f"{name}/1", 3600)

        source.mset({f"{name}/large": bytes(2 << 20), name * 400: "long key", "": "no key", "topics/a": "reserved"})
        source.set(f"{name}/far", "200 years", ex=200 * 365 * 86400)
        source.hset(f"{name}/hash", "a", "1")
        source.rpush(f"{name}/list", "a")
        source.rpush(f"{name}/queue", "a")
        source.sadd(f"{name}/set", "a")
        source.xadd(f"{name}/stream", {"a": "1"})
        source.zadd(f"{name}/zset", {"a": 1})
        source.copy(f"{name}/0", f"{name}/elsewhere", destination_db=3)
        ran = copy(url, shared_cluster.url)

    assert ran.returncode == 4, ran.stderr
    assert ran.stdout.splitlines() == [
        "copied: 303, of which 1 expire",
        "left, hash: 1",
        "left, list: 2",
        "left, set: 1",
        "left, stream: 1",
        "left, string beyond kv's limits: 4",
        "left, string under a reserved prefix: 1",
        "left, zset: 1",
    ]
    assert f"{name}/large': the value has more than 1 MiB" in ran.stderr
    assert "end the URL with /3" in ran.stderr

    entries = list(kv.scan(name))
    assert {entry.key: entry.value for entry in entries} == strings
    [expiring] = [entry for entry in entries if entry.ttl is not None]
    assert expiring.value == b"1"
    assert 3000 < expiring.ttl <= 3600
    assert kv.increment(f"{name}/41") == 42


def test_a_key_that_goes_during_the_copy_is_not_written(serve, shared_cluster, kv, name):
    example = runpy.run_path(EXAMPLE)
    counts = example["Counts"]()

    async def copy_scanned_key(url):
        async with redis.asyncio.from_url(url) as source, kv_client.aio.Client(shared_cluster.url) as target:
            [item] = await example["read_items"](source, [name.encode()])
            await example["write_item"](target, item, counts)

    with serve() as (_, url):
        asyncio.run(copy_scanned_key(url))
    assert counts.gone == 1
    assert kv.get(name) is None


def test_a_node_of_a_cluster_is_copied_by_a_pattern_and_with_a_password(serve, shared_cluster, kv, name, monkeypatch):
    with serve("--cluster-enabled", "yes", "--cluster-port", str(free_port())) as (source, url):
        source.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        until(lambda: source.cluster("INFO")["cluster_state"] == "ok")
        for key in "abc":
            source.set(name + key, key)
        source.config_set("requirepass", name)
        monkeypatch.setenv("REDISCLI_AUTH", name)
        ran = copy(url, shared_cluster.url, "--match", "*[ab]")

    assert ran.returncode == 0, ran.stderr
    assert "for each primary" in ran.stderr
    assert [entry.value for entry in kv.scan(name)] == [b"a", b"b"]


def test_permission_to_read_is_enough_even_if_info_is_disabled(serve, shared_cluster, kv, name):
    with serve("--rename-command", "INFO", "") as (source, url):
        source.set(name, "a", ex=3600)
        source.hset(f"{name}/hash", "a", "1")
        source.execute_command("ACL", "SETUSER", "default", "-@all", "+@read")
        ran = copy(url, shared_cluster.url)

    assert ran.stdout.splitlines() == ["copied: 1, of which 1 expire", "left, hash: 1"], ran.stderr
    assert "INFO was refused" in ran.stderr
    assert [entry.value for entry in kv.scan(name)] == [b"a"]


@pytest.mark.parametrize("transactions", ["+@transaction", "-@transaction"])
@pytest.mark.parametrize("command", ["pttl", "getrange"])
def test_a_key_that_can_be_read_only_in_part_is_not_copied(serve, shared_cluster, kv, name, command, transactions):
    with serve() as (source, url):
        source.set(name, "a", ex=3600)
        source.execute_command("ACL", "SETUSER", "default", f"-{command}", "-info", transactions)
        ran = copy(url, shared_cluster.url)

    assert ran.returncode == 1
    assert f"'{command}'" in ran.stderr
    assert "run the copy again" in ran.stderr
    assert kv.get(name) is None
