"""Real nodes on free ports of this machine, for the benchmarks beside this file, tests/observe and tests/sockets.

The variable KV_PROGRAMS names the directory of `kv` and `kv-server`. Data and logs are below TMPDIR. It needs Linux.
"""

import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from stat import S_ISREG
from typing import Any, Self

ROOT = Path(__file__).resolve().parents[3]
MIB = 1 << 20
# The length of the keys of `kv bench`.
KEY_BYTES = 16
WRITTEN = "kv_checkpoint_written_bytes_total"

# Settings in the environment would change what is measured, or whom a program calls.
ENVIRONMENT = {name: text for name, text in os.environ.items() if not name.startswith(("KV_", "ETCD_", "OTEL_"))}
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
# Below the ephemeral ports, so that no connection takes a port while its node restarts.
PORTS = iter(range(20_000 + os.getpid() % 40 * 250, 32_000))

# The longest wait of a benchmark. Those with large data have shorter limits of their own.
LONG_WAIT_SECS = 3600
# A node repeats its last metrics for a scrape that follows within 50 ms.
SCRAPE_PAUSE_SECS = 0.1
# More transfers, one after the other, would take longer than the leaders wait.
TRANSFERS_MAX = 13
# The exit codes with which `kv doctor` reports findings.
FINDINGS = (10, 11)
# The exit codes of `kv` for an unavailable cluster and a timeout.
UNREACHABLE = (5, 6)


class Failure(Exception):
    """A program has failed, or a wait was in vain."""


def free_address(ports: int = 1) -> str:
    """An address whose port begins a run of `ports` free ones."""
    while len(run := list(islice(PORTS, ports))) == ports:
        with suppress(OSError):
            for port in run:
                socket.create_server(("127.0.0.1", port)).close()
            return f"127.0.0.1:{run[0]}"
    raise Failure("no port is free")


def fetch(address: str, path: str, body: bytes | None = None) -> str:
    """The body of a successful answer, or nothing."""
    with suppress(OSError), HTTP.open(f"http://{address}{path}", body, timeout=10) as answer:
        return str(answer.read().decode())
    return ""


def output(
    *command: str | bytes | Path, accepted: Container[int] = (), environment: Mapping[str, str] = ENVIRONMENT
) -> str:
    """What a program prints. It must exit with 0, or with an accepted code."""
    ran = subprocess.run(command, capture_output=True, text=True, env=environment)
    if ran.returncode != 0 and ran.returncode not in accepted:
        raise Failure(f"{Path(os.fsdecode(command[0])).name}: {ran.stderr.strip()}")
    return ran.stdout


def files(directory: Path) -> dict[Path, os.stat_result]:
    """The files below a directory, in which they come and go."""
    found = {}
    for parent, _, names in os.walk(directory):
        for path in (Path(parent, name) for name in names):
            with suppress(FileNotFoundError):
                found[path] = path.stat()
    return {path: stat for path, stat in found.items() if S_ISREG(stat.st_mode)}


def cpu_secs(pid: int) -> float:
    # The id that clock_getcpuclockid gives on Linux.
    return time.clock_gettime(~pid << 3 | 2)


def built(profile: str) -> Path:
    """The directory of the programs: KV_PROGRAMS, or else that of a profile."""
    target = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
    return Path(os.environ.get("KV_PROGRAMS", target / profile)).resolve()


def until(holds: Callable[[], object], servers: Sequence["Server"], pause_secs: float, limit_secs: float) -> None:
    """Waits for a condition. It fails early if one of the servers ends by itself."""
    deadline = time.monotonic() + limit_secs
    while not holds():
        for server in servers:
            if not server.is_killed and server.process.poll() is not None:
                raise Failure(f"server {server.directory.name} has ended with {server.process.returncode}")
        if time.monotonic() > deadline:
            raise Failure(f"the condition does not hold after {limit_secs} s")
        time.sleep(pause_secs)


class Counts(dict[str, float]):
    """What a server does not count is NaN, and so is every figure that is computed from it."""

    def __missing__(self, name: str) -> float:
        return float("nan")

    def add(self, name: str, count: float) -> None:
        self[name] = self.get(name, 0) + count

    def __sub__(self, before: "Counts") -> "Counts":
        return Counts({name: count - before.get(name, 0) for name, count in self.items()})

    def served(self, method: str) -> float:
        """Unlike the report of a timed load, this has the operations just before and after its window."""
        return self[f'kv_request_seconds_count{{method="{method}",outcome="ok"}}']


class Server:
    """A process with a data directory. Its output goes to a file beside that."""

    def __init__(self, directory: Path, command: Sequence[str], environment: Mapping[str, str] = ENVIRONMENT) -> None:
        self.directory = directory
        self.command = command
        self.environment = environment
        directory.parent.mkdir(parents=True, exist_ok=True)
        self.start()

    def start(self) -> None:
        self.started = time.monotonic()
        self.is_killed = False
        with self.directory.with_suffix(".out").open("a") as out:
            self.process = subprocess.Popen(self.command, stdout=out, stderr=out, env=self.environment)

    def kill(self) -> None:
        self.is_killed = True
        self.process.kill()
        self.process.wait()

    def log(self) -> list[str]:
        return self.directory.with_suffix(".out").read_text().splitlines()

    def age(self) -> float:
        return time.monotonic() - self.started

    def until(self, holds: Callable[[], object], pause_secs: float = 0.1) -> None:
        until(holds, [self], pause_secs, LONG_WAIT_SECS)

    def proc(self, name: str) -> str:
        return Path(f"/proc/{self.process.pid}/{name}").read_text()

    def cpu_secs(self) -> float:
        return cpu_secs(self.process.pid)

    def usage(self) -> dict[str, float]:
        """CPU seconds, memory in MiB and the counts of /proc/PID/io."""
        used = {name: float(count) for name, count in (line.split(":") for line in self.proc("io").splitlines())}
        sizes = (line.split() for line in self.proc("status").splitlines() if line.endswith("kB"))
        return used | {name[:-1]: int(kib) / 1024 for name, kib, _ in sizes} | {"cpu": self.cpu_secs()}

    def reset_peak(self) -> None:
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")


class Node(Server):
    """A kv-server. Its metrics can be read only without TLS."""

    def __init__(self, directory: Path, command: list[str], environment: Mapping[str, str], members: int) -> None:
        self.client = free_address(members)
        self.http = free_address(members)
        self.checkpoints = directory / "checkpoints"
        own = ["--data", str(directory), "--client", self.client, "--http", self.http]
        super().__init__(directory, command + own, environment)

    def counts(self) -> Counts:
        """Its usage, and each metric with its labels and summed over them."""
        counts = Counts(self.usage())
        for name, labels, count in re.findall(r"^(kv_\w+)(.*) (\S+)$", fetch(self.http, "/metrics"), re.MULTILINE):
            for each in {name, name + labels}:
                counts.add(each, float(count))
        return counts

    def bases(self) -> dict[Path, os.stat_result]:
        return {path: stat for path, stat in files(self.checkpoints).items() if re.fullmatch(r"base-\d+", path.name)}

    def is_proven(self) -> bool:
        """Whether it serves, and has verified its files."""
        counts = self.counts()
        return counts["kv_ready"] >= 1 and not counts.get("kv_replicas_unproven")


class SocketServer(Server):
    """A `kv-server sockets`."""

    def __init__(self, directory: Path, command: list[str]) -> None:
        self.address = free_address()
        self.http = free_address()
        super().__init__(directory, [*command, "--listen", self.address, "--http", self.http])

    def is_ready(self) -> bool:
        return bool(fetch(self.http, "/ready"))


class Cluster:
    """A `with` block starts the nodes, and at its end stops all processes. It keeps their logs only after an error."""

    def __init__(
        self,
        founders: int | Sequence[str],
        flags: str = "",
        *,
        members: int = 1,
        secure: bool = False,
        programs: Path | None = None,
        directory: Path | None = None,
        wait_secs: int = 300,
    ) -> None:
        """`founders` is a number of nodes, or the zone of each. All get the flags, and run `members` members."""
        self.flags = flags
        self.members = members
        self.is_secure = secure
        self.wait_secs = wait_secs
        self.server = (programs or built("debug")) / "kv-server"
        self.client = self.server.with_name("kv")
        self.client_flags = ""
        self.environment = ENVIRONMENT

        self.directory = directory or Path(tempfile.mkdtemp(prefix="kv-cluster-"))
        self.directory.mkdir(exist_ok=True)
        self.zones = [""] * founders if isinstance(founders, int) else list(founders)
        self.peers = [free_address(members) for _ in self.zones]
        self.nodes: list[Node] = []
        self.others: list[Server] = []

        # The data of `load` and `bench`, and their reports.
        self.keys = 0
        self.value_bytes = 0
        self.reports: list[Any] = []

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException as error:
            self.__exit__(type(error))
            raise
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        self.wipe()
        if error:
            print(f"the logs are in {self.directory}", file=sys.stderr)
        else:
            shutil.rmtree(self.directory)

    # Processes

    def start(self, flags: str = "") -> None:
        """Starts the founders on the data that they have, and waits until they settle. The flags hold this once."""
        if self.is_secure and not (self.directory / "ca.pem").exists():
            output(self.server, "certificates", self.directory, "--host", "127.0.0.1")

        is_new = not (self.directory / "1/identity").exists()
        for number, zone in enumerate(self.zones, 1):
            self.add(f"--node {number} {self.address_flags(number)} {flags}", zone)
        if is_new:
            self.init()

        if not self.is_secure:
            for node in self.nodes:
                self.until(node.is_proven)
        self.until_placed()
        self.until(lambda: self.kv("node list")["level"] >= 2)

    def init(self) -> None:
        """Creates the cluster. Benchmarks also run 0.1.8, whose nodes do that automatically."""
        if not re.search(r"^ +init ", output(self.client, "--help"), re.MULTILINE):
            return

        def is_created() -> bool:
            command = self.command("init")
            ran = subprocess.run(command, capture_output=True, text=True, env=ENVIRONMENT)
            if ran.returncode not in (0, *UNREACHABLE):
                raise Failure(f"kv init: {ran.stderr.strip()}")
            return ran.returncode == 0

        self.until(is_created)

    def address_flags(self, number: int) -> str:
        """Tells a founder where the founders are."""
        return "--cluster " + ",".join(f"{other}={peer}" for other, peer in enumerate(self.peers, 1))

    def add(self, flags: str, zone: str = "") -> Node:
        command = [str(self.server), "serve", *flags.split(), *self.flags.split()]
        if zone:
            command += ["--zone", zone]
        if self.members > 1:
            command += ["--members", str(self.members)]
        if self.is_secure:
            for flag, name in (("ca", "ca.pem"), ("cert", "node-127.0.0.1.pem"), ("key", "node-127.0.0.1.key")):
                command.append(f"--tls-{flag}={self.directory / name}")

        self.nodes.append(Node(self.directory / str(len(self.nodes) + 1), command, self.environment, self.members))
        return self.nodes[-1]

    def spawn(self, name: str, command: Sequence[str]) -> Server:
        """Starts another program, which ends with the nodes."""
        self.others.append(Server(self.directory / name, command))
        return self.others[-1]

    def add_socket_server(self, flags: str = "") -> SocketServer:
        """Starts a socket server, which ends with the nodes, and waits until it is ready."""
        command = [str(self.server), "sockets", "--endpoints", self.endpoints(), *flags.split()]
        server = SocketServer(self.directory / f"sockets-{len(self.others) + 1}", command)
        self.others.append(server)
        self.until(server.is_ready)
        return server

    def node(self, number: int) -> Node:
        return self.nodes[number - 1]

    def kill(self, *numbers: int) -> None:
        for number in numbers:
            self.node(number).kill()

    def close(self) -> None:
        """Kills all processes. The data stay."""
        for servers in (self.others, self.nodes):
            while servers:
                servers.pop().kill()

    def restart(self, flags: str = "") -> None:
        self.close()
        self.start(flags)

    def wipe(self) -> None:
        """Kills all processes, and deletes their data. Their output stays."""
        self.close()
        for path in filter(Path.is_dir, self.directory.iterdir()):
            shutil.rmtree(path)

    # Waits

    def until(self, holds: Callable[[], object], pause_secs: float = 0.1) -> None:
        until(holds, [*self.nodes, *self.others], pause_secs, self.wait_secs)

    def until_placed(self) -> None:
        """Waits until no replica moves, and the preferred leaders lead."""
        # A leader waits 10 s before it hands over by itself, which is as long as most runs take.
        shards = self.kv(f"status --wait {self.wait_secs}s")["shards"]
        misplaced = [shard for shard in shards if shard["leader"] != shard["owner"]]
        for shard in misplaced[:TRANSFERS_MAX]:
            # The wait below covers a transfer that fails.
            with suppress(Failure):
                self.kv(f"shard transfer {shard['shard']} --to {shard['owner']}")

        self.kv(f"status --wait {self.wait_secs}s --settled")

    def settle(self) -> None:
        """Waits until no checkpoint file has been written for a second."""
        before = None
        while True:
            now = {path: stat.st_size for node in self.nodes for path, stat in files(node.checkpoints).items()}
            if now == before and not any(path.suffix == ".new" for path in now):
                return
            before = now
            time.sleep(1)

    def rest(self) -> None:
        """Waits until the memtables are empty and no merge runs. Without `--checkpoint-ticks` that takes a minute."""
        self.until(lambda: self.fresh_counts()["kv_shard_table_bytes"] == 0, 0.15)
        self.settle()

    # Calls

    def url(self, number: int) -> str:
        return f"{'https' if self.is_secure else 'http'}://{self.node(number).http}"

    def endpoints(self, has_token: bool = False) -> str:
        """The founders' URL. With TLS it names the administrator's certificate, unless the caller has a token."""
        addresses = ",".join(node.client for node in self.nodes[: len(self.peers)])
        if not self.is_secure:
            return f"kv://{addresses}"

        trusting = f"kv://{addresses}?tls={self.directory}/ca.pem"
        if has_token:
            return trusting
        return f"{trusting}&cert={self.directory}/user-admin.pem&key={self.directory}/user-admin.key"

    def command(self, words: str, has_token: bool = False) -> list[str]:
        options = ["--endpoints", self.endpoints(has_token), "-o", "json", *self.client_flags.split()]
        return [str(self.client), *options, *words.split()]

    def kv(self, words: str, *whole: str | bytes, token: str = "") -> Any:
        """Runs `kv`, and returns its JSON. The first argument is split at spaces, and the others are not."""
        accepted = FINDINGS if words == "doctor" else ()
        environment = ENVIRONMENT | {"KV_TOKEN": token} if token else ENVIRONMENT
        command = self.command(words, has_token=bool(token))
        return json.loads(output(*command, *whole, accepted=accepted, environment=environment))

    def import_lines(self, lines: Iterable[bytes], options: str = "") -> None:
        """Gives the lines to `kv import` through a pipe."""
        with tempfile.TemporaryFile() as printed:
            command = self.command(f"import - {options}")
            importer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=printed, stderr=printed, env=ENVIRONMENT)
            assert importer.stdin
            try:
                # An import that ends early says why.
                with suppress(BrokenPipeError), importer.stdin as pipe:
                    pipe.writelines(lines)
                importer.wait()
            finally:
                importer.kill()
                importer.wait()

            if importer.returncode != 0:
                printed.seek(0)
                raise Failure(f"kv import: {printed.read().decode().strip()}")

    @contextmanager
    def load(self, words: str, value_bytes: int = 0) -> Iterator[subprocess.Popen[bytes]]:
        """Runs `kv bench` on `keys` keys, at most until the block ends. Its report is then the last of `reports`."""
        # With one seed, gets would ask for just the keys that were overwritten.
        data = f"--keys {self.keys} --value-bytes {value_bytes or self.value_bytes} --seed {random.getrandbits(63)}"
        with subprocess.Popen(self.command(f"bench {data} {words}"), stdout=subprocess.PIPE, env=ENVIRONMENT) as bench:
            try:
                yield bench
                bench.send_signal(signal.SIGINT)
                printed = bench.communicate()[0]
            finally:
                bench.kill()

        # Failed operations are a result, which the report has.
        if bench.returncode != 0 and not (printed and json.loads(printed).get("all_errors")):
            raise Failure(f"kv bench has ended with {bench.returncode}")
        self.reports.append(checked(json.loads(printed)))

    def bench(self, words: str, secs_max: float | None = None, value_bytes: int = 0) -> Any:
        with self.load(words, value_bytes) as bench, suppress(subprocess.TimeoutExpired):
            bench.wait(secs_max)
        return self.reports[-1]

    def keep_busy(self, rate: int, prefix: str) -> None:
        """Starts a steady load on a few keys, which ends with the nodes."""
        words = f"bench --rate {rate} --duration 20m --keys 500 --key-bytes 32"
        self.spawn("load", [*self.command(words), "--prefix", prefix])

    # Figures

    @property
    def data_bytes(self) -> int:
        return self.keys * (KEY_BYTES + self.value_bytes)

    def shards(self) -> list[Any]:
        """All shards but the meta shard."""
        return [shard for shard in self.kv("shard list")["shards"] if shard["arc"]]

    def share_of(self, number: int) -> float:
        """The part of the ring that a node holds."""
        arcs = [shard["arc"] for shard in self.shards() if number in shard["nodes"]]
        return float(sum(arc["last"] - arc["first"] for arc in arcs) / 2**64)

    def counts(self) -> Counts:
        total = Counts()
        for node in self.nodes:
            counts = node.counts()
            if "kv_ready" not in counts:
                raise Failure(f"server {node.directory.name} gives no metrics")
            for name, count in counts.items():
                total.add(name, count)
        return total

    def fresh_counts(self) -> Counts:
        """Counts that are not older than this call."""
        time.sleep(SCRAPE_PAUSE_SECS)
        return self.counts()

    def cpu_secs(self) -> float:
        """The nodes' CPU time so far. Unlike `counts` it costs them nothing."""
        return sum(node.cpu_secs() for node in self.nodes)

    def file_sizes(self) -> list[int]:
        """The bytes of each base and delta of the first node."""
        found = files(self.nodes[0].checkpoints)
        return [stat.st_size for path, stat in found.items() if path.name.startswith(("base-", "delta-"))]


def measured(founders: int, flags: str = "", *, secure: bool = False, programs: Path | None = None) -> Cluster:
    """A cluster for a benchmark, by default of the profile `dist`. The variable FLAGS has more flags for its nodes."""
    # Otherwise SIGTERM would end the script at once, and leave the nodes running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    flags = f"{flags} {os.environ.get('FLAGS', '')}"
    return Cluster(founders, flags, secure=secure, programs=programs or built("dist"), wait_secs=LONG_WAIT_SECS)


def checked(report: Any) -> Any:
    if report["get"]["found"] != report["get"]["count"]:
        raise Failure("a get did not find its key")
    report.pop("repetitions", None)
    return report


def ms(report: Any, operation: str, quantile: str) -> float:
    """A latency in a report of `kv bench`."""
    return float(report[operation]["latency_micros"][quantile] / 1000)
