"""The part on backups, beside `etcdctl snapshot`. tests/bench/README.md has its method."""

import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Generator
from pathlib import Path

from changes import at_half_load
from data_set import DataSet
from etcd import Etcd
from host import evict
from launcher import ENVIRONMENT, KEY_BYTES, MIB, Failure
from results import Figures


def backup(subject: DataSet | Etcd) -> Figures:
    with tempfile.TemporaryDirectory(dir=subject.options.data) as store:
        os.sync()
        subject.evict()
        yield from of_etcd(subject, Path(store)) if isinstance(subject, Etcd) else of_kv(subject, Path(store))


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


def rate(name: str, subject: DataSet | Etcd, began: float) -> tuple[str, float]:
    mib = subject.keys * (KEY_BYTES + subject.value_bytes) / MIB
    return f"{name}, MiB of data per second", mib / (time.monotonic() - began)


def of_kv(cluster: DataSet, store: Path) -> Figures:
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
    yield from at_half_load(cluster, beside_clients())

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


def of_etcd(etcd: Etcd, store: Path) -> Figures:
    snapshot, peer, began = store / "snapshot", f"http://{etcd.peers[0]}", time.monotonic()
    yield from run("backup", f"etcdctl --endpoints {etcd.clients[0]} snapshot save {snapshot}".split())
    yield rate("backup", etcd, began)
    yield "size of the backup, MiB", snapshot.stat().st_size / MIB

    etcd.wipe()
    evict(store)
    member, began = f"--name n0 --initial-cluster n0={peer} --initial-advertise-peer-urls {peer}", time.monotonic()
    yield from run("restore", f"etcdctl snapshot restore {snapshot} {member} --data-dir {etcd.directory}/0".split())
    etcd.add("").until(lambda: "kvs" in etcd.read_last_key(0))
    yield rate("restore", etcd, began)
