"""The parts on many shards. Their values are random, so that compression plays no part in them."""

import time
from argparse import Namespace

from launcher import Cluster, Failure, output
from results import Figures

from . import data
from .tables import Table
from .variants import builds, early_checkpoints, founded, in_turn, scaled

SCAN_SHARDS = 100
SCAN_ENTRIES = 50
SCANS = 9


def described_keys(options: Namespace) -> str:
    return f"The data are {scaled(options, options.shard_keys):,} keys with values of {options.value_bytes:,} B."


def puts(options: Namespace) -> Table:
    """`kv import` puts new keys with random values. A node has a budget of 512 MiB, so that its memtables together
    cause checkpoints from 32 MiB on. The CPU is that of all servers, until these checkpoints and their merges have
    ended. The last keys stay in memtables.
    """
    keys = scaled(options, options.shard_keys)
    values = data.random_values(options.value_bytes)
    table = Table(f"{described_keys(options)} Nodes: {options.nodes}.")

    for shards in (12, options.many_shards):
        for variant in in_turn(builds(options), options.rounds):
            flags = f"--memory-bytes {512 << 20}"
            with founded(options, variant, nodes=options.nodes, shards=shards, keys=keys, flags=flags) as cluster:
                table.add(variant.name, put_figures(cluster, values), f"{shards:,} shards")
    return table


def put_figures(cluster: Cluster, values: data.Values) -> Figures:
    before = cluster.cpu_secs()
    began = time.monotonic()
    cluster.import_lines(data.lines(range(cluster.keys), values))
    secs = time.monotonic() - began
    cluster.settle()

    yield "servers' CPU per put, µs", (cluster.cpu_secs() - before) * 1e6 / cluster.keys
    yield "puts per second", cluster.keys / secs
    yield "files of a node afterwards", len(cluster.file_sizes())


def scans(options: Namespace) -> Table:
    """`kv scan` asks one node with 100 shards for 50 entries, from several keys on. All keys are in files, and have
    random values. Sections are counted by `kv_index_reads_total`; a scan reads some in each file.
    """
    keys = scaled(options, options.shard_keys)
    values = data.random_values(options.value_bytes)
    table = Table(described_keys(options))

    for variant in builds(options):
        with founded(options, variant, nodes=1, shards=SCAN_SHARDS, keys=keys) as cluster:
            # As in `sizes`, each shard gets one file. Otherwise the speed of the import would decide their number.
            cluster.import_lines(data.lines(range(keys), values))
            cluster.restart(early_checkpoints(options))
            cluster.rest()

            # A scan near the end would find less in each shard than it asks for.
            for scan in range(SCANS):
                table.add(variant.name, scan_figures(cluster, scan * keys // 2 // SCANS))
    return table


def scan_figures(cluster: Cluster, first: int) -> Figures:
    before = cluster.fresh_counts()
    entries = output(*cluster.command(f"scan --from {data.key(first)} --limit {SCAN_ENTRIES} -o json")).splitlines()
    used = cluster.fresh_counts() - before
    if len(entries) != SCAN_ENTRIES:
        raise Failure(f"a scan has found {len(entries)} of {SCAN_ENTRIES} entries")

    yield "sections read", used["kv_index_reads_total"]
    yield "KB of sections", used["kv_index_read_bytes_total"] / 1000
    yield "files", len(cluster.file_sizes())
