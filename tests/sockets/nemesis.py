"""Kills, pauses and drains the processes of one tier: the nodes, or the socket servers."""

import signal
import time
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime
from random import Random
from threading import Event

from launcher import Cluster, Failure, Node, SocketServer, fetch, until

FAULTS = ("kill", "kill-all", "pause", "drain")
# These outlast an election, an impatient call, an attempt to connect, and the silence that a client bears.
PAUSES_SECS = (1, 3, 12, 45)


class Nemesis:
    def __init__(self, cluster: Cluster, tier: Sequence[Node | SocketServer], seed: str, stop: Event) -> None:
        self.cluster = cluster
        self.tier = tier
        self.random = Random(seed)
        self.stop = stop

    def run(self, faults: list[str], longest_pause_secs: float) -> Counter[str]:
        """Strikes in rounds that have each fault once, until the stop. All processes are ready afterwards."""
        struck: Counter[str] = Counter()
        while True:
            for fault in self.random.sample(faults, len(faults)):
                if self.stop.wait(self.random.uniform(1, 4)) and len(struck) == len(faults):
                    return struck

                victims = self.tier if fault == "kill-all" else [self.random.choice(self.tier)]
                print(f"{datetime.now(UTC):%T}", fault, *(victim.directory.name for victim in victims), flush=True)
                if fault == "pause":
                    self.pause(victims[0], min(self.random.choice(PAUSES_SECS), longest_pause_secs))
                elif fault == "drain":
                    self.drain(victims[0])
                else:
                    self.kill(victims)

                struck[fault] += 1
                until(self.is_ready, self.tier, 0.2, self.cluster.wait_secs)

    def is_ready(self) -> bool:
        return all(fetch(server.http, "/ready") for server in self.tier)

    def pause(self, victim: Node | SocketServer, secs: float) -> None:
        victim.process.send_signal(signal.SIGSTOP)
        time.sleep(secs)
        victim.process.send_signal(signal.SIGCONT)

    def kill(self, victims: Sequence[Node | SocketServer]) -> None:
        for victim in victims:
            victim.kill()
        time.sleep(self.random.uniform(0, 2))
        for victim in victims:
            victim.start()

    def drain(self, victim: Node | SocketServer) -> None:
        """Restarts a process as the manual says."""
        if isinstance(victim, Node):
            self.cluster.kv(f"node can-stop {victim.directory.name} --wait {self.cluster.wait_secs}s")

        victim.process.terminate()
        if status := victim.process.wait(self.cluster.wait_secs):
            raise Failure(f"the drain of {victim.directory.name} has ended with {status}")
        victim.start()
