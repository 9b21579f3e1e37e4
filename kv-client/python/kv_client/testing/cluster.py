"""A real cluster in a child process."""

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

# The cluster removes its data before it ends. After this time it is killed.
_END_SECS = 30


class Cluster:
    """Nodes on free ports of this machine, with their data in a temporary directory. They are numbered from 1.

    The cluster is ready when the constructor returns. It ends when it is closed or collected, or with this process.
    The program `kv-server` is that of the variable `KV_SERVER`, the one beside the interpreter, or the one on `PATH`.
    """

    url: str
    """The address for `Client`. That of a secure cluster names the certificate of its administrator."""

    def __init__(self, nodes: int = 3, *, secure: bool = False, shards: int = 12) -> None:
        command = [_find_server(), "playground", "--json", f"--nodes={nodes}", f"--shards={shards}"]
        if secure:
            command.append("--secure")

        # In a session of its own, Ctrl-C reaches only the test, which may still need the cluster to clean up.
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8", start_new_session=True
        )
        self._end = weakref.finalize(self, _end, self._process, os.getpid())
        self._lock = threading.Lock()
        self.url = self._read()["url"]

    def kill(self, node: int) -> None:
        """Ends a node at once, as a crash does."""
        self._run(f"\\kill {node:d}")

    def restart(self, node: int) -> None:
        """Starts a killed node again, on its data and its ports. It serves some moments later."""
        self._run(f"\\restart {node:d}")

    def partition(self, one: Iterable[int], other: Iterable[int]) -> None:
        """Cuts all links between two groups of nodes. Clients still reach both."""
        sides = (",".join(f"{node:d}" for node in side) for side in (one, other))
        self._run(f"\\partition {' '.join(sides)}")

    def heal(self) -> None:
        """Restores all links."""
        self._run("\\heal")

    def close(self) -> None:
        """Ends all nodes, and removes their data."""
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
    # The child of a fork must leave the cluster to its parent.
    if os.getpid() != owner:
        return

    # The end of the input would not do, since such a child may hold the pipe open.
    try:
        process.communicate("\\quit\n", timeout=_END_SECS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
