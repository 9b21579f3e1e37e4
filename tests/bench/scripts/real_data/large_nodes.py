"""The parts with more data: the repair of a node, and its memory."""

import shutil
from argparse import Namespace
from contextlib import ExitStack

from launcher import MIB, Cluster, Failure, files
from results import Figures

from . import data
from .tables import Table
from .variants import builds, builds_and_uncompressed, early_checkpoints, founded, get_uniformly, in_turn, scaled

# Long values fill three nodes within seconds.
REPAIR_VALUE_BYTES = 8192
# Enough to fill every cache that the budget allows.
MEMORY_GETS_MAX = 300_000


def repair(options: Namespace) -> Table:
    """One of three nodes is killed, and an empty node at its address replaces it. The nodes have default settings, and
    no client calls. The values are random, so compression does not shorten the transfer. The cluster first waits until
    the old node has been silent for three seconds; the transfer begins with the first file. The new node gets about one
    replica a second at most, so only shards that take longer show the rate of the senders.
    """
    keys = scaled(options, options.repair_mib * MIB / REPAIR_VALUE_BYTES)
    values = data.random_values(REPAIR_VALUE_BYTES)
    variants = builds(options)
    shards = options.repair_shards
    mib = keys * REPAIR_VALUE_BYTES / MIB
    table = Table(f"The data are {mib:,.0f} MiB in values of {REPAIR_VALUE_BYTES:,} B, in {shards} shards.")

    with ExitStack() as running:
        clusters = {}
        for variant in variants:
            new = founded(options, variant, nodes=3, shards=shards, keys=keys, flags=early_checkpoints(options))
            cluster = running.enter_context(new)
            cluster.value_bytes = REPAIR_VALUE_BYTES
            cluster.import_lines(data.lines(range(keys), values))
            cluster.rest()
            cluster.restart()
            clusters[variant] = cluster

        for variant in in_turn(variants, options.rounds):
            table.add(variant.name, replace_last_node(clusters[variant]))
    return table


def replace_last_node(cluster: Cluster) -> Figures:
    cluster.until_placed()
    old_ids = {node["node"] for node in cluster.kv("node list")["nodes"]}
    replicas = len(cluster.kv("shard list")["shards"])

    def is_refilled() -> bool:
        listed = cluster.kv("node list")
        new = [node for node in listed["nodes"] if node["node"] not in old_ids]
        return bool(new and new[0]["ready"] and new[0]["replicas"] == replicas and not listed["under_way"])

    lost = cluster.nodes.pop()
    lost.kill()
    shutil.rmtree(lost.directory)

    before = cluster.cpu_secs()
    node = cluster.add(f"--peers {','.join(cluster.peers)} --peer {cluster.peers[-1]}")
    node.until(lambda: files(node.checkpoints), 0.02)
    waited_secs = node.age()
    node.until(is_refilled, 0.1)
    secs = node.age()
    cpu_secs = cluster.cpu_secs() - before

    held_bytes = sum(stat.st_size for stat in files(node.checkpoints).values())
    if held_bytes < cluster.data_bytes:
        raise Failure(f"the new node holds {held_bytes} of {cluster.data_bytes} bytes")

    yield "from the start of the new node, s", secs
    yield "transfer, s", secs - waited_secs
    yield "transfer, MiB of data per second", cluster.data_bytes / MIB / (secs - waited_secs)
    yield "servers' CPU, s", cpu_secs


def memory(options: Namespace) -> Table:
    """One node with twelve shards and `--memory-bytes 512MiB` takes pieces of the cities' JSON as new keys. Then it
    answers gets of uniformly chosen keys, and a count, which reads all files. Each figure of memory is the peak of the
    resident memory during that step. The files are in the page cache, as far as the machine has room.
    """
    keys = scaled(options, options.memory_gib * 1024 * MIB / options.value_bytes)
    values = data.json_values(options.value_bytes, options.scale)
    table = Table(f"The data are {keys * options.value_bytes / MIB:,.0f} MiB in values of {options.value_bytes:,} B.")

    for variant in builds_and_uncompressed(options):
        flags = f"--memory-bytes {512 << 20} {early_checkpoints(options)}"
        with founded(options, variant, nodes=1, shards=12, keys=keys, flags=flags) as cluster:
            table.add(variant.name, memory_figures(cluster, values))
    return table


def memory_figures(cluster: Cluster, values: data.Values) -> Figures:
    node = cluster.nodes[0]

    cluster.import_lines(data.lines(range(cluster.keys), values))
    cluster.rest()
    yield "puts: memory, MiB", node.usage()["VmHWM"]
    yield "puts: CPU per put, µs", cluster.cpu_secs() * 1e6 / cluster.keys
    yield "size of the files per byte of data", sum(cluster.file_sizes()) / cluster.data_bytes

    node.reset_peak()
    report = get_uniformly(cluster, min(cluster.keys, MEMORY_GETS_MAX))
    yield "gets: memory, MiB", node.usage()["VmHWM"]
    yield "gets: CPU per get, µs", report["servers"]["cpu_micros_per_operation"]

    node.reset_peak()
    counted = cluster.kv("count")["keys"]
    if counted != cluster.keys:
        raise Failure(f"the node has {counted} of {cluster.keys} keys")
    yield "count: memory, MiB", node.usage()["VmHWM"]
