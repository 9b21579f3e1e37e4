"""Writes the tables of `just large` and `just real-data` into the pages, from the saved results.

A table stands between `<!-- KIND: NAME -->` and `<!-- end -->`. The kind `measured` belongs to `peers`.
"""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import results
from launcher import ROOT
from results import cell, median

BENCHMARKS = ROOT / "docs/benchmarks.md"

LOAD_FIGURES = (
    "p99 of puts goes from {p99 of puts before, ms} to {p99 of puts meanwhile, ms} ms,"
    " and CPU use from {CPU use before, %} to {CPU use meanwhile, %} %"
)
# The rows of docs/benchmarks.md: a label, the part that measures it, and a text with names of figures in braces.
LARGE_ROWS = [
    ("start after a kill", "start", "serves after {until it serves, s} s"),
    (
        "gets from the disk",
        "gets",
        "{gets per second} per second, p99 {p99, ms} ms, in {peak memory of a node, MiB} MiB of memory",
    ),
    ("move to a new node", "member", "{MiB per second} MiB/s"),
    ("backup", "backup", "{backup, MiB of data per second} MiB/s"),
    ("restore", "backup", "{restore, MiB of data per second} MiB/s"),
    ("backup under load", "backup", LOAD_FIGURES),
    ("split under load", "busy-split", "takes {until both shards serve, s} s; " + LOAD_FIGURES),
]
SIZE_ROWS = {
    "cities": "cities as JSON",
    "packages": "package descriptions as JSON",
    "file names": "file names with a long common prefix",
}
CPU_ROWS = [
    ("put of a new key", "puts", "new keys: servers' CPU per put, µs"),
    ("overwrite", "puts", "overwrites: servers' CPU per put, µs"),
    ("restore", "restore", "servers' CPU per key, µs"),
]


def markdown(head: list[str], rows: list[list[str]]) -> str:
    lines = [f"| {' | '.join(row)} |\n" for row in [head, *rows]]
    lines.insert(1, "|---" * len(head) + "|\n")
    return "".join(lines)


def distinct(runs: list[Any], field: str) -> str:
    return "; ".join(dict.fromkeys(run[field] for run in runs))


def failed_operations(runs: list[Any]) -> int:
    return sum(sum(report.get("all_errors", report["errors"]).values()) for run in runs for report in run["reports"])


def other_setup(runs: list[Any]) -> str:
    """Names the build and the machine of these runs, unless the page has named them at its top."""
    top = results.read(results.PEERS)[0]
    text = ""
    if (servers := distinct(runs, "server")) != top["kv"]:
        text += f"\nThese figures are from another build than the puts and gets: {servers}.\n"

    # Only `peers` tells whether the CPUs are virtual.
    if (machines := distinct(runs, "machine")) != top["machine"].replace("virtual ", ""):
        text += f"\nThey were measured on another machine: {machines}.\n"
    return text


def large_in_brief(runs: list[Any]) -> str:
    by_part = {run["part"]: run for run in runs}
    rows = []
    for label, part, text in LARGE_ROWS:
        if run := by_part.get(part):
            rows.append([label, run["column"], with_figures(text, run["figures"])])

    budgets = " or ".join(dict.fromkeys(f"{run['options']['budget_mib']:,}" for run in runs))
    facts = f"A node's memory budget is {budgets} MiB. Failed operations: {failed_operations(runs):,}."
    return f"{markdown(['', 'data', 'result'], rows)}\n{facts}\n{other_setup(runs)}"


def with_figures(text: str, figures: dict[str, Any]) -> str:
    if "failed" in figures:
        return f"failed: {figures['failed']}"
    return re.sub(r"\{(.*?)\}", lambda name: cell(figures[name[1]]), text)


def real_data(name: str, runs: list[Any]) -> str:
    figures = {run["part"]: run["figures"] for run in runs}
    if name == "sizes":
        rows = []
        for data, label in SIZE_ROWS.items():
            size = figures["sizes"][f"{data}: size"]
            logical = figures["sizes"][f"{data}: size by `kv_checkpoint_logical_bytes`"]
            rows.append([label, median(logical["kv"]), median(size["kv"]), median(size["RocksDB"])])
        return markdown(["", "kv, uncompressed", "kv", "RocksDB"], rows)

    rows = []
    for label, part, figure in CPU_ROWS:
        columns = figures[part][figure]
        rows.append([label, median(columns["kv"]), median(columns["uncompressed"])])
    return markdown(["CPU µs per key", "compressed", "`--no-compression`"], rows) + other_setup(runs)


def fill(page: Path, kind: str, table: Callable[[str], str]) -> None:
    def part(found: re.Match[str]) -> str:
        return f"{found[1]}{table(found[2])}<!-- end -->"

    page.write_text(re.sub(rf"(<!-- {kind}: ([^\n]+) -->\n).*?<!-- end -->", part, page.read_text(), flags=re.DOTALL))


def render() -> None:
    fill(BENCHMARKS, "large", lambda _: large_in_brief(results.read(results.LARGE)))
    fill(BENCHMARKS, "real data", lambda name: real_data(name, results.read(results.REAL_DATA)))
