"""Processes, files and the page cache of this machine."""

import ctypes
import os
import socket
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from stat import S_ISREG

MIB = 1 << 20
# Below the ephemeral ports, so that no connection takes a port while its node restarts.
PORTS = iter(range(20_000 + os.getpid() % 40 * 250, 32_000))
SYS_PROCESS_MADVISE, MADV_PAGEOUT = 440, 21
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Failure(Exception):
    """Ends a part. The next one runs all the same."""


def free_address() -> str:
    for port in PORTS:
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return f"127.0.0.1:{port}"
    raise Failure("no port is free")


def fetch(address: str, path: str, body: bytes | None = None) -> str:
    """The body of a successful answer, or nothing."""
    with suppress(OSError), HTTP.open(f"http://{address}{path}", body, timeout=10) as answer:
        return str(answer.read().decode())
    return ""


def output(*command: object) -> str:
    ran = subprocess.run(list(map(str, command)), capture_output=True, text=True)
    if ran.returncode != 0:
        raise Failure(f"{Path(str(command[0])).name}: {ran.stderr.strip()}")
    return ran.stdout


@contextmanager
def every(secs: float, action: Callable[[], object]) -> Iterator[None]:
    """Acts once, and then repeatedly in another thread."""
    done = threading.Event()

    def repeat() -> None:
        while not done.wait(secs):
            action()

    action()
    with ThreadPoolExecutor(1) as thread:
        repeating = thread.submit(repeat)
        try:
            yield
        finally:
            done.set()
        repeating.result()


def files(directory: Path) -> dict[Path, os.stat_result]:
    """The files below a directory, in which they come and go."""
    found = {}
    for parent, _, names in os.walk(directory):
        for path in (Path(parent, name) for name in names):
            with suppress(FileNotFoundError):
                found[path] = path.stat()
    return {path: stat for path, stat in found.items() if S_ISREG(stat.st_mode)}


def disk_bytes(*directories: Path) -> int:
    blocks = {stat.st_ino: stat.st_blocks for directory in directories for stat in files(directory).values()}
    return 512 * sum(blocks.values())


def evict(directory: Path) -> None:
    """Drops files from the page cache, but for those that are still written. It needs no root."""
    for path in files(directory):
        if path.suffix != ".new":
            with suppress(FileNotFoundError), path.open("rb", 0) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cache(directory: Path) -> None:
    for path in files(directory):
        with suppress(FileNotFoundError), path.open("rb", 0) as file:
            while file.read(MIB):
                pass


class Server:
    """A process with a data directory. Its output goes to a file beside that."""

    def __init__(self, directory: Path, command: list[str], environment: dict[str, str]) -> None:
        self.directory, self.command, self.environment = directory, command, environment
        directory.parent.mkdir(parents=True, exist_ok=True)
        self.start()

    def start(self) -> None:
        self.started = time.monotonic()
        with self.directory.with_suffix(".out").open("a") as out:
            self.process = subprocess.Popen(self.command, stdout=out, stderr=out, env=os.environ | self.environment)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def log(self) -> list[str]:
        return self.directory.with_suffix(".out").read_text().splitlines()

    def age(self) -> float:
        return time.monotonic() - self.started

    def until(self, holds: Callable[[], object], pause: float = 0.1) -> None:
        """Waits while the process lives. The time limit of the part interrupts it."""
        while not holds():
            if self.process.poll() is not None:
                raise Failure(f"server {self.directory.name} has ended with {self.process.returncode}")
            time.sleep(pause)

    def proc(self, name: str) -> str:
        return Path(f"/proc/{self.process.pid}/{name}").read_text()

    def usage(self) -> dict[str, float]:
        """CPU seconds, memory in MiB and the counts of /proc/PID/io."""
        used = {name: float(count) for name, count in (line.split(":") for line in self.proc("io").splitlines())}
        sizes = (line.split() for line in self.proc("status").splitlines() if line.endswith("kB"))
        ticks = sum(map(int, self.proc("stat").rpartition(")")[2].split()[11:13]))
        return used | {name[:-1]: int(kib) / 1024 for name, kib, _ in sizes} | {"cpu": ticks / os.sysconf("SC_CLK_TCK")}

    def reset_peak(self) -> None:
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")

    def page_out(self, path: Path) -> None:
        """Drops the pages of a mapped file, which `evict` leaves. It needs CAP_SYS_NICE."""
        libc = ctypes.CDLL(None, use_errno=True)
        process = os.pidfd_open(self.process.pid)
        try:
            for line in self.proc("maps").splitlines():
                if line.endswith(str(path)):
                    first, end = (int(address, 16) for address in line.split()[0].split("-"))
                    # A call takes less than 2 GiB.
                    for start in range(first, end, 1024 * MIB):
                        span = (ctypes.c_size_t * 2)(start, min(end - start, 1024 * MIB))
                        if libc.syscall(SYS_PROCESS_MADVISE, process, span, ctypes.c_size_t(1), MADV_PAGEOUT, 0) < 0:
                            raise Failure(f"mapped pages can't be evicted: {os.strerror(ctypes.get_errno())}")
        finally:
            os.close(process)


def machine(directory: Path) -> str:
    models = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    model = models[0].partition(": ")[2] if models else "unknown model"
    gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 1024 / MIB
    system = output("df", "--output=fstype", directory).split()[-1]
    return f"{os.cpu_count()} CPUs ({model}), {gib:.0f} GiB of memory, {system}"
