"""Calls inside `asyncio.timeout`, while a node is frozen."""

import asyncio
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from support import PATIENCE

from kv_client import aio
from kv_client.testing.cluster import _find_server

Nodes = dict[str, subprocess.Popen[bytes]]


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    """Three nodes by their addresses. Each is a process, so that it can be frozen alone."""
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(6)]
        *clients, one, two, three = (f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners)

    with ExitStack() as stack:
        servers = {}
        for node, client in enumerate(clients, 1):
            flags = [f"--node={node}", f"--cluster=1={one},2={two},3={three}", f"--client={client}", "--shards=1"]
            flags += [f"--data={tmp_path}/{node}", "--http=127.0.0.1:0", "--log-level=error"]
            server = stack.enter_context(subprocess.Popen([_find_server(), "serve", *flags], stdout=subprocess.DEVNULL))
            stack.callback(server.kill)
            servers[client] = server
        kv = Path(_find_server()).with_name("kv")
        subprocess.run([kv, "init", f"--endpoints={clients[0]}", f"--wait={PATIENCE}s"], check=True)
        yield servers


async def call_until_one_succeeds(kv: aio.Client) -> None:
    """Together the calls take less than the 15 s after which the keepalive closes a frozen connection."""
    for _ in range(30):
        with suppress(TimeoutError):
            async with asyncio.timeout(0.3):
                await kv.increment("count")
            return
    pytest.fail("all calls went to the frozen node")


def test_calls_inside_a_timeout_leave_a_frozen_node(nodes: Nodes) -> None:
    async def main() -> None:
        kv = aio.Client(f"kv://{','.join(nodes)}", timeout=PATIENCE)
        # Each has its turn, so one of them is the leader.
        for server in nodes.values():
            await kv.increment("count")
            server.send_signal(signal.SIGSTOP)
            await call_until_one_succeeds(kv)
            server.send_signal(signal.SIGCONT)

    asyncio.run(main())
