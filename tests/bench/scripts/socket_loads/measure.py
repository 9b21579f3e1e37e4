"""Runs one load on one system."""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from math import nan
from pathlib import Path

from launcher import Counts, Failure, cpu_secs, output

from .loads import Load
from .systems import System

# The kill falls between two messages.
KILL_AFTER_SECS = 1.4


class Generator:
    """A process of generator.c, which ends with the stack."""

    def __init__(self, stack: ExitStack, command: list[object]) -> None:
        self.process = subprocess.Popen(list(map(str, command)), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(self.process)
        stack.callback(self.process.kill)

    def publish(self) -> None:
        assert self.process.stdin
        self.process.stdin.write(b"\n")
        self.process.stdin.flush()

    def report(self) -> Counts:
        assert self.process.stdout
        line = self.process.stdout.readline()
        if not line:
            raise Failure("the load generator has failed")
        return Counts(json.loads(line))


def build_generator(directory: Path) -> Path:
    program = directory / "generator"
    output("cc", "-O2", "-o", program, *Path(__file__).parent.glob("*.c"), "-lssl", "-lcrypto")
    return program


def usage(system: System, generators: list[Generator]) -> Counts:
    servers = [server for server in system.servers.values() if not server.is_killed]
    return Counts(
        secs=time.monotonic(),
        server_kib=sum(server.usage()["VmRSS"] for server in servers) * 1024,
        server_cpu=sum(server.cpu_secs() for server in servers),
        node_cpu=sum(node.cpu_secs() for node in system.nodes),
        generator_cpu=sum(cpu_secs(generator.process.pid) for generator in generators),
    )


@contextmanager
def profiled(system: System, file: Path | None) -> Iterator[None]:
    """Prints the ids of the processes, and lets perf sample them if there is a file for that."""
    servers = [str(server.process.pid) for server in system.servers.values()]
    nodes = [str(node.process.pid) for node in system.nodes]
    print(f"  pids of servers: {','.join(servers)}; of nodes: {','.join(nodes) or 'none'}", file=sys.stderr)
    if not file:
        yield
        return

    file.parent.mkdir(parents=True, exist_ok=True)
    command = ["perf", "record", "-qg", "-F999", "--control=fd:0,1", "-o", str(file), "-p", ",".join(servers + nodes)]
    with subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as perf:
        assert perf.stdin
        assert perf.stdout
        try:
            # perf can take longer to start than a load runs.
            perf.stdin.write(b"ping\n")
            if not perf.stdout.readline():
                raise Failure("perf has not started")
            yield
        finally:
            perf.send_signal(signal.SIGINT)
            # perf leaves its file unfinished if its pipes close first.
            perf.wait()


def publish(load: Load, system: System, generators: list[Generator]) -> Counts:
    """The generators' reports, and the usage meanwhile. With a kill, the usage counts from the kill."""
    before = usage(system, generators)
    for generator in generators:
        generator.publish()
    if load.kills:
        time.sleep(KILL_AFTER_SECS)
        victim = next(iter(system.servers.values()))
        victim.is_killed = True
        before = usage(system, generators)
        victim.kill()

    reports = [generator.report() for generator in generators]
    figures = usage(system, generators) - before
    for name in reports[0]:
        values = [report[name] for report in reports]
        figures[name] = max(values) if name.endswith("_ms") else sum(values)

    caught_up_at = figures.pop("caught_up_at")
    if load.kills and not figures["behind"]:
        figures["caught_up_secs"] = caught_up_at - before["secs"]
    return figures


def measure(load: Load, name: str, system: System, program: Path, patience_secs: int, profile: Path | None) -> Counts:
    ports = [address.split(":")[1] for address in system.servers]
    command = [program, name, "wss" if load.has_tls else "ws", load.sockets, load.rooms, load.rate]
    command += [load.rate * load.secs, patience_secs]
    empty = usage(system, [])

    with ExitStack() as stack:
        generators = []
        for group in range(load.generators):
            generators.append(Generator(stack, [*command, group, *(ports if load.kills else [ports[group]])]))
            if unready := generators[-1].report()["unready"]:
                raise Failure(f"{unready:,} sockets were not ready after {patience_secs} s")
        connect_secs = time.monotonic() - empty["secs"]

        time.sleep(max(1, load.settle_secs - system.nodes[0].age()) if name == "kv" else 1)
        with profiled(system, profile):
            figures = publish(load, system, generators)

        figures["server_kib"] = nan if load.kills else usage(system, [])["server_kib"] - empty["server_kib"]
        figures["connect_secs"] = connect_secs
        return figures
