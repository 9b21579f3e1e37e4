"""Measures the cost of TLS and users, and what a storm of handshakes or another user's flood does to a client.

    python3 tests/bench/scripts/security_cost.py target/release

It starts two clusters of three nodes on ports 18101 to 19203 of this machine, one of them with TLS and users.
"""

import json
import os
import resource
import selectors
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, chdir
from multiprocessing import get_context
from pathlib import Path
from typing import Any

PLAIN, SECURE = "127.0.0.1:18101", "127.0.0.1:19101?tls=ca.pem"
ROUNDS = 5


def kv(endpoints: str, words: str) -> str:
    environment = os.environ | {"KV_ENDPOINTS": endpoints}
    ran = subprocess.run(["kv", *words.split()], env=environment, capture_output=True, text=True, timeout=90)
    if ran.returncode != 0:
        sys.exit(ran.stderr)
    return ran.stdout.strip()


def bench(endpoints: str, words: str) -> Any:
    return json.loads(kv(endpoints, f"bench -o json --value-bytes 128 --warm-up 500ms {words}"))


def start(nodes: ExitStack, base: int, more: str) -> None:
    members = ",".join(f"{node}=127.0.0.1:{base + 200 + node}" for node in (1, 2, 3))
    for node in (1, 2, 3):
        words = f"--node {node} --cluster {members} --client 127.0.0.1:{base + 100 + node} --data {base + node} {more}"
        command = ["kv-server", "serve", "--log-level", "error", *words.split()]
        nodes.callback(nodes.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)).kill)


def storm() -> None:
    """Connects 1,000 clients with certificates to one node at once. A client that is refused tries again."""
    tls = ssl.create_default_context(cafile="ca.pem")
    tls.load_cert_chain("user-admin.pem", "user-admin.key")
    waiting = selectors.DefaultSelector()
    connected: list[ssl.SSLSocket] = []

    def begin() -> None:
        plain = socket.create_connection(("127.0.0.1", 19101))
        plain.setblocking(False)
        go_on(tls.wrap_socket(plain, server_hostname="127.0.0.1", do_handshake_on_connect=False))

    def go_on(client: ssl.SSLSocket) -> None:
        try:
            client.do_handshake()
            connected.append(client)
        except ssl.SSLWantReadError:
            waiting.register(client, selectors.EVENT_READ, client)
        except OSError:
            client.close()
            begin()

    time.sleep(0.5)
    began = time.monotonic()
    for _ in range(1000):
        begin()
    while len(connected) < 1000:
        if time.monotonic() > began + 60:
            sys.exit(f"only {len(connected)} clients have connected")
        for key, _ in waiting.select(1):
            go_on(waiting.unregister(key.fileobj).data)
    print(f"  1,000 handshakes in {time.monotonic() - began:.1f} s")


def p99(endpoints: str, other: Callable[[], object]) -> float:
    """The p99 of puts in ms. The other party gets only spare CPU, as if it had a machine of its own."""

    def idly() -> None:
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        other()

    party = get_context("fork").Process(target=idly)
    party.start()
    report = bench(endpoints, "--rate 2000 --out 1024 --duration 3s")
    party.join()
    if party.exitcode != 0 or report["errors"]:
        sys.exit(f"the other party ended with {party.exitcode}; errors: {report['errors']}")
    return float(report["put"]["latency_micros"]["p99"]) / 1000


def cpu(endpoints: str) -> float:
    return float(bench(endpoints, "--mix put --out 64 --duration 3s")["servers"]["cpu_micros_per_operation"])


def in_turn(unit: str, cases: dict[str, Callable[[], float]]) -> None:
    rounds = [[measure() for measure in cases.values()] for _ in range(ROUNDS)]
    for name, values in zip(cases, zip(*rounds, strict=True), strict=True):
        print(f"{name}: {statistics.median(values):.1f} {unit} ({min(values):.1f} to {max(values):.1f})", flush=True)


def main() -> None:
    os.environ["PATH"] = str(Path(sys.argv[1]).resolve())
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with tempfile.TemporaryDirectory() as directory, chdir(directory), ExitStack() as nodes:
        subprocess.run(["kv-server", "certificates", ".", "--host", "a"], check=True, stdout=subprocess.DEVNULL)
        start(nodes, 18000, "")
        start(nodes, 19000, "--tls-ca ca.pem --tls-cert node-a.pem --tls-key node-a.key")
        first = f"{SECURE}&cert=user-admin.pem&key=user-admin.key"
        for endpoints in (PLAIN, first):
            kv(endpoints, "status --wait 60s")
        admin = f"admin:{kv(first, 'auth enable')}@{SECURE}"
        flood = f"flood:{kv(admin, 'user add flood --write flood/ --admin')}@{SECURE}"
        kv(admin, "user limit flood --operations 500")
        in_turn("us of CPU a put", {"without TLS": lambda: cpu(PLAIN), "TLS and a token": lambda: cpu(admin)})
        flooding = "--mix put --prefix flood/ --out 1024 --connections 4 --duration 3s"
        cases = {
            "alone": lambda: p99(admin, lambda: None),
            "beside a storm": lambda: p99(admin, storm),
            "beside a flood": lambda: p99(admin, lambda: bench(flood, flooding)),
        }
        in_turn("ms at p99", cases)


if __name__ == "__main__":
    main()
