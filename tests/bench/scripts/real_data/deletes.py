"""The parts on deleted and expiring keys."""

import http.client
import json
import statistics
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import closing

from launcher import Cluster, Failure, fetch
from results import Figures

from . import rocks
from .tables import Table
from .variants import builds, early_checkpoints, founded, in_turn, scaled

# It sorts behind all jobs, which are numbered.
WAITING_JOB = "jobs/waiting"
# So many bytes of other data for each job keep the deleted jobs below the share at which a base merge is due.
BALLAST_BYTES_A_JOB = 500
BALLAST_VALUE_BYTES = 100_000
# Half of the ballast must be worth a base merge, which takes 4 MiB.
BALLAST_KEYS_MIN = 100
REPEAT_SECS = 2

# The common deadline leaves the import the time that it needs at this rate, and a margin.
IMPORT_KEYS_A_SECOND_MIN = 12_500
IMPORT_MARGIN_SECS = 3
# A time to live begins only when its line has passed the pipe and the log, so deadlines are late, usually by less.
DEADLINE_SKEW_SECS = 0.2
TICK_SECS = 0.05


def job(number: int) -> str:
    return f"jobs/{number:011}"


def tombstones(options: Namespace) -> Table:
    """A scan asks again and again for the first key of a queue whose earlier keys are deleted. The keys and their
    tombstones are in files, and no merge has dropped them. kv has one shard on one node, and its times include a call
    over HTTP. RocksDB runs within the process.
    """
    jobs = scaled(options, options.deleted_keys)
    table = Table(f"The queue has {jobs:,} deleted keys.")

    for variant in builds(options):
        flags = f"--http-data {early_checkpoints(options)}"
        with founded(options, variant, nodes=1, shards=1, flags=flags) as cluster:
            table.add(variant.name, queue_of_kv(cluster, jobs))

    table.add(rocks.NAME, queue_of_rocksdb(options, jobs))
    return table


def add_ballast(cluster: Cluster, jobs: int) -> None:
    """Gives the shard a large base and no deltas. Otherwise the jobs could cause a base merge, and vanish in it."""
    keys = max(jobs * BALLAST_BYTES_A_JOB // BALLAST_VALUE_BYTES, BALLAST_KEYS_MIN)
    for prefix, count in (("kept/", keys), ("surplus/", keys // 2)):
        load = f"--mix put --distribution new --out 16 --prefix {prefix} --count {count}"
        cluster.keys = count
        cluster.bench(load, value_bytes=BALLAST_VALUE_BYTES)
    cluster.rest()

    # This frees so much that everything is merged.
    cluster.kv("del --prefix surplus/ --yes")
    cluster.rest()


def queue_of_kv(cluster: Cluster, jobs: int) -> Figures:
    node = cluster.nodes[0]
    add_ballast(cluster, jobs)
    bases = set(node.bases())

    cluster.kv(f"put {WAITING_JOB} 1")
    cluster.import_lines(b'{"key":"%s","value":"12345678"}\n' % job(number).encode() for number in range(jobs))
    cluster.rest()
    deleted = cluster.kv("del --prefix jobs/0 --yes")["deleted"]
    cluster.rest()

    if deleted != jobs:
        raise Failure(f"{deleted} of {jobs} keys are deleted")
    if not bases <= set(node.bases()):
        raise Failure("a base merge has dropped the tombstones")

    with closing(http.client.HTTPConnection(node.http)) as connection:

        def first_key(start: str) -> object:
            connection.request("GET", f"/v1/keys?from={start}&limit=1")
            page = json.loads(connection.getresponse().read())
            return next((entry["key"] for entry in page.get("entries", [])), page)

        yield from scan_figures(first_key, cluster.cpu_secs)


def queue_of_rocksdb(options: Namespace, jobs: int) -> Figures:
    with rocks.database(options.data) as database:
        database.put(WAITING_JOB.encode(), b"1")
        for number in range(jobs):
            database.put(job(number).encode(), b"12345678")
        database.flush()

        # Two files are too few for a compaction.
        for number in range(jobs):
            database.delete(job(number).encode())
        database.flush()

        def first_key(start: str) -> object:
            cursor = database.iter()
            cursor.seek(start.encode())
            return cursor.key().decode()

        yield from scan_figures(first_key, time.process_time)


def scan_figures(first_key: Callable[[str], object], cpu_secs: Callable[[], float]) -> Figures:
    def scan_ms(start: str) -> float:
        began = time.perf_counter()
        found = first_key(start)
        secs = time.perf_counter() - began
        if found != WAITING_JOB:
            raise Failure(f"the scan has found {found}")
        return secs * 1000

    # These scans also open the connection, so that the first one behind the tombstones does not pay for that.
    yield "scan that begins at the key, ms", statistics.median(scan_ms(WAITING_JOB) for _ in range(25))
    yield "first scan, ms", scan_ms("jobs/")

    before = cpu_secs()
    end = time.monotonic() + REPEAT_SECS
    times = []
    while time.monotonic() < end:
        times.append(scan_ms("jobs/"))
    yield "repeated scan, median, ms", statistics.median(times)
    yield "repeated scan, CPU, ms", (cpu_secs() - before) * 1000 / len(times)


def expiry(options: Namespace) -> Table:
    """All keys of one shard have the same deadline, and are in files by then. The time runs from that deadline until
    the last key is gone.
    """
    keys = scaled(options, options.expiring_keys)
    table = Table(f"The shard has {keys:,} keys. Nodes: {options.nodes}.")

    for variant in in_turn(builds(options), options.rounds):
        flags = f"--http-data {early_checkpoints(options)}"
        with founded(options, variant, nodes=options.nodes, shards=1, keys=keys, flags=flags) as cluster:
            table.add(variant.name, expiry_figures(cluster, options.checkpoint_ticks * TICK_SECS))
    return table


def ms_until(deadline: float) -> int:
    left_ms = round((deadline - time.monotonic()) * 1000)
    if left_ms <= 0:
        raise Failure(f"the keys were not in files in time: this part needs {IMPORT_KEYS_A_SECOND_MIN:,} puts a second")
    return left_ms


def expiring_lines(keys: int, deadline: float) -> Iterator[bytes]:
    for number in range(keys):
        yield b'{"key":"offers/%09d","ttl_ms":%d,"value":"1"}\n' % (number, ms_until(deadline))


def expiry_figures(cluster: Cluster, checkpoint_secs: float) -> Figures:
    node = cluster.nodes[0]
    deadline = time.monotonic() + cluster.keys / IMPORT_KEYS_A_SECOND_MIN + checkpoint_secs + IMPORT_MARGIN_SECS
    cluster.import_lines(expiring_lines(cluster.keys, deadline))

    # Keys expire in the order of their deadlines, so this one should go last. A get of it costs less than a count.
    cluster.kv(f"put last 1 --ttl {ms_until(deadline + DEADLINE_SKEW_SECS)}ms")
    cluster.rest()
    time.sleep(ms_until(deadline) / 1000)

    before = cluster.cpu_secs()
    node.until(lambda: not fetch(node.http, "/v1/keys/last"), 0.02)
    secs = time.monotonic() - deadline
    cpu_secs = cluster.cpu_secs() - before

    # If the import has stalled, some deadlines were later still. The figures then err on the slow side.
    while cluster.kv("count")["keys"]:
        secs = time.monotonic() - deadline
        cpu_secs = cluster.cpu_secs() - before

    yield "expired keys per second", cluster.keys / secs
    yield "time, s", secs
    yield "servers' CPU per key, µs", cpu_secs * 1e6 / cluster.keys
