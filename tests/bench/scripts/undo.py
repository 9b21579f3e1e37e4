"""Measures `kv undo` of 1,000 keys among many, beside the verification of its two backups.

Exits with 1 if the undo takes over 256 MiB, or over twice as long as the two verifications together.
"""

import json
import os
import subprocess
import sys
import time
from argparse import ArgumentParser
from pathlib import Path
from statistics import median
from typing import Any

from launcher import ENVIRONMENT, Cluster, Failure

CHANGED = 1_000
ROUNDS = 3
MIB_MAX = 256
TIME_RATIO_MAX = 2


def timed(cluster: Cluster, words: str) -> tuple[Any, float, float]:
    """The JSON that `kv` prints, its seconds, and its peak memory in MiB."""
    began = time.monotonic()
    with subprocess.Popen(cluster.command(words), stdout=subprocess.PIPE, env=ENVIRONMENT) as process:
        assert process.stdout
        printed = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status != 0:
        raise Failure(f"kv {words} has failed")
    return json.loads(printed), time.monotonic() - began, usage.ru_maxrss / 1024


def one_round(cluster: Cluster, keys: int) -> tuple[float, float, float]:
    """The seconds of the verifications and of the undo, and the undo's memory."""
    store = cluster.directory / "store"
    earlier = cluster.kv(f"backup {store}")["id"]
    numbers = range(0, keys, keys // CHANGED)[:CHANGED]
    cluster.import_lines(b'{"key":"bench/%010d","value":"junk"}\n' % number for number in numbers)
    later = cluster.kv(f"backup {store}")["id"]

    verify_secs = sum(timed(cluster, f"backup verify {store} --at {one}")[1] for one in (earlier, later))
    report, secs, mib = timed(cluster, f"undo {store} --prefix bench/ --from {earlier} --to {later} --yes")
    if (report["overwritten"], report["written"]) != (CHANGED, CHANGED):
        raise Failure(f"the undo reports {report}")
    return verify_secs, secs, mib


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of kv and kv-server")
    parser.add_argument("--keys", type=int, default=2_000_000, help="the number of keys, with values of 100 bytes")
    options = parser.parse_args()

    with Cluster(1, "--memory-bytes 2GiB", programs=options.programs.resolve()) as cluster:
        cluster.keys = options.keys
        cluster.value_bytes = 100
        cluster.bench("--fill --count 1")
        verifying, undoing, memory = zip(*(one_round(cluster, options.keys) for _ in range(ROUNDS)), strict=True)

    print(f"the verifications take {median(verifying):.1f} s")
    print(f"the undo takes {median(undoing):.1f} s and {max(memory):.0f} MiB")
    sys.exit(0 if max(memory) <= MIB_MAX and median(undoing) <= TIME_RATIO_MAX * median(verifying) else 1)


if __name__ == "__main__":
    main()
