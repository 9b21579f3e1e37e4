"""The parts on the CPU that compression costs. All have three nodes."""

import random
import tempfile
import time
from argparse import Namespace
from collections.abc import Iterable
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path

from launcher import MIB, WRITTEN, Cluster, Failure
from results import Figures

from . import data
from .tables import Table
from .variants import (
    Variant,
    builds_and_uncompressed,
    early_checkpoints,
    ended_children_cpu_secs,
    founded,
    get_uniformly,
    in_turn,
    scaled,
)

# A turn of gets lasts about half a second. Only many short turns show a difference of a few percent.
GETS_A_TURN = 50_000
GET_TURNS_A_ROUND = 3


def new_table(options: Namespace) -> Table:
    keys = f"{scaled(options, options.cpu_keys):,} keys with values of {options.value_bytes:,} B"
    budget = f"a budget of {options.cpu_memory_mib:,} MiB"
    return Table(f"The data are {keys} in {options.cpu_shards} shards. For writes, a node has {budget}.")


def new_cluster(options: Namespace, variant: Variant) -> AbstractContextManager[Cluster]:
    # Few shards and small memtables give little data the merges of much data. In particular, no base merge is due for
    # less than 4 MiB of overwritten records in a shard.
    flags = f"--memory-bytes {options.cpu_memory_mib << 20} {early_checkpoints(options)}"
    keys = scaled(options, options.cpu_keys)
    return founded(options, variant, nodes=3, shards=options.cpu_shards, keys=keys, flags=flags)


def puts(options: Namespace) -> Table:
    """`kv import` puts pieces of the cities' JSON from a pipe: first new keys in ascending order, then as many
    overwrites of uniformly chosen keys. The servers' CPU is that of all three, until checkpoints and merges have ended.
    It leaves out the merge that a node at rest may do minutes later. The size of the files shows what is left.
    """
    return put_table(options, data.json_values(options.value_bytes, options.scale))


def random_puts(options: Namespace) -> Table:
    """The same load as in `puts`, with random values that all differ within a block. The client decodes base64."""
    return put_table(options, data.random_values(options.value_bytes))


def put_table(options: Namespace, values: data.Values) -> Table:
    table = new_table(options)
    for variant in in_turn(builds_and_uncompressed(options), options.rounds):
        with new_cluster(options, variant) as cluster:
            numbers = range(cluster.keys)
            table.add(variant.name, put_figures(cluster, data.lines(numbers, values)), "new keys")

            chosen = random.Random(1).choices(numbers, k=cluster.keys)
            overwrites = data.lines(chosen, values, shift=len(values) // 2)
            table.add(variant.name, put_figures(cluster, overwrites), "overwrites")
    return table


def put_figures(cluster: Cluster, lines: Iterable[bytes]) -> Figures:
    """Imports as many lines as the cluster has keys."""
    before = cluster.fresh_counts()
    client_before = ended_children_cpu_secs()
    began = time.monotonic()
    cluster.import_lines(lines)
    secs = time.monotonic() - began
    client_secs = ended_children_cpu_secs() - client_before

    cluster.rest()
    used = cluster.counts() - before

    yield "servers' CPU per put, µs", used["cpu"] * 1e6 / cluster.keys
    yield "client's CPU per put, µs", client_secs * 1e6 / cluster.keys
    yield "puts per second", cluster.keys / secs
    yield "bytes to a node's checkpoint files per byte put", used[WRITTEN] / len(cluster.nodes) / cluster.data_bytes
    yield "size of the files per byte of data", sum(cluster.file_sizes()) / cluster.data_bytes


def gets(options: Namespace) -> Table:
    """`kv bench` gets uniformly chosen keys, 256 at a time. The nodes were restarted with default settings and empty
    memtables, so all answers come from files. As many gets as there are keys have warmed the caches.
    """
    kinds = {
        "JSON": data.json_values(options.value_bytes, options.scale),
        "random": data.random_values(options.value_bytes),
    }
    variants = builds_and_uncompressed(options)

    table = new_table(options)
    for kind, values in kinds.items():
        with ExitStack() as running:
            clusters = {variant: running.enter_context(new_cluster(options, variant)) for variant in variants}
            for cluster in clusters.values():
                cluster.import_lines(data.lines(range(cluster.keys), values))

            for cluster in clusters.values():
                cluster.rest()
                cluster.restart()
                get_uniformly(cluster, cluster.keys)

            for variant in in_turn(variants, GET_TURNS_A_ROUND * options.rounds):
                table.add(variant.name, get_figures(clusters[variant], scaled(options, GETS_A_TURN)), kind)
    return table


def get_figures(cluster: Cluster, count: int) -> Figures:
    before = cluster.fresh_counts()

    # The meta shard has noted the nodes' new addresses since the restart.
    if before["kv_shard_table_bytes"] != before['kv_shard_table_bytes{shard="0"}']:
        raise Failure("the memtables are not empty, so gets may not reach the files")

    report = get_uniformly(cluster, count)
    used = cluster.fresh_counts() - before

    yield "servers' CPU per get, µs", report["servers"]["cpu_micros_per_operation"]
    yield "gets per second", report["operations_per_second"]
    yield "sections read per get", used["kv_index_reads_total"] / count
    yield "gets left to reader threads, %", 100 * used["kv_index_fetches_total"] / count


def restore(options: Namespace) -> Table:
    """Each column restores its own backup of the JSON values from a directory into a new cluster. The time is that of
    `kv restore`. The servers' CPU is that of all three, until checkpoints and merges have ended.
    """
    values = data.json_values(options.value_bytes, options.scale)
    variants = builds_and_uncompressed(options)

    table = new_table(options)
    with tempfile.TemporaryDirectory(dir=options.data) as stores:
        for variant in variants:
            with new_cluster(options, variant) as cluster:
                table.add(variant.name, back_up(cluster, values, Path(stores, variant.name)))

        for variant in in_turn(variants, options.rounds):
            with new_cluster(options, variant) as cluster:
                table.add(variant.name, restore_figures(cluster, Path(stores, variant.name)))
    return table


def back_up(cluster: Cluster, values: data.Values, store: Path) -> Figures:
    cluster.import_lines(data.lines(range(cluster.keys), values))
    cluster.rest()

    backup = cluster.kv(f"backup {store} --bytes-per-second 0")
    yield "size of the backup, MiB", backup["stored_bytes"] / MIB


def restore_figures(cluster: Cluster, store: Path) -> Figures:
    servers_before = cluster.cpu_secs()
    client_before = ended_children_cpu_secs()
    began = time.monotonic()
    restored = cluster.kv(f"restore {store}")
    secs = time.monotonic() - began
    client_secs = ended_children_cpu_secs() - client_before

    if restored["written"] != cluster.keys:
        raise Failure(f"{restored['written']} of {cluster.keys} keys are restored")
    cluster.rest()

    yield "time, s", secs
    yield "MiB of data per second", cluster.data_bytes / MIB / secs
    yield "servers' CPU per key, µs", (cluster.cpu_secs() - servers_before) * 1e6 / cluster.keys
    yield "client's CPU per key, µs", client_secs * 1e6 / cluster.keys
