"""The part on backups. tests/bench/storage.md has its method."""

import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Generator
from pathlib import Path

from changes import under_load
from data_set import DataSet
from host import evict
from launcher import ENVIRONMENT, KEY_BYTES, MIB, Failure
from results import Figures


def backup(cluster: DataSet) -> Figures:
    with tempfile.TemporaryDirectory(dir=cluster.options.data) as store:
        os.sync()
        cluster.evict()
        yield from back_up_and_restore(cluster, Path(store))


def run(name: str, command: list[str]) -> Generator[tuple[str, float], None, bytes]:
    """Yields the peak memory of a command, and returns its output."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=ENVIRONMENT) as process:
        try:
            printed = process.stdout.read() if process.stdout else b""
            _, status, usage = os.wait4(process.pid, 0)
        finally:
            process.kill()
    if status != 0:
        raise Failure(f"the {name} has failed")
    yield f"{name}: peak memory of the command, MiB", usage.ru_maxrss / 1024
    return printed


def rate(name: str, cluster: DataSet, began: float) -> tuple[str, float]:
    mib = cluster.keys * (KEY_BYTES + cluster.value_bytes) / MIB
    return f"{name}, MiB of data per second", mib / (time.monotonic() - began)


def back_up_and_restore(cluster: DataSet, store: Path) -> Figures:
    unlimited, began = f"backup {store} --bytes-per-second 0", time.monotonic()
    first = json.loads((yield from run("backup", cluster.command(unlimited))))
    yield rate("backup", cluster, began)
    yield "size of the backup, MiB", first["stored_bytes"] / MIB
    yield "pause, ms", first["pause_ms"]
    cluster.bench(f"--mix put --count {max(1, cluster.keys // 100)}")
    yield "sent after 1 % of changes, %", 100 * cluster.kv(unlimited)["sent_bytes"] / first["stored_bytes"]

    def beside_clients() -> Figures:
        yield "pause beside clients, ms", cluster.kv(f"backup {store}")["pause_ms"]

    shutil.rmtree(store)
    yield from under_load(cluster, beside_clients())

    cluster.wipe()
    cluster.start()
    evict(store)
    began = time.monotonic()
    restored = json.loads((yield from run("restore", cluster.command(f"restore {store}"))))
    yield rate("restore", cluster, began)
    if restored["written"] != cluster.keys:
        raise Failure(f"{restored['written']} of {cluster.keys} keys are restored")
    cluster.bench("--mix get --count 1000")
    cluster.filled.write_text(str(cluster.keys))
