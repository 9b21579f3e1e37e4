"""Measures the cost of TLS and users, and what a burst of handshakes or another user's flood does to a client."""

import os
import resource
import selectors
import socket
import ssl
import statistics
import sys
import time
from collections.abc import Callable
from multiprocessing import get_context
from typing import Any

from launcher import Cluster, measured, ms

ROUNDS = 5


def bench(cluster: Cluster, token: str, words: str) -> Any:
    return cluster.kv(f"bench --value-bytes 128 --warm-up 500ms --duration 3s {words}", token=token)


def burst(cluster: Cluster) -> None:
    """Connects 1,000 clients with certificates to one node at once. A client that is refused tries again."""
    tls = ssl.create_default_context(cafile=cluster.directory / "ca.pem")
    tls.load_cert_chain(cluster.directory / "user-admin.pem", cluster.directory / "user-admin.key")
    waiting = selectors.DefaultSelector()
    connected: list[ssl.SSLSocket] = []

    def begin() -> None:
        plain = socket.create_connection(("127.0.0.1", int(cluster.node(1).client.rpartition(":")[2])))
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


def p99(cluster: Cluster, token: str, other: Callable[[], object]) -> float:
    """The p99 of puts in ms. The other party gets only spare CPU, as if it had a machine of its own."""

    def idly() -> None:
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        other()

    party = get_context("fork").Process(target=idly)
    party.start()
    report = bench(cluster, token, "--rate 2000 --out 1024")
    party.join()
    if party.exitcode != 0 or report["errors"]:
        sys.exit(f"the other party ended with {party.exitcode}; errors: {report['errors']}")
    return ms(report, "put", "p99")


def cpu(cluster: Cluster, token: str = "") -> float:
    return float(bench(cluster, token, "--mix put --out 64")["servers"]["cpu_micros_per_operation"])


def alternate(unit: str, cases: dict[str, Callable[[], float]]) -> None:
    rounds = [[measure() for measure in cases.values()] for _ in range(ROUNDS)]
    for name, values in zip(cases, zip(*rounds, strict=True), strict=True):
        print(f"{name}: {statistics.median(values):.1f} {unit} ({min(values):.1f} to {max(values):.1f})", flush=True)


def main() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with measured(3, "--log-level error") as plain, measured(3, "--log-level error", secure=True) as secure:
        admin = secure.kv("auth enable")["token"]
        flood = secure.kv("user add flood --write flood/ --admin")["token"]
        secure.kv("user limit flood --operations 500")
        alternate("us of CPU a put", {"without TLS": lambda: cpu(plain), "TLS and a token": lambda: cpu(secure, admin)})

        flooding = "--mix put --prefix flood/ --out 1024 --connections 4"
        cases = {
            "alone": lambda: p99(secure, admin, lambda: None),
            "beside a burst": lambda: p99(secure, admin, lambda: burst(secure)),
            "beside a flood": lambda: p99(secure, admin, lambda: bench(secure, flood, flooding)),
        }
        alternate("ms at p99", cases)


if __name__ == "__main__":
    main()
