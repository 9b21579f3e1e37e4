"""The measurements of the script `security` beside this file, which starts the clusters.

Arguments: the directory of `kv`, that of the certificates, and the addresses of a node without TLS and of one with it.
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
import time
from collections.abc import Callable
from multiprocessing import get_context
from pathlib import Path
from typing import Any

PROGRAMS, CERTIFICATES, PLAIN, TLS_ADDRESS = sys.argv[1:]
SECURE = f"{TLS_ADDRESS}?tls=ca.pem"
ROUNDS = 5


def kv(endpoints: str, words: str) -> str:
    environment = os.environ | {"KV_ENDPOINTS": endpoints}
    ran = subprocess.run(["kv", *words.split()], env=environment, capture_output=True, text=True, timeout=90)
    if ran.returncode != 0:
        sys.exit(ran.stderr)
    return ran.stdout.strip()


def bench(endpoints: str, words: str) -> Any:
    return json.loads(kv(endpoints, f"bench -o json --value-bytes 128 --warm-up 500ms {words}"))


def burst() -> None:
    """Connects 1,000 clients with certificates to one node at once. A client that is refused tries again."""
    tls = ssl.create_default_context(cafile="ca.pem")
    tls.load_cert_chain("user-admin.pem", "user-admin.key")
    waiting = selectors.DefaultSelector()
    connected: list[ssl.SSLSocket] = []

    def begin() -> None:
        plain = socket.create_connection(("127.0.0.1", int(TLS_ADDRESS.rpartition(":")[2])))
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


def alternate(unit: str, cases: dict[str, Callable[[], float]]) -> None:
    rounds = [[measure() for measure in cases.values()] for _ in range(ROUNDS)]
    for name, values in zip(cases, zip(*rounds, strict=True), strict=True):
        print(f"{name}: {statistics.median(values):.1f} {unit} ({min(values):.1f} to {max(values):.1f})", flush=True)


def main() -> None:
    os.environ["PATH"] = str(Path(PROGRAMS).resolve())
    os.chdir(CERTIFICATES)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    first = f"{SECURE}&cert=user-admin.pem&key=user-admin.key"
    for endpoints in (PLAIN, first):
        kv(endpoints, "status --wait 60s")
    admin = f"admin:{kv(first, 'auth enable')}@{SECURE}"
    flood = f"flood:{kv(admin, 'user add flood --write flood/ --admin')}@{SECURE}"
    kv(admin, "user limit flood --operations 500")
    alternate("us of CPU a put", {"without TLS": lambda: cpu(PLAIN), "TLS and a token": lambda: cpu(admin)})
    flooding = "--mix put --prefix flood/ --out 1024 --connections 4 --duration 3s"
    cases = {
        "alone": lambda: p99(admin, lambda: None),
        "beside a burst": lambda: p99(admin, burst),
        "beside a flood": lambda: p99(admin, lambda: bench(flood, flooding)),
    }
    alternate("ms at p99", cases)


if __name__ == "__main__":
    main()
