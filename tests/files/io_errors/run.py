"""One run: its servers, its client, and the steps from which scenarios are built.

Until the fault begins, every wait has a generous timeout, and reaching it is a failure. Once the fault has begun, a
node owes nothing until its restart. Waits then give up early without failing, so a slow machine only tests less.
"""

import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from machine import ENVIRONMENT

from io_errors import checks
from io_errors.checks import Failure, OperatorFiles
from io_errors.client import LARGE_BYTES, Client, Unavailable
from io_errors.faults import Injection
from io_errors.injector import Injector
from io_errors.server import Server

# Only a failing run waits this long.
TIMEOUT_SECS = 120
# How long to wait for a node that an injected error may have disabled.
IMPAIRED_TIMEOUT_SECS = 3
# A node checks its files once a second.
FILE_CHECK_SECS = 1.2


class Checkpoints(Enum):
    """How often a node writes checkpoints: the memory budget of each member in MiB, and `--checkpoint-ticks`."""

    FREQUENT = (128, 3)
    # Only when a few MiB of writes have accumulated.
    BY_SIZE = (128, 1_000_000)
    # A failed checkpoint stops the node, which can hide a bug in the WAL.
    RARE = (4096, 1_000_000)


@dataclass(frozen=True)
class Topology:
    servers: int = 1
    # The number of nodes in each process.
    members: int = 1


class Impaired(Exception):
    """The node has exited or stopped making progress after the injected error. That ends the workload."""


def unexpected_exit(server: Server) -> Failure:
    summary = f"a node that runs without a fault exits with status {server.exit_status()}"
    return Failure(summary, f"{server}: {server.last_words()}")


class Run:
    def __init__(self, programs: Path, directory: Path, topology: Topology, injection: Injection | None) -> None:
        self.programs = programs
        self.directory = directory
        self.injector = Injector(programs / "inject", directory / "trace", injection)
        self.client = Client()
        self.operator_files = OperatorFiles()
        self.servers = [Server(number, directory, topology.members) for number in range(1, topology.servers + 1)]
        # How the process under the injector ended.
        self.exit_status: int | None = None
        self.exit_message = ""
        # True from the start of `init` until it succeeds.
        self.is_init_pending = False

    def is_hit(self) -> bool:
        """Checks whether the fault has begun."""
        return self.injector.failed_call() is not None

    def start(
        self, server: Server, checkpoints: Checkpoints, *, inject: bool = False, gate: Path | None = None
    ) -> None:
        budget_mib, checkpoint_ticks = checkpoints.value
        server.budget = f"{budget_mib * server.members}MiB"
        server.is_under_injector = inject

        cluster = ",".join(f"{other.number}={other.peer}" for other in self.servers)
        command = self.injector.command(server.roots(), gate) if inject else []
        command += [str(self.programs / "kv-server"), "serve", "--http-data"]
        command += ["--node", str(server.number), "--cluster", cluster, "--members", str(server.members)]
        command += ["--shards", str(server.members), "--shards-per-node", "0"]
        command += ["--checkpoint-ticks", str(checkpoint_ticks)]
        # A single node elects itself sooner with short ticks. Several nodes would lose their leader on a busy machine.
        command += ["--tick-ms", "10" if len(self.servers) == 1 else "30"]
        server.start(command)

    def execute(self, command: list[str]) -> subprocess.CompletedProcess[str]:
        """Runs a command to its end. The result has both of its output streams in `stdout`."""
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=ENVIRONMENT | {"KV_CONTEXTS": str(self.directory / "contexts.toml")},
            timeout=TIMEOUT_SECS,
        )
        with (self.directory / "commands.out").open("a") as log:
            print("$", *command, f"\n{result.stdout}", file=log)
        return result

    def kv(self, server: Server, *arguments: str) -> bool:
        """Runs `kv` against a server, and returns whether it succeeded."""
        return self.execute([str(self.programs / "kv"), "--endpoints", server.client, *arguments]).returncode == 0

    def wait(self, what: str, condition: Callable[[], object], *, despite_fault: bool = False) -> None:
        """Polls until `condition` holds. Raises `Impaired` if the injected error seems to prevent that.

        With `despite_fault`, only an exit excuses the node under the injector.
        """
        began = time.monotonic()
        impaired_deadline = None
        while True:
            # Exits are noted first, because the condition may be that a server has exited.
            exited = [server for server in self.servers if server.process and not server.is_running()]
            if condition():
                return
            for server in exited:
                if not (server.is_under_injector and self.is_hit()):
                    raise unexpected_exit(server)
            if exited:
                raise Impaired

            now = time.monotonic()
            has_fault = self.is_hit() and any(server.is_under_injector for server in self.servers)
            if has_fault and not despite_fault:
                impaired_deadline = impaired_deadline or now + IMPAIRED_TIMEOUT_SECS
                if now > impaired_deadline:
                    raise Impaired
            elif now > began + TIMEOUT_SECS:
                raise Failure(f"timed out waiting until {what}", self.readiness())
            time.sleep(min(0.02 + (now - began) / 10, 0.5))

    def readiness(self) -> str:
        running = [server for server in self.servers if server.is_running()]
        return "; ".join(f"{server}: {server.call('GET', '/ready')[1].decode().strip()}" for server in running)

    def init(self, server: Server) -> None:
        self.is_init_pending = True
        self.wait("the cluster is created", lambda: self.kv(server, "--timeout", "3s", "init", "--wait", "3s"))
        self.is_init_pending = False

    def wait_until_ready(self, server: Server) -> None:
        self.wait("the node is ready", server.is_ready)

    def put(self, server: Server, key: str | None = None, size: int = 0) -> None:
        """Retries a write until it is acknowledged. By default it writes a new key."""
        chosen = key or self.client.new_key()
        self.wait("a write succeeds", lambda: self.client.put(server, chosen, size, "2s" if self.is_hit() else "20s"))

    def fill_log(self, server: Server, megabytes: int) -> None:
        """Overwrites two large values in turn, and adds a small key after each write."""
        for number in range(megabytes):
            self.put(server, f"large-{number % 2}", LARGE_BYTES)
            self.put(server)

    def read_oldest_key(self, server: Server) -> None:
        """Reads a key that is probably in a checkpoint file. The read may fail, but must not return a wrong value."""
        key = next(iter(self.client.ledger.writes))
        with suppress(Unavailable):
            if checks.wrong_keys(self.client.ledger, {key: self.client.get(server, key, "2s")}):
                raise Failure("a read returns a wrong value", key)

    def read_all(self, server: Server, consistency: str) -> dict[str, int | None]:
        served: dict[str, int | None] = {}

        def try_reading() -> bool:
            with suppress(Unavailable):
                served.update(self.client.get_all(server, consistency))
                return True
            return False

        self.wait("all keys are readable", try_reading)
        return served

    def wait_until_caught_up(self, server: Server) -> None:
        """Waits until a server's own replica, which answers stale reads, has all acknowledged writes."""
        self.wait(
            "a replica has all acknowledged writes",
            lambda: not checks.wrong_keys(self.client.ledger, self.read_all(server, "stale")),
        )

    def let_node_check_its_files(self, server: Server) -> None:
        deadline = time.monotonic() + FILE_CHECK_SECS
        while server.is_running() and time.monotonic() < deadline:
            time.sleep(0.05)

    def stop(self, server: Server) -> None:
        """Stops a server that has no fault, and checks that it exits cleanly."""
        server.send(signal.SIGTERM)
        self.wait("the node stops", lambda: not server.is_running())
        if server.exit_status() != 0:
            raise unexpected_exit(server)
        server.process = None

    def kill(self, server: Server) -> None:
        server.kill()
        server.process = None

    def end_injection(self, server: Server, *, may_kill: bool = True) -> None:
        """Ends the server under the injector, and checks its exit.

        After a transient fault the server is killed, so that the repairs of a clean shutdown can't hide any damage.
        Otherwise it gets SIGTERM, which exposes the calls of the shutdown to the fault.
        """
        injection = self.injector.injection
        is_fault_over = injection and not injection.fault.is_lasting and self.is_hit()
        if not (is_fault_over and may_kill):
            server.send(signal.SIGTERM)
            with suppress(Impaired):
                self.wait("the node stops", lambda: not server.is_running(), despite_fault=not may_kill)
        server.kill()

        self.exit_status = server.exit_status()
        self.exit_message = server.last_words() if 0 < self.exit_status < 128 else ""
        if self.exit_status != 0 and not self.is_hit():
            raise unexpected_exit(server)
        checks.check_exit(self.exit_status, server.said())
        server.process = None
        server.is_under_injector = False

    def restart_and_verify(self, servers: list[Server]) -> None:
        """Starts those of `servers` that are down, without a fault. They must serve all keys and accept a write."""
        self.operator_files.check()
        for server in servers:
            if server.process is None:
                self.start(server, Checkpoints.RARE)
        if self.is_init_pending:
            self.init(servers[0])
        for server in servers:
            self.wait_until_ready(server)

        checks.check_values(self.client.ledger, self.read_all(servers[0], "linearizable"))
        self.put(servers[0])
        if len(servers) > 1:
            for server in servers:
                self.wait_until_caught_up(server)

        for server in servers:
            self.kill(server)
            checks.check_exit(0, server.said())
        self.operator_files.check()

    def close(self) -> None:
        for server in self.servers:
            server.kill()
