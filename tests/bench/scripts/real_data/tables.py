"""Collects the figures of a part, and prints their medians."""

import math
import statistics

from results import Figures, cell, median


class Table:
    """A row for each figure, and a column for each system. The first column is compared with the others."""

    def __init__(self, setup: str = "") -> None:
        self.setup = setup
        self.columns: list[str] = []
        self.rows: dict[str, dict[str, list[float]]] = {}

    def add(self, column: str, figures: Figures, subject: str = "") -> None:
        """Adds the figures of one run. A subject precedes the names of their rows."""
        if column not in self.columns:
            self.columns.append(column)

        for name, figure in figures:
            # NaN comes from a metric that this server lacks.
            if not math.isnan(figure):
                row = self.rows.setdefault(f"{subject}: {name}" if subject else name, {})
                row.setdefault(column, []).append(figure)

    def markdown(self) -> str:
        first, *others = self.columns
        head = ["", *self.columns, *(f"{first} / {other}" for other in others)]

        lines = [head, ["---"] * len(head)]
        for name, row in self.rows.items():
            medians = [median(row.get(column, [])) for column in self.columns]
            ratios = [ratio(row.get(first, []), row.get(other, [])) for other in others]
            lines.append([name, *medians, *ratios])

        table = "\n".join(f"| {' | '.join(line)} |" for line in lines)
        return f"{self.setup}\n\n{table}" if self.setup else table


def ratio(runs: list[float], others: list[float]) -> str:
    if not runs or not others or statistics.median(others) == 0:
        return ""
    return cell(statistics.median(runs) / statistics.median(others))
