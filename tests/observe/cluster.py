"""Real nodes on free ports of this machine. KV_PROGRAMS names the directory of kv and kv-server."""

import json
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, TypeVar

ROOT = Path(__file__).parents[2]
PROGRAMS = Path(os.environ.get("KV_PROGRAMS", ROOT / "target/debug")).resolve()
T = TypeVar("T")


def free_addresses(count: int, ports: int = 1) -> list[str]:
    """Each address is the first of so many consecutive free ports."""
    found: list[str] = []
    with ExitStack() as stack:
        while len(found) < count:
            first = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            with suppress(OSError):
                for port in range(first + 1, first + ports):
                    stack.enter_context(socket.create_server(("127.0.0.1", port)))
                found.append(f"127.0.0.1:{first}")
    return found


def until(poll: Callable[[], T]) -> T:
    deadline = time.monotonic() + 60
    while not (found := poll()):
        assert time.monotonic() < deadline, "it never came to be"
        time.sleep(0.2)
    return found


class Cluster(ExitStack):
    """A ready cluster with a host for each zone. Leaving it ends its processes and deletes its data."""

    def __init__(self, zones: Sequence[str], flags: str = "", secure: bool = False, members: int = 1) -> None:
        super().__init__()
        with ExitStack() as failure:
            failure.push(self)
            self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="kv-observe-")))
            addresses = free_addresses(3 * len(zones), members)
            self.peers, self.clients, self.http = (dict(enumerate(addresses[at::3], 1)) for at in range(3))
            self.zones, self.flags, self.scheme = zones, f"{flags} --members {members}", "https" if secure else "http"
            self.endpoints = f"kv://{self.clients[1]}"
            if secure:
                assert self.spawn(PROGRAMS / "kv-server", "certificates", ".", "--host", "127.0.0.1").wait() == 0
                self.flags += " --tls-cert node-127.0.0.1.pem --tls-key node-127.0.0.1.key --tls-ca ca.pem"
                self.endpoints += "?tls=ca.pem&cert=user-admin.pem&key=user-admin.key"
            self.nodes = {node: self.start(node) for node in self.peers}
            assert len(self.kv("status", "--settled", "--wait", "5m")["nodes"]) == len(zones) * members
            if secure:
                self.kv("auth", "enable")
            failure.pop_all()

    def spawn(self, *command: str | Path) -> subprocess.Popen[bytes]:
        with (self.directory / "log").open("a") as log:
            process = subprocess.Popen(command, cwd=self.directory, env=self.variables(), stdout=log, stderr=log)
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def variables(self) -> dict[str, str]:
        return {"PATH": os.environ["PATH"], "KV_ENDPOINTS": self.endpoints}

    def start(self, node: int) -> subprocess.Popen[bytes]:
        members = ",".join(f"{member}={address}" for member, address in self.peers.items())
        flags = f"--node {node} --cluster {members} --client {self.clients[node]} --http {self.http[node]} {self.flags}"
        return self.spawn(PROGRAMS / "kv-server", "serve", *flags.split(), "--zone", self.zones[node - 1])

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            self.nodes[node].kill()
            self.nodes[node].wait()

    def kv(self, *arguments: str | bytes) -> Any:
        command = [str(PROGRAMS / "kv"), "-o", "json", *arguments]
        ran = subprocess.run(command, cwd=self.directory, env=self.variables(), capture_output=True)
        # The doctor's findings are no failure.
        assert ran.returncode in (0, 10, 11), ran.stderr
        return json.loads(ran.stdout)

    def load(self, rate: int, prefix: str) -> subprocess.Popen[bytes]:
        flags = f"bench --rate {rate} --duration 20m --keys 500 --key-bytes 32 --prefix"
        return self.spawn(PROGRAMS / "kv", *flags.split(), prefix)

    def url(self, node: int) -> str:
        return f"{self.scheme}://{self.http[node]}"
