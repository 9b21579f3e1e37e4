"""`ws` and Python's `websockets` speak the protocol of docs/websockets.md with real processes."""

import hashlib
import json
import re
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest
from launcher import ROOT, Cluster, SocketServer
from wires import Websockets, Wire, Ws

MANUAL = (ROOT / "docs/websockets.md").read_text()


def key_of(ticket: str) -> str:
    return "tickets/" + hashlib.sha256(ticket.encode()).hexdigest()


class Site:
    """A cluster with two socket servers, and the sockets of one library."""

    def __init__(self, cluster: Cluster, library: type[Websockets | Ws]) -> None:
        self.cluster = cluster
        self.library = library
        self.servers = [cluster.add_socket_server() for _ in range(2)]
        self.wires: list[Wire] = []
        self.backend_ticket = self.issue(user="app", all=True)
        self.visitor_ticket = self.issue(user="ada", subscribe=["room.*"], publish=["room.*"], read=["seen/"])

    def issue(self, **rights: Any) -> str:
        ticket = secrets.token_hex(32)
        self.cluster.kv("put --ttl 1h", key_of(ticket), json.dumps(rights))
        return ticket

    def open(self, ticket: str | None, server: SocketServer | None = None) -> Wire:
        wire = self.library(f"ws://{(server or self.servers[0]).address}/any/path")
        self.wires.append(wire)
        if ticket:
            wire.call("hello", ticket=ticket)
        return wire


@pytest.fixture(scope="module", params=[Websockets, Ws])
def shared_site(request: pytest.FixtureRequest) -> Iterator[Site]:
    with Cluster(1, "--shards 2") as cluster:
        yield Site(cluster, request.param)


@pytest.fixture
def site(shared_site: Site) -> Iterator[Site]:
    yield shared_site
    while shared_site.wires:
        shared_site.wires.pop().close()


@pytest.fixture
def backend(site: Site) -> Wire:
    return site.open(site.backend_ticket)


@pytest.fixture
def visitor(site: Site) -> Wire:
    return site.open(site.visitor_ticket)


class Abridged(dict[str, Any]):
    """An object in the manual, where "..." stands for any value, or for further fields."""

    def __eq__(self, real: Any) -> bool:
        shown = {name: ANY if value == "..." else value for name, value in self.items() if name != "..."}
        return bool((real | shown if "..." in self else shown) == real)


def test_every_documented_method_is_called_here() -> None:
    table = MANUAL.split("\n| method |")[1].split("\n\n")[0]
    documented = {name for row in table.splitlines()[2:] for name in re.findall(r"`(\w+)`", row.split("|")[1])}
    assert set(re.findall(r'\.call\(\s*"(\w+)"', Path(__file__).read_text())) == documented


def test_the_conversation_of_the_manual(site: Site, backend: Wire, visitor: Wire) -> None:
    lines = re.findall(r"^([<>]) (\{.*)$", MANUAL, re.MULTILINE)
    assert len(lines) >= 5
    backend.call("create_topic", topic="room.7")

    wire = site.open(None)
    for direction, text in lines:
        if direction == ">":
            wire.send(text.replace("...", site.visitor_ticket))
            continue
        if '"events"' in text:
            visitor.call("publish", topic="room.7", value="hello")
        assert json.loads(text.replace(",...", ',"...":0'), object_hook=Abridged) == wire.next()


def test_a_batch(backend: Wire) -> None:
    backend.call("create_topic", topic="batch")
    answers = backend.call("publish_batch", topic="batch", id="x", messages=[{"value": "a"}, {"value": "b"}])["answers"]
    assert [answer["result"]["offset"] for answer in answers] == ["0", "1"]


def test_keys(backend: Wire) -> None:
    revision = backend.call("put", key="name", value='Zoë "🦀"\n', if_revision="0", ttl="1h")["revision"]
    assert backend.call("get", key="name") == {"key": "name", "value": 'Zoë "🦀"\n', "revision": revision}

    conflict = backend.answer("put", key="name", value="", if_revision="0")["error"]["data"]
    assert (conflict["kind"], conflict["outcome"], conflict["current"]) == ("Conflict", "NotApplied", revision)

    backend.call("renew", key="name", ttl="2h")
    assert backend.call("get", key="name", with_ttl=True)["ttl_ms"] > 3_600_000
    assert int(backend.call("delete", key="name")["revision"]) > int(revision)
    assert backend.call("get", key="name") is None


def test_bytes_and_large_numbers_are_exact(backend: Wire) -> None:
    backend.call("put", key64="/wA=", value64="AP8+")
    assert backend.call("get", key64="/wA=") == {"key64": "/wA=", "value64": "AP8+", "revision": ANY}
    assert backend.call("increment", key="count", by=str(2**53 + 1)) == {"value": str(2**53 + 1)}


def test_a_transaction_and_a_scan_in_pages(backend: Wire) -> None:
    puts = [{"key": f"list/{number}", "value": "x"} for number in range(3)]
    committed = backend.call("transact", require=[{"key": "list/0", "revision": "0"}], put=puts)

    page = backend.call("scan", prefix="list/", limit=2)
    entries = page["entries"]
    while page["more"]:
        page = backend.call("scan", prefix="list/", limit=2, after=entries[-1]["key"])
        entries += page["entries"]
    assert entries == [put | {"revision": revision} for put, revision in zip(puts, committed["revisions"], strict=True)]


def test_a_long_message_in_fragments(backend: Wire) -> None:
    value = secrets.token_hex(100_000)
    text = json.dumps({"jsonrpc": "2.0", "id": "long", "method": "put", "params": {"key": "long", "value": value}})
    backend.send(text[:10], text[10:1000], text[1000:])

    assert backend.next() == {"jsonrpc": "2.0", "id": "long", "result": {"revision": ANY}}
    assert backend.call("get", key="long")["value"] == value


def test_publishes_and_subscriptions_resume_at_another_server(site: Site, backend: Wire, visitor: Wire) -> None:
    backend.call("create_topic", topic="room.moved")
    first = visitor.call("publish", topic="room.moved", value="one", id="a")
    assert first == {"partition": 0, "offset": "0", "duplicate": False, "delayed": False}
    visitor.call("subscribe", topic="room.moved", **{"from": "last:50"})
    position = visitor.event()["position"]
    assert visitor.call("cancel", stream=visitor.last_id) == {}

    moved = site.open(site.visitor_ticket, site.servers[1])
    assert moved.call("publish", topic="room.moved", value="one", id="a", resend=True) == first | {"duplicate": True}
    moved.call("publish", topic="room.moved", value="two", id="b")
    moved.call("subscribe", topic="room.moved", **{"from": position})

    second = {"partition": 0, "offset": "1", "key": "ada", "value": "two", "time_ms": ANY}
    assert moved.event() == second | {"event": "message", "position": ANY}
    assert visitor.call("history", topic="room.moved", limit=1) == {"messages": [second]}


def test_dropped_messages_and_a_deleted_topic(site: Site, backend: Wire, visitor: Wire) -> None:
    backend.call("create_topic", topic="room.short", max_messages="1", when_full="drop-oldest")
    position = visitor.call("subscribe", topic="room.short")["position"]
    for value in "abc":
        backend.call("publish", topic="room.short", value=value)
    assert backend.call("describe_topic", topic="room.short")["messages"] == "1"

    late = site.open(site.visitor_ticket, site.servers[1])
    late.call("subscribe", topic="room.short", **{"from": position})
    assert late.event() == {"event": "dropped", "partition": 0, "count": "2", "position": ANY}
    assert late.event()["value"] == "c"

    assert backend.call("delete_topic", topic="room.short") == {}
    assert late.event() == {"event": "failed", "error": ANY}


def test_a_watch_resumes_at_another_server(site: Site, backend: Wire, visitor: Wire) -> None:
    written = backend.call("put", key="seen/ada", value="today")
    visitor.call("watch", prefix="seen/", initial=True)
    assert visitor.event() == written | {"event": "exists", "key": "seen/ada", "value": "today", "token": ANY}
    synced = visitor.event()
    assert synced["event"] == "synced"

    deleted = backend.call("delete", key="seen/ada")
    moved = site.open(site.visitor_ticket, site.servers[1])
    moved.call("watch", prefix="seen/", after=synced["token"])
    assert moved.event() == deleted | {"event": "delete", "key": "seen/ada", "token": ANY}


def test_errors_are_those_of_json_rpc(visitor: Wire) -> None:
    for text, code in (("{", -32700), ("[]", -32600)):
        visitor.send(text)
        assert visitor.next() == {"jsonrpc": "2.0", "id": None, "error": {"code": code, "message": ANY, "data": ANY}}

    assert visitor.answer("shout")["error"]["code"] == -32601
    assert visitor.answer("get", key="seen/ada", with_ttl=None)["error"]["code"] == -32602
    assert visitor.answer("get", key="secret")["error"]["data"] == {"kind": "Denied", "outcome": "NotApplied"}


def test_a_revoked_ticket_closes_with_1008(site: Site, backend: Wire) -> None:
    ticket = site.issue(user="bob")
    wire = site.open(ticket)
    backend.call("delete", key=key_of(ticket))
    assert wire.next() == {"closed": 1008}

    again = site.open(None)
    assert again.answer("hello", ticket=ticket)["error"]["data"]["kind"] == "Denied"
    assert again.next() == {"closed": 1008}


def test_a_long_request_closes_with_1009(visitor: Wire) -> None:
    visitor.send(" " * (64 * 1024 + 1))
    assert visitor.next() == {"closed": 1009}


def test_a_beat_and_a_drain(site: Site) -> None:
    server = site.cluster.add_socket_server("--drain 1s")
    wire = site.open(site.visitor_ticket, server)
    assert wire.receive() == {"jsonrpc": "2.0", "method": "beat", "params": {}}

    server.is_killed = True
    server.process.terminate()
    assert wire.next() == {"jsonrpc": "2.0", "method": "leave", "params": {}}
    assert wire.call("get", key="seen/nobody") is None
    assert wire.next() == {"closed": 1012}
    assert server.process.wait() == 0
