"""RocksDB, through the package rocksdict."""

import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from rocksdict import BlockBasedOptions, BottommostLevelCompaction, CompactOptions, DBCompressionType, Options, Rdict

NAME = "RocksDB"


@contextmanager
def database(parent: Path) -> Iterator[Any]:
    """An empty database with zstd and blocks of 4 KiB. Its other options are the defaults."""
    blocks = BlockBasedOptions()
    blocks.set_block_size(4096)

    # Without the raw mode, rocksdict puts a byte for the type before each key and value.
    options = Options(raw_mode=True)
    options.set_block_based_table_factory(blocks)
    options.set_compression_type(DBCompressionType.zstd())

    with tempfile.TemporaryDirectory(dir=parent) as directory, closing(Rdict(directory, options)) as opened:
        yield opened


def compact(opened: Any) -> None:
    """Rewrites all files. Without force, a file that overlaps no other is only moved, and keeps its size."""
    options = CompactOptions()
    options.set_bottommost_level_compaction(BottommostLevelCompaction.force())
    opened.compact_range(None, None, options)
