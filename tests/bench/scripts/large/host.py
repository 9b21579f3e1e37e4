"""The page cache, the disk, the CPUs and the description of this machine."""

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from launcher import MIB, files, output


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


def cpu_ticks() -> list[int]:
    """The machine's CPU time by state, as in /proc/stat."""
    return [int(count) for count in Path("/proc/stat").read_text().split()[1:9]]


def busy_percent(earlier: list[int]) -> float:
    """How busy all CPUs have been since `cpu_ticks` returned these counts."""
    ticks = [now - then for now, then in zip(cpu_ticks(), earlier, strict=True)]
    idle, iowait = ticks[3:5]
    return 100 - 100 * (idle + iowait) / sum(ticks)


def machine(directory: Path) -> str:
    models = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    model = models[0].partition(": ")[2] if models else "unknown model"
    gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 1024 / MIB
    system = output("df", "--output=fstype", directory).split()[-1]
    return f"{os.cpu_count()} CPUs ({model}), {gib:.0f} GiB of memory, {system}"
