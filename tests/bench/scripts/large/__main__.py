"""Measures kv with data far larger than its memory, and prints the figures.

With --page it measures only the table of docs/benchmarks.md, and rewrites it.
A set of data is written once for all its parts. It needs Linux, a C compiler, and a disk (not tmpfs) with 30 GB free.
"""

import os
import shutil
import signal
import sys
import tempfile
import time
from argparse import ArgumentParser, Namespace, RawDescriptionHelpFormatter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

# The launcher is in the directory above.
sys.path.append(str(Path(__file__).resolve().parents[1]))

import backups
import changes
import pages
import results
import storage
from data_set import DataSet
from host import machine
from launcher import MIB, Failure, output

Part = Callable[[DataSet], results.Figures]
ONE_NODE: list[Part] = [storage.fill, storage.overwrite, storage.start, storage.gets, storage.cold_puts, changes.member]
SETS: dict[str, list[Part]] = {
    "long": ONE_NODE,
    "short": ONE_NODE,
    "shard": [storage.trickle],
    "cluster": [storage.elections, changes.move],
    "slow-moves": [changes.join],
    "unsplit": [changes.split, changes.busy_split],
    "single": [storage.start, storage.gets, changes.member, backups.backup],
}
# What --page runs, and its sizes. They keep it within about ten minutes on two slow cores.
PAGE_SETS: dict[str, list[Part]] = {"single": SETS["single"], "unsplit": [changes.busy_split]}
PAGE_DEFAULTS = {"size": "large", "single_mib": 2048, "split_mib": 512, "budget_mib": 256}


def system(name: str, size: str, options: Namespace) -> DataSet:
    scale = options.scale / (10 if size == "small" else 1)

    # A join would otherwise split shards too.
    common = "--shards-per-node 0"

    usual = f"{common} --memory-bytes {options.budget_mib * MIB}"
    alone = f"{usual} --replication 1 --move-bytes-per-second 0"
    slow_moves = f"{common} --memory-bytes {128 * MIB} --shards {changes.JOIN_SHARDS}"
    slow_moves += f" --move-bytes-per-second {options.move_mib * MIB:.0f}"

    founders, flags, keys, value_bytes = {
        "long": (1, alone, options.mib * 1024, 1024),
        "short": (1, alone, options.short_keys, 128),
        "shard": (1, f"{alone} --shards 1", 424 * 1024, 1024),
        "cluster": (3, usual, 1024 * 1024, 1024),
        "slow-moves": (3, slow_moves, 320 * 1024, 1024),
        "unsplit": (3, f"{usual} --shards 1", options.split_mib * 1024, 1024),
        "single": (1, alone, options.single_mib * 1024, 1024),
    }[name]
    return DataSet(options, name, founders, f"{flags} {options.flags}", max(1, round(keys * scale)), value_bytes)


def named(part: Part) -> str:
    return part.__name__.replace("_", "-")


def command_line() -> ArgumentParser:
    listed = "".join(f"\n  {name:12}{' '.join(map(named, parts))}" for name, parts in SETS.items())
    parser = ArgumentParser("just large", None, __doc__, f"sets and parts:{listed}", [], RawDescriptionHelpFormatter)

    def option(name: str, kind: type, default: object, text: str) -> None:
        parser.add_argument(name, type=kind, default=default, help=f"{text} (%(default)s)" if default else text)

    target = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
    parser.add_argument("names", nargs="*", metavar="SET|PART", help="only these sets, and only these parts")
    parser.add_argument("--size", choices=["large", "small"], help="only this size; small is a tenth")
    parser.add_argument("--page", action="store_true", help="measure the table of docs/benchmarks.md, with its sizes")
    parser.add_argument("--render", action="store_true", help="only rewrite the pages from the saved results")
    option("--server", Path, target / "dist/kv-server", "the server to measure")
    option("--kv", Path, target / "dist/kv", "the command line")
    option("--flags", str, "", "further flags for every kv-server")
    option("--data", Path, None, "keep kv's data here, for later runs; otherwise they are below TMPDIR, and deleted")
    option("--results", Path, None, "save the results in this file, and leave the pages alone")
    option("--mib", int, 8192, "MiB of values in the set `long`")
    option("--short-keys", int, 20_000_000, "keys in the set `short`")
    option("--single-mib", int, 5120, "MiB of values in the set `single`")
    option("--split-mib", int, 1024, "MiB of values in the set `unsplit`")
    option("--budget-mib", int, 512, "the memory budget of a node, except in `slow-moves`")
    option("--scale", float, 1, "a factor for the sizes of all sets, to try the setup")
    option("--move-mib", float, 4, "the move rate of `join`, in MiB a second")
    option("--overwrite-share", float, 0.6, "puts for each key in `overwrite`")
    option("--secs", int, 10, "length of a timed load; some take half")
    option("--rate", int, 4000, "operations per second during a move, split or backup under load")
    option("--quiet-secs", int, 30, "minimum length of the window before such a change")
    option("--fill-secs", int, 360, "after this time a set goes on with the keys that it has")
    option("--overwrite-secs", int, 150, "after this time `overwrite` stops writing")
    option("--limit-secs", int, 240, "a part fails after this time, beyond those two")
    return parser


def parse() -> Namespace:
    parser = command_line()
    if parser.parse_intermixed_args().page:
        parser.set_defaults(**PAGE_DEFAULTS)
    options = parser.parse_intermixed_args()

    known = PAGE_SETS if options.page else SETS
    parts = {named(part) for parts in known.values() for part in parts}
    if unknown := set(options.names) - parts - set(known):
        parser.error(f"no such set or part: {', '.join(unknown)}")

    parts = parts & set(options.names) or parts
    sets = [name for name in options.names if name in known] or list(known)
    options.plan = {name: some for name in sets if (some := [part for part in known[name] if named(part) in parts])}
    if not options.plan:
        parser.error("these sets have none of these parts")

    for program in ["cc", options.server, options.kv]:
        if not options.render and not shutil.which(program):
            parser.error(f"{program} is missing")
    return options


def out_of_time(*_: object) -> None:
    # The part may still collect its figures, but not for ever.
    signal.alarm(70)
    raise Failure("not done within the time limit")


def measure(part: Part, subject: DataSet, options: Namespace) -> dict[str, Any]:
    """Runs a part within its time limit. If it fails, the figures until then are kept."""
    figures: dict[str, float | str | None] = {}

    def note(name: str, figure: float | str | None) -> None:
        figures[name] = figure
        print(f"  {name}: {results.cell(figure) or 'not counted'}", flush=True)

    try:
        signal.alarm(options.fill_secs + options.limit_secs)
        if part is not storage.fill:
            subject.prepare()
            writes: dict[Part, int] = {storage.overwrite: options.overwrite_secs, backups.backup: options.fill_secs}
            signal.alarm(options.limit_secs + writes.get(part, 0))
        subject.reports.clear()
        for node in subject.nodes:
            node.reset_peak()
        for name, figure in part(subject):
            note(name, results.stored(figure))
        if subject.nodes:
            note("peak memory of a node, MiB", results.stored(max(node.usage()["VmHWM"] for node in subject.nodes)))
    except Exception as error:
        signal.alarm(0)
        note("failed", " ".join(str(error).split()) if isinstance(error, Failure) else repr(error))
        subject.close()
    signal.alarm(0)
    if errors := sum(sum(report["errors"].values()) for report in subject.reports):
        note("failed operations", errors)
    is_long = subject.value_bytes == 1024
    column = f"{subject.keys / 1024:,.0f} MiB" if is_long else f"{subject.keys:,} of {subject.value_bytes} B"
    return {
        "part": named(part),
        "column": column,
        "figures": figures,
        "server": output(subject.server, "--version").splitlines()[0],
        "machine": machine(options.data),
        "options": {name: value for name, value in vars(options).items() if isinstance(value, int | float | str)},
        "reports": subject.reports,
    }


def main() -> None:
    options = parse()
    if options.render:
        pages.render()
        return

    signal.signal(signal.SIGALRM, out_of_time)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    is_kept = bool(options.data)
    options.data = Path(options.data or tempfile.mkdtemp(prefix="kv-large-")).resolve()
    options.data.mkdir(parents=True, exist_ok=True)
    options.shim = options.data / "slow_reads.so"
    output("cc", "-O2", "-shared", "-fPIC", "-o", options.shim, Path(__file__).with_name("slow_reads.c"), "-ldl")

    raw = options.results or (results.LARGE if options.page else None)
    sizes = [options.size] if options.size else ["large", "small"]
    subjects = [(size, name) for size in sizes for name in options.plan]
    has_failed = False
    began = time.monotonic()
    for size, name in subjects:
        with closing(system(name, size, options)) as subject:
            try:
                for part in options.plan[name]:
                    print(f"[{time.monotonic() - began:.0f} s] {name}, {size}: {named(part)}", flush=True)
                    run = {"set": name, "size": size} | measure(part, subject, options)
                    has_failed |= "failed" in run["figures"]
                    if raw:
                        results.save(raw, run)
                    if raw == results.LARGE:
                        pages.render()
            finally:
                if not is_kept:
                    subject.wipe()

    if has_failed:
        sys.exit(f"a part has failed; the servers' output is in {options.data}")
    if not is_kept:
        shutil.rmtree(options.data)


if __name__ == "__main__":
    main()
