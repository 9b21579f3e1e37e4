"""A real kv cluster for tests, running in a child process."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import threading
import weakref
from collections.abc import Iterable
from typing import Any, Self

# How long the cluster process has to remove its data and exit before it is killed.
_END_SECS = 30


class Cluster:
    """A local cluster for tests.

    Its nodes are numbered from 1, listen on free ports, and store their data in a temporary directory. The cluster is
    ready when the constructor returns. It shuts down when it is closed or garbage collected, or when this process
    exits.

    The `kv-server` executable is taken from the `KV_SERVER` environment variable, the Python interpreter's directory or
    `PATH`, in that order.
    """

    url: str
    """The URL to pass to `Client`. For a secure cluster, it includes the path of the administrator's certificate."""

    def __init__(self, nodes: int = 3, *, secure: bool = False, shards: int = 12) -> None:
        command = [_find_server(), "playground", "--json", f"--nodes={nodes}", f"--shards={shards}"]
        if secure:
            command.append("--secure")

        # Start a new session, so that Ctrl-C only reaches the test, which may still need the cluster for cleanup.
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8", start_new_session=True
        )
        self._end = weakref.finalize(self, _end, self._process, os.getpid())
        self._lock = threading.Lock()
        self.url = self._read()["url"]

    def kill(self, node: int) -> None:
        """Stops a node abruptly, to simulate a crash."""
        self._run(f"\\kill {node:d}")

    def restart(self, node: int) -> None:
        """Restarts a killed node with its previous data and ports. The node starts serving shortly afterwards."""
        self._run(f"\\restart {node:d}")

    def partition(self, one: Iterable[int], other: Iterable[int]) -> None:
        """Creates a network partition between two groups of nodes. Clients can still reach both groups."""
        sides = (",".join(f"{node:d}" for node in side) for side in (one, other))
        self._run(f"\\partition {' '.join(sides)}")

    def heal(self) -> None:
        """Removes all network partitions between the nodes."""
        self._run("\\heal")

    def close(self) -> None:
        """Stops all nodes and deletes their data."""
        self._end()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _run(self, command: str) -> str:
        with self._lock:
            if not self._end.alive:
                raise RuntimeError("the cluster is closed")
            print(command, file=self._process.stdin, flush=True)
            answer = self._read()

        if answer["status"] != 0:
            raise RuntimeError(answer["output"])
        return str(answer["output"])

    def _read(self) -> Any:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            self.close()
            raise RuntimeError(
                f"kv-server has ended with status {self._process.returncode}; its standard error has the cause"
            )
        return json.loads(line)


def _find_server() -> str:
    if named := os.environ.get("KV_SERVER"):
        return named

    folders = [os.path.dirname(sys.executable), sysconfig.get_path("scripts"), os.environ.get("PATH", os.defpath)]
    if found := shutil.which("kv-server", path=os.pathsep.join(folders)):
        return found
    raise FileNotFoundError(
        "kv-server is missing; run `cargo install --locked --path kv-server` in kv's repository, or set KV_SERVER"
    )


def _end(process: subprocess.Popen[str], owner: int) -> None:
    # A forked child must not shut down its parent's cluster.
    if os.getpid() != owner:
        return

    # Closing stdin would not be enough, because a forked child may still hold the pipe open.
    try:
        process.communicate("\\quit\n", timeout=_END_SECS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
