"""The manual's counter and its proxy configurations, with relays that lose the answers of three real nodes."""

import re
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from random import Random
from select import select
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread
from typing import Any

import pytest
import requests
from launcher import Cluster
from proxy import MANUAL, configuration, start_proxy

(RECIPE,) = re.findall(r"### Count exactly once\n.*?```json\n(.*?)```", MANUAL, re.DOTALL)
EVENTS = 200


class Relay(ThreadingTCPServer):
    """Passes requests to a node. Whenever `loses` says so, it closes the connection in place of the answer.

    Responses to health checks are never lost.
    """

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, node: str, loses: Callable[[], bool]) -> None:
        super().__init__(("127.0.0.1", 0), BaseRequestHandler)
        self.node_port = int(node.split(":")[1])
        self.loses = loses
        Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request: Any, client_address: Any) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.node_port)) as node:
            other_end = {request: node, node: request}
            is_health_check = False
            while True:
                for source in select(list(other_end), [], [])[0]:
                    data = source.recv(65536)
                    is_health_check |= data.startswith(b"GET /ready ")
                    if not data or (source is node and not is_health_check and self.loses()):
                        return
                    other_end[source].sendall(data)

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()


class Site:
    """A cluster with a relay before each node."""

    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self.cluster = cluster
        self.losses: Iterator[bool] = iter([])
        """For each of the next answers, whether it is lost."""
        self.relays = [
            stack.enter_context(Relay(node.http, lambda: next(self.losses, False))) for node in cluster.nodes
        ]

    def start_proxy(self, proxy: str, settings: str = "") -> str:
        """Starts a proxy in front of the relays, and returns its URL for /v1."""
        self.losses = iter([])
        relays = [f"127.0.0.1:{relay.server_address[1]}" for relay in self.relays]
        return start_proxy(self.cluster, proxy, relays, settings)

    def value(self, key: str) -> str:
        return requests.get(f"{self.cluster.url(1)}/v1/keys", {"key": key, "timeout": "60s"}).text


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with Cluster(3, "--shards 3 --http-data") as cluster, ExitStack() as stack:
        cluster.until(lambda: cluster.kv("node list")["level"] >= 5)
        yield Site(cluster, stack)


def post_until_answered(url: str, body: str = "", headers: dict[str, str] | None = None) -> int:
    """Retries as the manual's table says."""
    for _ in range(600):
        with suppress(requests.RequestException):
            status = requests.post(url, body, headers=headers, timeout=30).status_code
            if status not in (408, 424, 429) and status < 500:
                return status
        time.sleep(0.2)
    raise TimeoutError(f"{url} did not answer")


@pytest.mark.parametrize(("setting", "status"), [("proxy_next_upstream off;", 502), ("", 412)])
def test_only_the_setting_keeps_nginx_from_repeating_a_put(site: Site, setting: str, status: int) -> None:
    url = site.start_proxy("nginx", configuration("nginx").replace("proxy_next_upstream off;", setting))
    site.losses = iter([True])

    answer = requests.put(f"{url}/keys/{status}?timeout=50s", "written", headers={"If-None-Match": "*"})
    assert answer.status_code == status
    assert site.value(str(status)) == "written"


def test_haproxy_does_not_repeat_a_put(site: Site) -> None:
    url = site.start_proxy("haproxy")
    site.losses = iter([True])

    answer = requests.put(f"{url}/keys/haproxy?timeout=50s", "written", headers={"If-None-Match": "*"})
    assert answer.status_code == 502
    assert site.value("haproxy") == "written"


def test_a_plain_increment_counts_twice(site: Site) -> None:
    url = site.start_proxy("nginx")
    site.losses = iter([True])

    assert post_until_answered(f"{url}/keys/plain?increment=1&timeout=20s") == 200
    assert site.value("plain") == "2"


def test_the_recipe_counts_once_while_answers_are_lost_and_nodes_are_killed(site: Site) -> None:
    url = site.start_proxy("nginx")
    site.losses = iter(Random(1).choices([True, False], [1, 5], k=10 * EVENTS))

    def count(event: int) -> int:
        return post_until_answered(f"{url}/transact", RECIPE.replace("ID", str(event)), {"Idempotency-Key": str(event)})

    # Each node dies once, so the counter's leader is among them.
    victims = {number * EVENTS // 4: node for number, node in enumerate(site.cluster.nodes, 1)}
    statuses: Counter[int] = Counter()
    with ThreadPoolExecutor(8) as pool:
        for event, status in enumerate(pool.map(count, range(EVENTS))):
            statuses[status] += 1
            if victim := victims.get(event):
                victim.kill()
                victim.start()

    site.cluster.until(site.cluster.node(1).is_proven)
    assert set(statuses) == {200, 412}
    assert site.value("{visits}") == str(EVENTS)
