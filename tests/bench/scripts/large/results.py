"""The raw results, a line of JSON for each run of a part, and the tables that are made of them."""

import json
import math
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[4]
PAGES = [ROOT / "docs/large-data.md", ROOT / "docs/large-moves.md"]
RESULTS = ROOT / "docs/benchmarks/large.jsonl"

# What a part yields: the rows of its table, as soon as they are known.
Figures = Iterator[tuple[str, float]]


def cell(figure: float | str | None) -> str:
    """A number has three significant digits."""
    if figure is None or isinstance(figure, str):
        return figure or ""
    rounded = float(f"{figure:.3g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 100 else f"{round(rounded, 3):g}"


def stored(figure: float) -> float | None:
    return None if math.isnan(figure) else round(figure, 4)


def table(runs: list[Any]) -> str:
    names = dict.fromkeys(name for run in runs for name in run["figures"])
    rows = [["", *(run["column"] for run in runs)], ["---"] * (len(runs) + 1)]
    rows += [[name, *(cell(run["figures"].get(name)) for run in runs)] for name in names]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def setup(runs: list[Any]) -> str:
    machines, servers = ("; ".join(dict.fromkeys(run[name] for run in runs)) for name in ("machine", "server"))
    failed = sum(sum(report["errors"].values()) for run in runs for report in run["reports"])
    return f"- Machine: {machines}.\n- Servers: {servers}.\n- Failed operations: {failed:,}.\n"


def render(results: Path) -> None:
    """Rewrites the pages with the last run of each part, set and size. Other results get their pages beside them."""
    lines = results.read_text().splitlines() if results.exists() else []
    last = {(run["set"], run["size"], run["part"]): run for run in map(json.loads, lines)}
    runs = sorted(last.values(), key=lambda run: (run["set"] == "etcd", run["set"], run["size"] == "large"))

    def fill(found: re.Match[str]) -> str:
        shown = [run for run in runs if found[2] in ("setup", run["part"])]
        text = (setup if found[2] == "setup" else table)(shown) if shown else "Not measured.\n"
        return f"{found[1]}{text}<!-- end -->"

    for page in PAGES:
        text = re.sub(r"(<!-- measured: (\S+) -->\n).*?<!-- end -->", fill, page.read_text(), flags=re.DOTALL)
        (page if results == RESULTS else Path(f"{results}.{page.name}")).write_text(text)
