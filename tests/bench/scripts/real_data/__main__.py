"""Measures compression, deletes, expiry, many shards and repair with public data, and prints Markdown tables.

With --page it measures the tables of docs/benchmarks.md, saves their results, and rewrites them.
It needs an idle Linux machine, and a disk (not tmpfs) below TMPDIR. The part `sizes` also needs Debian's package lists.
With the default sizes each part takes a minute or two on two cores, and longer with --older.
"""

import inspect
import os
import shlex
import shutil
import signal
import sys
import tempfile
import time
from argparse import ArgumentParser, ArgumentTypeError, Namespace, RawDescriptionHelpFormatter
from collections.abc import Callable
from pathlib import Path

import pages
import results
from host import machine
from launcher import Failure, output

from . import cpu, data, deletes, large_nodes, shards, sizes
from .tables import Table
from .variants import can_compress

Part = Callable[[Namespace], Table]
PARTS: dict[str, Part] = {
    "sizes": sizes.sizes,
    "puts": cpu.puts,
    "random-puts": cpu.random_puts,
    "gets": cpu.gets,
    "restore": cpu.restore,
    "tombstones": deletes.tombstones,
    "expiry": deletes.expiry,
    "shard-puts": shards.puts,
    "shard-scans": shards.scans,
    "repair": large_nodes.repair,
    "memory": large_nodes.memory,
}
GROUPS = {"cpu": ["puts", "random-puts", "gets", "restore"], "shards": ["shard-puts", "shard-scans"]}
PAGE_PARTS = ["sizes", "puts", "restore"]


def positive(kind: type) -> Callable[[str], object]:
    def number(text: str) -> object:
        if not kind(text) > 0:
            raise ArgumentTypeError("must be above 0")
        return kind(text)

    return number


def command_line() -> ArgumentParser:
    groups = "".join(f"\n{group} stands for: {' '.join(parts)}" for group, parts in GROUPS.items())
    epilog = f"parts: {' '.join(PARTS)}{groups}\n\n{data.CREDITS}"
    parser = ArgumentParser("just real-data", None, __doc__, epilog, [], RawDescriptionHelpFormatter)

    def number(name: str, kind: type, default: float, text: str) -> None:
        parser.add_argument(name, type=positive(kind), default=default, metavar="N", help=f"{text} (%(default)s)")

    built = Path(os.environ.get("CARGO_TARGET_DIR", "target"), "dist")
    parser.add_argument("names", nargs="*", metavar="PART", help="only these parts")
    parser.add_argument("--page", action="store_true", help=f"save and render the parts {', '.join(PAGE_PARTS)}")
    parser.add_argument("--programs", type=Path, default=built, metavar="DIR", help="kv and kv-server (%(default)s)")
    parser.add_argument("--older", type=Path, metavar="DIR", help="an older kv and kv-server, which run in turn")
    parser.add_argument("--flags", default="", help="further flags for every kv-server, as in --flags='--tick-ms 20'")

    number("--rounds", int, 3, "runs for a median; `gets` takes thrice as many, and the parts that count bytes one")
    number("--scale", float, 1, "a factor for all numbers of keys, to try the setup")
    number("--value-bytes", int, 1024, "size of the values in `cpu`, `shards` and `memory`")
    number("--checkpoint-ticks", int, 40, "the servers' flag, wherever a part waits for checkpoints")
    number("--cpu-keys", int, 200_000, "keys in `cpu`")
    number("--cpu-shards", int, 3, "shards in `cpu`")
    number("--cpu-memory-mib", int, 256, "budget of a node for the writes of `cpu`; below 2048 memtables shrink")
    number("--deleted-keys", int, 200_000, "deleted keys in `tombstones`")
    number("--expiring-keys", int, 100_000, "keys in `expiry`")
    number("--many-shards", int, 1000, "the larger number of shards in `shard-puts`")
    number("--shard-keys", int, 60_000, "keys in `shards`")
    number("--nodes", int, 3, "nodes in `expiry` and `shard-puts`")
    number("--repair-mib", int, 512, "MiB of values in `repair`")
    number("--repair-shards", int, 3, "shards in `repair`; each should have 150 MiB or more")
    number("--memory-gib", float, 0.5, "GiB of values in `memory`")
    number("--limit-secs", int, 1800, "a part fails after this time")
    return parser


def parse() -> Namespace:
    parser = command_line()
    options = parser.parse_intermixed_args()

    known = PAGE_PARTS if options.page else list(PARTS)
    options.parts = [part for name in options.names or known for part in GROUPS.get(name, [name])]
    if unknown := [part for part in options.parts if part not in known]:
        parser.error(f"no such part{' on the page' if options.page else ''}: {', '.join(unknown)}")

    options.programs = options.programs.resolve()
    options.older = options.older and options.older.resolve()
    for directory in filter(None, [options.programs, options.older]):
        for program in (directory / "kv", directory / "kv-server"):
            if not shutil.which(program):
                parser.error(f"{program} is missing")
    return options


def print_setup(options: Namespace) -> None:
    print(f"- Command: `{shlex.join(['just', 'real-data', *sys.argv[1:]])}`.")
    print(f"- Machine: {machine(options.data)}.")

    version = output(options.programs / "kv-server", "--version").strip()
    print(f"- Server: {version}{'' if can_compress(options.programs) else ', which has no compression'}.")
    if options.older:
        print(f"- Older server: {output(options.older / 'kv-server', '--version').strip()}.")

    print("- A figure with a range is the median of several runs, with the lowest and the highest.")
    print(f"- {' '.join(data.CREDITS.split())}", flush=True)


def out_of_time(*_: object) -> None:
    raise Failure("not done within --limit-secs")


def save(name: str, table: Table, options: Namespace) -> None:
    figures = {
        row: {column: list(map(results.stored, runs)) for column, runs in columns.items()}
        for row, columns in table.rows.items()
    }
    measured = {
        "part": name,
        "server": output(options.programs / "kv-server", "--version").splitlines()[0],
        "machine": machine(options.data),
        "setup": table.setup,
        "figures": figures,
    }
    results.save(results.REAL_DATA, measured)
    pages.render()


def run(name: str, options: Namespace) -> bool:
    """Prints the table of a part, or why it has failed. Returns whether it has a table."""
    part = PARTS[name]
    print(f"\n## {name}\n\n{inspect.getdoc(part)}\n", flush=True)

    began = time.monotonic()
    signal.alarm(options.limit_secs)
    try:
        table = part(options)
        print(table.markdown(), flush=True)
        if options.page:
            save(name, table, options)
        return True
    except Failure as failure:
        print(f"Failed: {failure}", flush=True)
        return False
    finally:
        signal.alarm(0)
        print(f"{name} took {time.monotonic() - began:.0f} s", file=sys.stderr)


def main() -> None:
    options = parse()
    signal.signal(signal.SIGALRM, out_of_time)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    options.data = Path(tempfile.mkdtemp(prefix="kv-real-data-"))
    print_setup(options)
    failed = [name for name in options.parts if not run(name, options)]
    if failed:
        sys.exit(f"failed: {', '.join(failed)}; the servers' output is in {options.data}")
    shutil.rmtree(options.data)


if __name__ == "__main__":
    main()
