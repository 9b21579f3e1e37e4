"""Fills one node far beyond its memory, kills it, and checks that it still has every acknowledged put.

Each run puts new keys under its own prefix, so a count of that prefix must equal the run's acknowledged puts.
The script exits with 1 if a count differs or a put has failed. Data go below TMPDIR.
"""

import argparse
import sys
from pathlib import Path
from typing import Any

from launcher import Cluster, built, fetch, measured, ms


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--server", type=Path, default=built("release") / "kv-server", help="the server")
    parser.add_argument("--kv", type=Path, default=built("release") / "kv", help="the client")
    parser.add_argument("--runs", type=int, default=16, help="runs of `kv bench`")
    parser.add_argument("--count", type=int, default=1_000_000, help="puts of each run")
    parser.add_argument("--value-bytes", type=int, default=1024, help="the size of a value")
    parser.add_argument("--budget", default="1GiB", help="the node's --memory-bytes")
    parser.add_argument("--timeout", default="60s", help="of a put; it is long, so that a stall shows its length")
    return parser.parse_args()


def fill(cluster: Cluster, prefix: str, options: argparse.Namespace) -> Any:
    """Puts the keys of one run, prints its row, and returns its report."""
    load = f"--mix put --distribution new --out 512 --count {options.count} --timeout {options.timeout}"
    report = cluster.bench(f"{load} --prefix {prefix}")

    cpu = f"{report['servers']['cpu_micros_per_operation']:.1f}" if report["servers"] else ""
    failures = "; ".join(f"{count} {name}" for name, count in report["errors"].items())
    print(
        f"| {prefix} | {report['operations_per_second']:,.0f} | {ms(report, 'put', 'p99'):,.0f}"
        f" | {ms(report, 'put', 'max'):,.0f} | {cpu} | {cluster.node(1).usage()['VmHWM']:,.0f} | {failures or 0} |",
        flush=True,
    )
    return report


def problem(report: Any, found: int) -> str:
    """Says what is wrong with a run of whose keys so many exist, or nothing."""
    acknowledged = report["put"]["count"]
    unknown = sum(count for name, count in report["errors"].items() if name.endswith("outcome unknown"))
    if found < acknowledged:
        return f"LOST: at least {acknowledged - found} acknowledged puts"
    if found > acknowledged + unknown:
        return f"INVENTED: at least {found - acknowledged - unknown} keys"
    if unknown and found < acknowledged + unknown:
        return f"no proof: {unknown} puts of unknown outcome could hide a loss, so raise --timeout"
    return "nothing is lost, but puts have failed" if report["errors"] else ""


def main() -> None:
    options = arguments()
    cluster = measured(1, f"--replication 1 --memory-bytes {options.budget}")
    cluster.server = options.server.resolve()
    cluster.client = options.kv.resolve()
    cluster.keys = options.count
    cluster.value_bytes = options.value_bytes

    with cluster:
        print("| prefix | per second | p99 ms | longest ms | CPU µs | peak MiB so far | failures |")
        print("|---" * 7 + "|")
        prefixes = [f"r{run:02}/" for run in range(1, options.runs + 1)]
        reports = {prefix: fill(cluster, prefix, options) for prefix in prefixes}

        node = cluster.node(1)
        node.kill()
        node.start()
        node.until(lambda: fetch(node.http, "/ready"), 0.02)
        print(f"\nAfter a kill, the node serves in {node.age():.2f} s.\n")

        print("| prefix | acknowledged | found | problem |\n|---|---|---|---|")
        problems = []
        for prefix, report in reports.items():
            found = cluster.kv(f"count {prefix} --timeout 10m")["keys"]
            problems.append(problem(report, found))
            print(f"| {prefix} | {report['put']['count']:,} | {found:,} | {problems[-1]} |", flush=True)

        if any(problems):
            sys.exit("Some runs have problems.")
        print("\nEvery put was acknowledged, and none is missing.")


if __name__ == "__main__":
    main()
