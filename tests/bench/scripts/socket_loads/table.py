"""Prints the results as Markdown."""

from math import isnan, nan

from launcher import Counts

from .loads import SYSTEMS, Load

PROBLEMS = {
    "missing": "deliveries missing",
    "wrong": "sockets with repeated or wrong messages",
    "reordered": "sockets with another order",
    "behind": "sockets not caught up",
}


def problems(figures: Counts) -> str:
    return ", ".join(f"{figures[name]:,} {text}" for name, text in PROBLEMS.items() if figures[name])


def columns(load: Load, figures: Counts) -> dict[str, float]:
    """A figure that says nothing about the load is NaN."""
    sockets = load.sockets * load.generators
    deliveries = nan if load.kills else figures["delivered"] or nan
    return {
        "KiB per socket": nan if sockets == 1 else figures["server_kib"] / sockets,
        "p50 ms": figures["p50_ms"],
        "p99 ms": figures["p99_ms"],
        "server's CPU µs": 1e6 * figures["server_cpu"] / deliveries,
        "all CPU µs": 1e6 * (figures["server_cpu"] + figures["node_cpu"]) / deliveries,
        "nodes, % of a core": 100 * figures["node_cpu"] / figures["secs"] or nan,
        "generator, % of a core": 100 * figures["generator_cpu"] / figures["secs"],
        "caught up, s": figures["caught_up_secs"],
    }


def cell(figure: float) -> str:
    return "" if isnan(figure) else f"{float(f'{figure:.3g}'):,g}"


def print_table(rows: list[tuple[Load, str, Counts, str]]) -> None:
    """A row has a load, a system, its figures and its problems."""
    heads = ["load", "sockets", "system", *columns(rows[0][0], Counts()), "problems"]
    print(f"| {' | '.join(heads)} |")
    print("|---" * len(heads) + "|")

    for load, system, figures, problem in rows:
        cells = [load.name, f"{load.sockets * load.generators:,}", SYSTEMS[system]]
        cells += map(cell, columns(load, figures).values())
        print(f"| {' | '.join(cells)} | {problem} |")
