"""Measures socket servers beside nats-server, and prints a table. tests/bench/sockets.md has the method.

It exits with 1 if kv fails a load, or loses, repeats or reorders a message.
"""

import json
import os
import resource
import signal
import sys
import tempfile
from argparse import ArgumentParser, Namespace
from pathlib import Path

from launcher import Counts, Failure, built, output

from . import systems
from .loads import LOADS, SYSTEMS, Load
from .measure import build_generator, measure
from .table import print_table, problems


def parse() -> Namespace:
    names = [load.name for load in LOADS]
    parser = ArgumentParser("sockets", description=__doc__)
    parser.add_argument("loads", nargs="*", default=names, help=f"some of {', '.join(names)}; by default all")
    parser.add_argument("--server", type=Path, default=built("dist") / "kv-server", help="kv must be beside it")
    parser.add_argument("--systems", nargs="+", choices=list(SYSTEMS), default=list(SYSTEMS))
    parser.add_argument("--scale", type=float, default=1, help="a factor for sockets, rooms and rates")
    parser.add_argument("--secs", type=int, help="the time for which each load publishes; at least 2")
    parser.add_argument("--patience", type=int, default=30, help="seconds to wait for sockets, and for late messages")
    parser.add_argument("--perf", type=Path, metavar="DIR", help="write a profile of kv to DIR/LOAD.data")
    options = parser.parse_args()

    if unknown := set(options.loads) - set(names):
        parser.error(f"there is no load {unknown.pop()}: choose from {', '.join(names)}")
    if options.secs is not None and options.secs < 2:
        parser.error("--secs must be at least 2")

    loads = [load.scaled(options.scale, options.secs) for load in LOADS if load.name in options.loads]
    options.runs = [(load, system) for load in loads for system in load.systems if system in options.systems]
    if not options.runs:
        parser.error("none of these loads runs on these systems")
    return options


def run(load: Load, name: str, generator: Path, options: Namespace) -> tuple[Counts, str]:
    """The figures and the problems of one load on a new cluster."""
    print(f"{load.name}, {SYSTEMS[name]}", file=sys.stderr)
    profile = options.perf / f"{load.name}.data" if options.perf and name == "kv" else None
    if name == "kv":
        started = systems.kv(load, options.server.resolve(), generator.parent)
    else:
        started = systems.nats(load, name == "jetstream", generator.parent)

    try:
        with started as system:
            figures = measure(load, name, system, generator, options.patience, profile)
    except Failure as failure:
        print(f"  {failure}", file=sys.stderr)
        return Counts(), str(failure)

    print(" ", json.dumps({key: round(figure, 3) for key, figure in figures.items()}), file=sys.stderr)
    return figures, problems(figures)


def main() -> None:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    programs = [options.server] if options.systems == ["kv"] else [options.server, systems.nats_program()]
    versions = [output(program, "--version").strip() for program in programs]

    with tempfile.TemporaryDirectory(prefix="kv-sockets-") as directory:
        generator = build_generator(Path(directory))
        output(options.server, "certificates", directory, "--host", "127.0.0.1")
        rows = [(load, system, *run(load, system, generator, options)) for load, system in options.runs]

    print(f"{os.cpu_count()} CPUs; {'; '.join(versions)}\n")
    print_table(rows)
    has_failed = [bool(problem) for _, system, _, problem in rows if system == "kv"]
    print(f"\nkv had a problem in {sum(has_failed)} of {len(has_failed)} loads.")
    sys.exit(any(has_failed))


if __name__ == "__main__":
    main()
