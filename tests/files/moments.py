"""When an act strikes: after some time, or just after the node has done something to a file."""

import os
import select
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

from machine import LIBC, checked, threads_of, tree
from nodes import Node

# The masks of inotify(7).
EVENTS = {"created": 0x100, "renamed": 0x80, "written": 0x2, "opened": 0x20, "deleted": 0x200}
EVENT_WEIGHTS = [3, 3, 1, 1, 1]
EVENT_HEADER = struct.Struct("iIII")
EVENT_WAIT_SECS = 3


@dataclass(frozen=True)
class Moment:
    name: str
    # The file of the event, within the data directory.
    file: Path | None = None


@contextmanager
def draw_moment(node: Node, random: Random) -> Iterator[Moment]:
    """Waits for a moment. After an event, the node stands still until the block ends."""
    if not node.process or not node.is_running():
        yield Moment("while stopped")
        return

    time.sleep(random.choice([0, 0.1, 1]) * random.random())
    if random.random() < 0.35:
        yield Moment("at some time")
        return

    [event] = random.choices(list(EVENTS), EVENT_WEIGHTS)
    with ExitStack() as stack:
        inotify = checked(LIBC.inotify_init1(os.O_CLOEXEC))
        stack.callback(os.close, inotify)
        with ahead_of(node.process.pid):
            file = await_event(inotify, node.home, EVENTS[event], skipped=random.randrange(4))
            stack.enter_context(node.paused())
        yield Moment(f"when a file is {event}", file.relative_to(node.home)) if file else Moment("at some time")


def await_event(inotify: int, top: Path, mask: int, skipped: int) -> Path | None:
    directories = [path for path in tree(top) if path.is_dir()]
    watched = {LIBC.inotify_add_watch(inotify, bytes(path), mask): path for path in directories}

    deadline = time.monotonic() + EVENT_WAIT_SECS
    while select.select([inotify], [], [], max(deadline - time.monotonic(), 0))[0]:
        events = os.read(inotify, 4096)
        watch, _, _, length = EVENT_HEADER.unpack_from(events)
        # A rare event may not come again in time.
        is_late = deadline - time.monotonic() < EVENT_WAIT_SECS * 2 / 3
        if (skipped <= 0 or is_late) and watch in watched:
            return watched[watch] / os.fsdecode(events[EVENT_HEADER.size :][:length].rstrip(b"\0"))
        skipped -= 1
    return None


@contextmanager
def ahead_of(pid: int) -> Iterator[None]:
    """Shares one CPU with a process, at a higher priority if that is permitted.

    An event then wakes this thread before the process makes its next system call. Otherwise an act would hardly ever
    fall between two calls.
    """

    def confine(cpus: set[int]) -> None:
        os.sched_setaffinity(0, cpus)
        for thread in threads_of(pid):
            with suppress(ProcessLookupError):
                os.sched_setaffinity(thread, cpus)

    allowed = os.sched_getaffinity(0)
    confine({sorted(allowed)[pid % len(allowed)]})
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    try:
        yield
    finally:
        with suppress(PermissionError):
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
        confine(allowed)
