"""One member of etcd, and its side of the parts `start`, `gets` and `member`. Its client is `peers --etcd`."""

import base64
import json
import os
import shutil
from argparse import Namespace
from pathlib import Path
from typing import Any

from changes import member_figures
from host import every, evict, page_out
from launcher import KEY_BYTES, MIB, Counts, Server, checked, fetch, free_address, output
from results import Figures
from storage import EVICT_SECS, get_figures, start_figures


class Etcd:
    """To the runner it looks like a `DataSet`, but its data serve only one run."""

    server = "etcd"
    value_bytes = 1024

    def __init__(self, options: Namespace, keys: int) -> None:
        self.options, self.keys = options, keys
        self.directory: Path = options.data / f"etcd-{keys}"
        self.clients, self.peers = ([free_address(), free_address()] for _ in range(2))
        self.nodes: list[Server] = []
        self.reports: list[Any] = []

    def add(self, flags: str) -> Server:
        number = len(self.nodes)
        client, peer = f"http://{self.clients[number]}", f"http://{self.peers[number]}"
        members = ",".join(f"n{n}=http://{self.peers[n]}" for n in range(number + 1))
        # The quota is the largest that etcd takes without a warning.
        words = f"""etcd --name n{number} --initial-cluster {members} --quota-backend-bytes {8192 * MIB} {flags}
            --listen-peer-urls {peer} --initial-advertise-peer-urls {peer}
            --listen-client-urls {client} --advertise-client-urls {client} --data-dir"""
        directory = self.directory / str(number)
        self.nodes.append(Server(directory, [*words.split(), str(directory)]))
        return self.nodes[-1]

    def close(self) -> None:
        while self.nodes:
            self.nodes.pop().kill()
        for number in range(2):
            shutil.rmtree(self.directory / str(number), ignore_errors=True)

    wipe = close

    def client(self, words: str) -> Any:
        target = f"--etcd http://{self.clients[0]} --keys {self.keys}"
        return json.loads(output(self.options.peers, *f"{target} {words}".split()))

    def read_last_key(self, number: int, serializable: bool = False) -> str:
        key = base64.b64encode(f"bench/{self.keys - 1:010}".encode()).decode()
        request = json.dumps({"key": key, "serializable": serializable})
        return fetch(self.clients[number], "/v3/kv/range", request.encode())

    def prepare(self) -> None:
        if not self.nodes:
            self.wipe()
            # An entry has 128 puts here. This leaves as many puts in the log as the default does with single ones.
            self.add(f"--snapshot-count {100_000 // 128}").until(lambda: self.read_last_key(0))
            self.keys = self.client(f"--fill --secs {self.options.fill_secs}")["operations"]

    def start(self) -> Figures:
        self.nodes.pop().kill()
        os.sync()
        evict(self.directory)
        node = self.add("")
        node.until(lambda: "kvs" in self.read_last_key(0), 0.02)
        yield from start_figures(node.age(), node.usage())

    def evict(self) -> None:
        page_out(self.nodes[0], self.directory / "0/member/snap/db")
        evict(self.directory / "0/member/snap")

    def gets(self) -> Figures:
        with every(EVICT_SECS, self.evict):
            self.nodes[0].reset_peak()
            before = Counts(self.nodes[0].usage())
            report = checked(self.client(f"--secs {max(1, self.options.secs // 2)}"))
            used = Counts(self.nodes[0].usage()) - before
        self.reports.append(report)
        yield from get_figures(report, report["operations"] + 256, used)

    def member(self) -> Figures:
        self.evict()
        request = json.dumps({"peerURLs": [f"http://{self.peers[1]}"], "isLearner": True}).encode()
        self.nodes[0].until(lambda: fetch(self.clients[0], "/v3/cluster/member/add", request))
        node = self.add("--initial-cluster-state existing")
        node.until(lambda: "kvs" in self.read_last_key(1, serializable=True))
        yield from member_figures(self.keys * (KEY_BYTES + self.value_bytes), node.age(), node.usage())
        self.close()
