"""What a run needs of Linux: addresses, small disks, and another user."""

import ctypes
import os
import socket
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import mean

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNS = 0x20000
NOBODY = 65534
# Settings in the environment would change the nodes, or whom a program calls.
ENVIRONMENT = {name: text for name, text in os.environ.items() if not name.startswith(("KV_", "OTEL_"))}
# Below the ephemeral ports, so that no connection takes a port while its node restarts.
PORTS = iter(range(15_000, 20_000))


@dataclass(frozen=True)
class Machine:
    programs: Path
    can_mount: bool
    can_change_user: bool


def examine(programs: Path) -> Machine:
    can_mount = succeeds(["unshare", "--mount", "mount", "-t", "tmpfs", "kv", str(programs)])
    can_change_user = os.getuid() == 0 and succeeds([str(programs / "kv-server"), "--version"], NOBODY)
    return Machine(programs, can_mount, can_change_user)


def succeeds(command: list[str], user: int | None = None) -> bool:
    try:
        return subprocess.run(command, capture_output=True, user=user, group=user).returncode == 0
    except OSError:
        return False


def is_crowded() -> bool:
    """Whether many threads wait for a CPU. It takes half a second to tell."""
    runnable = []
    for _ in range(10):
        time.sleep(0.05)
        runnable.append(int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0]))
    return mean(runnable) > 5 * (os.cpu_count() or 1)


def checked(result: int) -> int:
    """Raises the error of a call of the C library."""
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def mount_disks(directories: list[Path]) -> None:
    """Mounts disks that only this process and its children see, and that end with them."""
    checked(LIBC.unshare(CLONE_NEWNS))
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    for directory in directories:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4g,mode=755", "kv", directory], check=True)


def leave_free(disk: Path, free_bytes: int) -> None:
    """Resizes such a disk, which costs less than filling it. Nothing may write to it meanwhile."""
    usage = os.statvfs(disk)
    used_bytes = (usage.f_blocks - usage.f_bfree) * usage.f_frsize
    # A size of 0 would mean no limit.
    subprocess.run(["mount", "-o", f"remount,size={max(used_bytes + free_bytes, 1)}", disk], check=True)


def free_address() -> str:
    """Each process has a loopback address of its own, so that parallel runs never meet."""
    host = socket.inet_ntoa((127 << 24 | 1 << 23 | os.getpid()).to_bytes(4))
    for port in PORTS:
        try:
            socket.create_server((host, port)).close()
        except OSError:
            continue
        return f"{host}:{port}"
    raise OSError(f"no port of {host} is free")


def threads_of(pid: int) -> list[int]:
    try:
        return [int(name) for name in os.listdir(f"/proc/{pid}/task")]
    except FileNotFoundError:
        return []


def tree(top: Path) -> list[Path]:
    """A path and all below it, also behind links. Files may come and go meanwhile."""
    found = [top]
    for parent, directories, files in os.walk(top, followlinks=True):
        found += (Path(parent, name) for name in directories + files)
    return sorted(found)
