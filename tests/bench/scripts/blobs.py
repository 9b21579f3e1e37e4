"""Measures one blob on its way in and out of three nodes, beside plain puts and gets of as many pieces, 16 at once.

Each side gets a new cluster. It needs GNU time, and room for about ten times the size.
"""

import filecmp
import json
import os
import time
from argparse import ArgumentParser
from pathlib import Path

from launcher import MIB, Cluster, Failure, measured, output


def measure(cluster: Cluster, name: str, mib: int, words: str) -> tuple[float, str]:
    """Runs `kv`, and prints its rate and its peak memory. Returns its seconds and its output."""
    peak = cluster.directory / "peak"
    began = time.monotonic()
    printed = output("/usr/bin/time", "-f", "%M", "-o", peak, *cluster.command(words))
    secs = time.monotonic() - began

    print(f"  {name:10} {mib / secs:7.1f} MiB/s, peak RSS of the client {int(peak.read_text()) // 1024:3} MiB")
    return secs, printed


def plain(cluster: Cluster, mib: int, mix: str, distribution: str) -> float:
    # A piece of a blob has 30 s too.
    pieces = f"--count {2 * mib} --keys {2 * mib} --value-bytes {MIB // 2} --out 16 --timeout 30s"
    secs, report = measure(cluster, f"plain {mix}", mib, f"bench --mix {mix} --distribution {distribution} {pieces}")
    if json.loads(report)["errors"]:
        raise Failure(f"some plain {mix}s have failed")
    return secs


def blob(cluster: Cluster, mib: int) -> float:
    source = cluster.directory / "blobs/source"
    source.parent.mkdir()
    with source.open("wb") as file:
        file.writelines(os.urandom(MIB) for _ in range(mib))
    os.sync()

    secs, _ = measure(cluster, "blob put", mib, f"blob put bench/blob {source}")
    measure(cluster, "blob get", mib, "blob get bench/blob /dev/null")

    copy = source.with_name("copy")
    output(*cluster.command("blob get bench/blob"), copy)
    if not filecmp.cmp(source, copy, shallow=False):
        raise Failure("the blob has come back changed")
    return secs


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of kv and kv-server")
    parser.add_argument("mib", type=int)
    parser.add_argument("rounds", type=int, nargs="?", default=1)
    options = parser.parse_args()

    for number in range(1, options.rounds + 1):
        print(f"round {number}: {options.mib} MiB, 3 nodes and the client on {os.cpu_count()} cores")
        with measured(3, programs=options.programs.resolve()) as cluster:
            plain_secs = plain(cluster, options.mib, "put", "new")
            plain(cluster, options.mib, "get", "uniform")
        with measured(3, programs=options.programs.resolve()) as cluster:
            blob_secs = blob(cluster, options.mib)
        print(f"  the blob went in at {100 * plain_secs / blob_secs:.0f} % of the rate of plain puts")


if __name__ == "__main__":
    main()
