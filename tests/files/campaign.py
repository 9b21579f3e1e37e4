"""Runs one or three real nodes under load, does to their files what operators do, and checks three rules.

1. No byte that a node did not write is changed or removed.
2. Each acknowledged write survives a restart, unless an act could have destroyed it, and kv refuses or names the loss.
3. Each message's advice works.

A seed repeats the acts, but not their timing. Status 1 means a violation. Status 2 means that a run could not be done,
or that the runs showed too little. Failed runs keep their logs and data below TMPDIR.
"""

import os
import resource
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback
from argparse import ArgumentParser, Namespace, RawDescriptionHelpFormatter
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from multiprocessing import Pipe, get_context
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from random import Random

from acts import ACTS, name_of
from cluster import Cluster
from journal import Journal, Violation
from machine import Machine, examine, is_crowded
from scenario import play

# So many runs draw every act, all but certainly.
FULL_RUNS = 200
CROWDED_JOBS = 3


@dataclass
class Result:
    seed: int
    directory: Path
    journal: Journal
    status: int = 0
    failure: str = ""
    cpu_secs: float = 0


def run_seed(machine: Machine, top: Path, seed: int) -> Result:
    """Runs in a process of its own, with which its mounts and open files end."""
    result = Result(seed, top / f"seed-{seed}", Journal())
    result.directory.mkdir()
    random = Random(seed)

    cluster = Cluster(machine, result.directory, random, result.journal)
    try:
        with closing(cluster):
            play(cluster, random)
    except Violation as violation:
        result.status = 1
        result.failure = str(violation)
    except Exception:
        result.status = 2
        result.failure = f"the run could not be done\n{traceback.format_exc()}"

    if result.status and cluster.has_own_disks:
        for node in cluster.nodes:
            subprocess.run(["cp", "-a", "--sparse=always", node.disk, f"{node.disk}.kept"])
    result.journal.count("outcomes", "acknowledged writes", cluster.ledger.acknowledged)
    result.cpu_secs = sum(os.times()[:4])
    return result


def run_seeds(machine: Machine, top: Path, seeds: range, jobs: int) -> Iterator[Result]:
    """Runs fewer seeds at a time on a crowded machine, where starved nodes would only elect leaders."""
    waiting = list(seeds)
    workers: dict[Connection, BaseProcess] = {}

    def work(seed: int, sender: Connection) -> None:
        os.setpgrp()
        sender.send(run_seed(machine, top, seed))

    try:
        while waiting or workers:
            limit = min(jobs, CROWDED_JOBS) if is_crowded() else jobs
            if waiting and len(workers) < limit:
                receiver, sender = Pipe(duplex=False)
                with sender:
                    workers[receiver] = get_context("fork").Process(target=work, args=(waiting.pop(0), sender))
                    workers[receiver].start()

            for receiver in [receiver for receiver in workers if receiver.poll()]:
                result = receiver.recv()
                workers.pop(receiver).join()
                yield result
    finally:
        # Each worker leads a process group, with its nodes in it.
        for worker in workers.values():
            assert worker.pid
            worker.kill()
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
            worker.join()


def report(result: Result, options: Namespace) -> None:
    lines = [f"seed {result.seed}: {result.failure or 'holds'}"]
    if result.status or options.runs == 1:
        lines += result.journal.lines
    if result.status:
        lines.append(f"logs and data: {result.directory}")
        lines.append(f"repeat: tests/files/run {shlex.quote(str(options.programs))} --seed {result.seed}")
    print("\n    ".join(lines), flush=True)


def never_seen(counts: Counter[tuple[str, str]], machine: Machine, runs: int) -> list[str]:
    """What so many runs must have come to, and have not."""
    wanted = ["acknowledged writes"]
    if runs >= 10:
        wanted += ["all keys checked", "keep the node running", "delete file", "when a file is renamed"]
    if runs >= FULL_RUNS:
        wanted += [name for name in map(name_of, ACTS) if name != "fill disk" or machine.can_mount]
        wanted += ["change budget", "recover", "recovery names a loss", "put the directory back", "three nodes"]
        wanted += ["recover as root"] if machine.can_change_user else []
    return sorted(set(wanted) - {name for _, name in +counts})


def summarize(results: list[Result], machine: Machine) -> int:
    """Prints what the runs have really done, and returns the exit status."""
    counts = sum((result.journal.counts for result in results), Counter[tuple[str, str]]())
    for group in ("clusters", "acts", "moments", "stops", "advice", "outcomes"):
        print(f"{group}:", "; ".join(f"{name} {n}" for (of, name), n in counts.most_common() if of == group))
    if not machine.can_mount:
        print("left out full disks, which need the right to mount")
    if not machine.can_change_user:
        print("left out recoveries as root, which need root, and a TMPDIR that other users can enter")

    if failed := [result for result in results if result.status]:
        print(f"{len(failed)} of {len(results)} seeds fail:", *sorted(result.seed for result in failed))
        return min(result.status for result in failed)
    if missing := never_seen(counts, machine, len(results)):
        print("the runs show too little, since none came to:", "; ".join(missing))
        return 2

    acts = sum(n for (group, _), n in counts.items() if group == "acts")
    cpu_secs = sum(result.cpu_secs for result in results) / len(results)
    print(f"{len(results)} seeds hold, with {acts} acts, at {cpu_secs:.1f} s of CPU a seed")
    return 0


def parse_options() -> Namespace:
    parser = ArgumentParser("tests/files/run", description=__doc__, formatter_class=RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=Path, help="the directory of kv and kv-server")
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    parser.add_argument("--runs", type=int, default=1, help="the number of seeds (default: 1, which lists its events)")
    parser.add_argument("--jobs", type=int, default=8, help="the most seeds at a time (default: 8)")
    options = parser.parse_args()

    if min(options.runs, options.jobs) < 1:
        parser.error("--runs and --jobs must be at least 1")
    if not all((options.programs / name).is_file() for name in ("kv", "kv-server")):
        parser.error(f"{options.programs} lacks kv or kv-server: build them with `cargo build --workspace`")
    return options


def main() -> int:
    options = parse_options()
    # Otherwise SIGTERM would end this process at once, and leave the nodes running.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    # Another user must reach the programs and the disks.
    os.umask(0o022)
    top = Path(tempfile.mkdtemp(prefix="kv-files-")).resolve()
    top.chmod(0o755)
    programs = top / "programs"
    programs.mkdir()
    for name in ("kv", "kv-server"):
        shutil.copyfile(options.programs / name, programs / name)
        (programs / name).chmod(0o755)
    machine = examine(programs)

    results = []
    seeds = range(options.seed, options.seed + options.runs)
    try:
        for result in run_seeds(machine, top, seeds, options.jobs):
            report(result, options)
            results.append(result)
            if not result.status:
                shutil.rmtree(result.directory)
    finally:
        shutil.rmtree(programs if any(result.status for result in results) else top)
    return summarize(results, machine)


if __name__ == "__main__":
    sys.exit(main())
