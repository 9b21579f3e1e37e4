"""Starts kv, NATS or JetStream, with the rooms and tickets that a load needs."""

import json
import os
import shutil
import socket
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from urllib.request import Request

from launcher import HTTP, Cluster, Failure, Server, free_address, until

from .loads import Load

CERTIFICATE = "node-127.0.0.1"
START_SECS = 60


@dataclass
class System:
    # The processes that take sockets, by their addresses.
    servers: dict[str, Server]
    # The processes that only store messages.
    nodes: Sequence[Server]


def ticket_lines(subscribers: int) -> Iterator[bytes]:
    """Lines for `kv import`. The publishers share ticket 0, and each subscriber has its own user and ticket."""
    for number in range(subscribers + 1):
        rights = {"user": f"user{number}", "subscribe": ["room.*"]} if number else {"user": "app", "all": True}
        key = "tickets/" + sha256(b"%064d" % number).hexdigest()
        yield json.dumps({"key": key, "value": json.dumps(rights), "ttl_ms": 3_600_000}).encode() + b"\n"


@contextmanager
def kv(load: Load, program: Path, directory: Path) -> Iterator[System]:
    cluster = Cluster(3, "--http-data", programs=program.parent, wait_secs=START_SECS)
    cluster.server = program

    def create(room: str) -> None:
        HTTP.open(Request(f"{cluster.url(1)}/v1/topics/{room}?timeout=60s", b"", method="PUT")).close()

    with cluster:
        cluster.import_lines(ticket_lines(load.sockets), "--tickets include")
        rooms = [f"room.{group}.{number}" for group in range(load.generators) for number in range(load.rooms)]
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(create, rooms))

        tls = f"--tls-cert {directory / CERTIFICATE}.pem --tls-key {directory / CERTIFICATE}.key"
        servers = [cluster.add_socket_server(tls if load.has_tls else "") for _ in range(load.servers)]
        yield System({server.address: server for server in servers}, cluster.nodes)


def nats_program() -> str:
    program = shutil.which("nats-server", path=f"{os.environ['PATH']}:/usr/sbin")
    if not program:
        raise Failure("install nats-server, or pass --systems kv")
    return program


def create_stream(address: str) -> str:
    """Creates the stream of all rooms. Returns the name of its leader, or nothing while JetStream is not ready."""
    stream = json.dumps({"name": "rooms", "subjects": ["room.>"], "storage": "file", "num_replicas": 3})
    request = f"CONNECT {{}}\r\nSUB answer 1\r\nPUB $JS.API.STREAM.CREATE.rooms answer {len(stream)}\r\n{stream}\r\n"
    host, port = address.split(":")

    with suppress(OSError), socket.create_connection((host, int(port)), timeout=1) as connection:
        connection.sendall(request.encode())
        answer = next((line for line in connection.makefile() if line.startswith("{")), "{}")
        return str(json.loads(answer).get("cluster", {}).get("leader", ""))
    return ""


@contextmanager
def nats(load: Load, has_jetstream: bool, directory: Path) -> Iterator[System]:
    count = 3 if has_jetstream else load.servers
    routes = [free_address() for _ in range(count)]
    clients = [free_address() for _ in range(count)]
    tls = {"cert_file": f"{directory / CERTIFICATE}.pem", "key_file": f"{directory / CERTIFICATE}.key", "timeout": 5}

    with tempfile.TemporaryDirectory(dir=directory) as data, ExitStack() as stack:
        servers = {}
        for number, (route, client) in enumerate(zip(routes, clients, strict=True)):
            address = free_address()
            home = Path(data, f"nats-{number}")
            websocket = {"listen": address, "handshake_timeout": "5s", "no_tls": not load.has_tls}
            settings: dict[str, object] = {"server_name": home.name, "listen": client}
            settings["websocket"] = websocket | {"tls": tls} if load.has_tls else websocket
            if count > 1:
                settings["cluster"] = {"name": "bench", "listen": route, "routes": [f"nats://{to}" for to in routes]}
            if has_jetstream:
                settings["jetstream"] = {"store_dir": str(home)}

            file = home.with_suffix(".conf")
            file.write_text(json.dumps(settings, indent=2))
            servers[address] = Server(home, [nats_program(), "--config", str(file)])
            stack.callback(servers[address].kill)

        running = list(servers.values())
        until(lambda: all("Server is ready" in "".join(server.log()) for server in running), running, 0.1, START_SECS)
        if has_jetstream:
            # The stream's leader comes last, so that it takes the publishes and is never killed.
            until(lambda: create_stream(clients[0]), running, 0.2, START_SECS)
            leader = create_stream(clients[0])
            servers = dict(sorted(servers.items(), key=lambda item: item[1].directory.name == leader))

        used = dict(list(servers.items())[-load.servers :])
        yield System(used, [server for server in running if server not in used.values()])
