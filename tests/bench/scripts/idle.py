"""Measures the CPU and resident memory of three idle nodes, for each number of shards."""

import time
from argparse import ArgumentParser

from launcher import Cluster, measured

# By then the shards have gone quiet after the elections.
SETTLE_SECS = 15


def print_usage(cluster: Cluster, secs: float) -> None:
    """Prints the CPU that each node takes in the next seconds, and its memory afterwards."""
    before = [node.cpu_secs() for node in cluster.nodes]
    time.sleep(secs)
    for number, node in enumerate(cluster.nodes, 1):
        percent = 100 * (node.cpu_secs() - before[number - 1]) / secs
        print(f"  node {number}: {percent:.2f} % of a core, {node.usage()['VmRSS']:.0f} MiB", flush=True)


def main() -> None:
    parser = ArgumentParser("just idle", description=__doc__)
    parser.add_argument("secs", type=float, help="the length of each measurement")
    parser.add_argument("shards", type=int, nargs="*")
    options = parser.parse_args()

    for shards in options.shards:
        with measured(3, f"--shards {shards}") as cluster:
            time.sleep(SETTLE_SECS)
            print(f"{shards} shards")
            print_usage(cluster, options.secs)


if __name__ == "__main__":
    main()
