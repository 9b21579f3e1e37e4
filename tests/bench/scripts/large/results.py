"""The raw results: files with a line of JSON for the last run of each part."""

import json
import math
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from launcher import ROOT

# The results that docs/benchmarks.md shows. `just benchmarks` writes the first file.
PEERS = ROOT / "docs/benchmarks/results.jsonl"
LARGE = ROOT / "docs/benchmarks/large.jsonl"
REAL_DATA = ROOT / "docs/benchmarks/real-data.jsonl"

# A part yields the rows of its table, as soon as they are known.
Figures = Iterator[tuple[str, float]]


def cell(figure: float | str | None) -> str:
    """A number has three significant digits."""
    if figure is None or isinstance(figure, str):
        return figure or ""
    rounded = float(f"{figure:.3g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 100 else f"{round(rounded, 3):g}"


def median(runs: list[float]) -> str:
    """The median, with the lowest and the highest run."""
    if not runs:
        return ""
    middle = cell(statistics.median(runs))
    lowest = cell(min(runs))
    highest = cell(max(runs))
    return middle if lowest == highest else f"{middle} ({lowest} to {highest})"


def stored(figure: float) -> float | None:
    return None if math.isnan(figure) else round(figure, 4)


def read(path: Path) -> list[Any]:
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def save(path: Path, run: dict[str, Any]) -> None:
    """Adds a run to the file, in place of an earlier run of the same set, size and part."""
    last = {(each.get("set"), each.get("size"), each["part"]): each for each in [*read(path), run]}
    lines = (json.dumps(each, ensure_ascii=False, separators=(",", ":")) for each in last.values())
    path.write_text("".join(f"{line}\n" for line in lines))
