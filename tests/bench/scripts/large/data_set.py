"""A cluster whose data are written once, and then serve several parts."""

import mmap
import os
import re
import shutil
import signal
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from host import cache, evict
from launcher import ENVIRONMENT, LONG_WAIT_SECS, Cluster, Failure, Node, files, free_address


class DataSet(Cluster):
    """It starts no node before `prepare`, `fill` or `start`. Its nodes preload the library of slow_reads.c."""

    def __init__(self, options: Namespace, name: str, founders: int, flags: str, keys: int, value_bytes: int) -> None:
        directory = options.data / f"{name}-{keys}x{value_bytes}"
        super().__init__(founders, flags, directory=directory, wait_secs=LONG_WAIT_SECS)
        self.options = options
        self.server = options.server
        self.client = options.kv
        self.client_flags = "--timeout 60s"

        # It holds the number of keys, once they are written.
        self.filled = directory / "keys"
        self.keys = int(self.filled.read_text()) if self.filled.exists() else keys
        self.value_bytes = value_bytes

        self.environment = ENVIRONMENT | {"LD_PRELOAD": str(options.shim), "SLOW_READS": str(directory / "slow_reads")}
        with (directory / "slow_reads").open("w+b") as file:
            file.truncate(24)
            # The three numbers of slow_reads.c.
            self.slow_reads = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")

    def wipe(self) -> None:
        self.filled.unlink(missing_ok=True)
        super().wipe()

    def fill(self) -> Any:
        """Founds the cluster anew. If time runs out, it goes on with fewer keys."""
        self.wipe()
        self.start()
        report = self.bench(f"--mix put --distribution new --out 512 --count {self.keys}", self.options.fill_secs)
        if report["errors"]:
            raise Failure(f"keys are missing: {report['errors']}")
        self.keys = report["operations"]
        self.filled.write_text(str(self.keys))
        self.settle()
        return report

    def prepare(self) -> None:
        """Does what is still needed for the nodes to run with their data."""
        if not self.filled.exists():
            self.fill()
        elif not self.nodes:
            self.start()

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Ends the nodes afterwards, and puts back the data of this moment. So a join or a split costs no new fill."""
        saved = self.directory.with_suffix(".saved")
        shutil.rmtree(saved, ignore_errors=True)
        self.settle()
        for node in self.nodes:
            node.process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, node.process.pid, os.WSTOPPED)
        for path in (path for node in self.nodes for path in files(node.directory)):
            copy = saved / path.relative_to(self.directory)
            copy.parent.mkdir(parents=True, exist_ok=True)
            if re.fullmatch(r"(base|delta)-\d+", path.name):
                os.link(path, copy)
            else:
                shutil.copy(path, copy)
        os.sync()
        for node in self.nodes:
            node.process.send_signal(signal.SIGCONT)
        self.filled.rename(saved / self.filled.name)
        try:
            self.kv("status --wait 1h --settled")
            yield
        finally:
            self.wipe()
            for path in saved.iterdir():
                path.rename(self.directory / path.name)
            saved.rmdir()

    def join(self) -> Node:
        return self.add(f"--join {self.peers[0]} --peer {free_address()}")

    def until_joined(self) -> float:
        """Waits until the last node has its share. Returns its bytes of data, by its part of the ring."""
        number = len(self.nodes)

        def has_share() -> bool:
            listed = self.kv("node list")
            new = [node for node in listed["nodes"] if node["node"] == number and node["standing"] == "active"]
            return bool(new and new[0]["replicas"] and not listed["under_way"])

        self.nodes[-1].until(has_share, 0.25)
        return self.share_of(number) * self.data_bytes

    def evict(self) -> None:
        for node in self.nodes:
            evict(node.checkpoints)
            evict(node.directory / "index")

    def cache(self) -> None:
        for node in self.nodes:
            cache(node.checkpoints)
