"""Shows where the CPU of three nodes goes under a load: a flame graph as SVG, and a table by stage.

Unless KV_PROGRAMS names programs, it builds those of the profile `dist` with frame pointers, in target/flame. It needs
perf (Debian: linux-perf) and inferno (cargo install inferno --locked). If the machine forbids perf, run
`sysctl kernel.perf_event_paranoid=1`.
"""

import os
import shutil
import subprocess
import time
from argparse import ArgumentParser
from pathlib import Path

from launcher import ROOT, built, measured, output

SECS = 10
KEYS = 100_000
TOOLS = {"perf": "linux-perf", "inferno-collapse-perf": "inferno", "inferno-flamegraph": "inferno"}


def with_frame_pointers() -> Path:
    if "KV_PROGRAMS" in os.environ:
        return built("dist")

    command = "cargo build --locked --profile dist -p kv-server -p kv-client --bins --target-dir target/flame"
    subprocess.run(command.split(), cwd=ROOT, env=os.environ | {"RUSTFLAGS": "-C force-frame-pointers=yes"}, check=True)
    return ROOT / "target/flame/dist"


def main() -> None:
    parser = ArgumentParser("just flame", description=__doc__)
    parser.add_argument("mix", help="put, async, get, or percentages as in put=20,get=80")
    parser.add_argument("out", type=int, help="the number of outstanding operations")
    parser.add_argument("svg", type=Path, nargs="?", help="by default target/flame-MIX-OUT.svg")
    parser.add_argument("value_bytes", type=int, nargs="?", default=128)
    options = parser.parse_args()
    for tool, package in TOOLS.items():
        if not shutil.which(tool):
            parser.error(f"there is no {tool}: it comes with {package}")

    svg = options.svg or ROOT / f"target/flame-{options.mix}-{options.out}.svg"
    mix = "put --async" if options.mix == "async" else options.mix
    with measured(3, programs=with_frame_pointers()) as cluster:
        cluster.keys = KEYS
        cluster.value_bytes = options.value_bytes
        samples = cluster.directory / "perf"
        pids = ",".join(str(node.process.pid) for node in cluster.nodes)
        with cluster.load(f"--fill --mix {mix} --out {options.out} --duration {SECS + 4}s") as bench:
            time.sleep(3)
            output("perf", "record", "--quiet", "-F1997", "-g", "-o", samples, "-p", pids, "--", "sleep", str(SECS))
            bench.wait()

        unfolded = cluster.directory / "unfolded"
        stacks = cluster.directory / "stacks"
        unfolded.write_text(output("perf", "script", "-i", samples))
        stacks.write_text(output("inferno-collapse-perf", "--quiet", unfolded))

        title = f"three nodes: {options.mix}, {options.out} outstanding"
        commit = output("git", "-C", ROOT, "describe", "--always", "--dirty").strip()
        svg.write_text(output("inferno-flamegraph", "--title", title, "--subtitle", commit, stacks))

        micros = cluster.reports[-1]["servers"]["cpu_micros_per_operation"]
        print(output("awk", "-v", f"micros={micros}", "-f", Path(__file__).with_name("stages.awk"), stacks), end="")
    print(svg)


if __name__ == "__main__":
    main()
