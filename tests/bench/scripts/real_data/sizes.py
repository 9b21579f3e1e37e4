"""The part on the size of the files."""

from argparse import Namespace
from collections.abc import Callable

from launcher import MIB, Failure
from results import Figures

from . import data, rocks
from .tables import Table
from .variants import Variant, builds, early_checkpoints, founded

SETS: dict[str, Callable[[float], data.Entries]] = {
    "cities": data.cities,
    "packages": data.packages,
    "file names": data.file_names,
}


def sizes(options: Namespace) -> Table:
    """Each data set is in twelve shards of one node. "Size" is the bytes of the checkpoint files at rest over the bytes
    of keys and values; the log and the stored indexes are left out. With 13 files, each shard and the meta shard has
    only a base. Further files are deltas for which no merge is due. RocksDB has zstd and blocks of 4 KiB, and is
    compacted. Its files include their indexes.
    """
    table = Table()
    described = []
    for name, read in SETS.items():
        entries = read(options.scale)
        described.append(f"{name}: {len(entries):,} keys, {data.entry_bytes(entries) / MIB:.1f} MiB")

        for variant in builds(options):
            table.add(variant.name, of_kv(options, variant, entries), name)
        table.add(rocks.NAME, of_rocksdb(options, entries), name)

    table.setup = f"The data are {'; '.join(described)}."
    return table


def of_kv(options: Namespace, variant: Variant, entries: data.Entries) -> Figures:
    with founded(options, variant, nodes=1, shards=12) as cluster:
        # At default settings a data set fits into the memtables, and becomes one base in each shard a minute later.
        # The restart only shortens that wait. Early checkpoints during the import would leave deltas.
        cluster.import_lines(data.entry_lines(entries))
        cluster.restart(early_checkpoints(options))
        cluster.rest()

        counted = cluster.kv("count")
        data_bytes = counted["key_bytes"] + counted["value_bytes"]
        if data_bytes != data.entry_bytes(entries):
            raise Failure(f"the node has {data_bytes} of {data.entry_bytes(entries)} bytes")

        file_sizes = cluster.file_sizes()
        yield "size", sum(file_sizes) / data_bytes
        yield "files", len(file_sizes)

        counts = cluster.fresh_counts()
        yield "size by `kv_checkpoint_stored_bytes`", counts["kv_checkpoint_stored_bytes"] / data_bytes
        yield "size by `kv_checkpoint_logical_bytes`", counts["kv_checkpoint_logical_bytes"] / data_bytes


def of_rocksdb(options: Namespace, entries: data.Entries) -> Figures:
    with rocks.database(options.data) as database:
        for key, value in entries.items():
            database.put(key.encode(), value.encode())
        database.flush()
        rocks.compact(database)

        file_sizes = [file["size"] for file in database.live_files()]
        yield "size", sum(file_sizes) / data.entry_bytes(entries)
        yield "files", len(file_sizes)
