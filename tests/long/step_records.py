"""The records of `.ci/long`, and their table in tests/records/README.md. It runs at the repository's root."""

import argparse
import dataclasses
import datetime
import json
import subprocess
import sys
import tomllib
from pathlib import Path

PAGE = Path("tests/records/README.md")
BEGIN = "<!-- steps -->\n"
END = "<!-- end -->"
CHANGED = "+changes"


@dataclasses.dataclass(frozen=True)
class Run:
    """A line of steps.jsonl."""

    step: str
    description: str
    """What the step checked at the time of this run. It may check more today."""
    date: str
    version: str
    commit: str
    """The code that was tested."""
    checkout: str
    """The code of the scripts. It differs from `commit` only if the programs were built before."""
    size: int
    """Percent of the full size, or 0 for the smallest."""
    settings: list[str]
    """How else the run differed from the usual one."""
    result: str
    notes: list[str]
    counts: dict[str, float] = dataclasses.field(default_factory=dict)
    """The work that was done, by unit, such as seeds."""

    def covers(self, size: int, settings: list[str]) -> bool:
        """Whether this run did at least as much as one of that size and with those settings."""
        return self.size >= size and set(self.settings) <= {*settings, "prebuilt"}


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def version_in(manifest: str) -> str:
    return str(tomllib.loads(manifest)["workspace"]["package"]["version"])


def code_of(step: str) -> list[str]:
    """The files whose change outdates a record of this step. They exclude those that the steps write themselves."""
    ignored = ["tests/records", "docs/benchmarks", "docs/reliability.md"]
    if step not in ["mutants", "canary"]:
        ignored.append("tests/sim/bugs")
    # These steps run the manual's examples.
    if step not in ["observe", "packages", "python", "websocket", "typescript", "http", "proxies"]:
        ignored.append("*.md")
    return ["--", ".", *(f":!{path}" for path in ignored)]


def is_same_code(step: str, one: str, other: str) -> bool:
    """False also for uncommitted changes, and for a commit that this clone lacks."""
    if one.endswith(CHANGED) or other.endswith(CHANGED):
        return False
    return subprocess.run(["git", "diff", "--quiet", one, other, *code_of(step)], capture_output=True).returncode == 0


def read(records: Path) -> list[Run]:
    return [Run(**json.loads(line)) for line in records.read_text().splitlines()] if records.exists() else []


def has_passed(runs: list[Run], wanted: argparse.Namespace) -> bool:
    """Whether such a run has passed on this code, and no later run of the step has failed."""
    for run in reversed([run for run in runs if run.step == wanted.step]):
        if run.result != "passed":
            return False
        pairs = [(run.commit, wanted.commit), (run.checkout, wanted.checkout)]
        is_current = all(is_same_code(run.step, *pair) for pair in pairs)
        if is_current and run.covers(wanted.size, wanted.settings):
            return True
    return False


def sums(lines: str) -> dict[str, float]:
    """Adds up lines such as `200 seeds`."""
    counts: dict[str, float] = {}
    for line in lines.splitlines():
        number, unit = line.split(maxsplit=1)
        counts[unit] = counts.get(unit, 0) + float(number)
    return counts


def add(records: Path, ended: argparse.Namespace) -> None:
    run = Run(
        step=ended.step,
        description=ended.description,
        date=datetime.datetime.now(datetime.UTC).date().isoformat(),
        version=version_in(git("show", f"{ended.commit.removesuffix(CHANGED)}:Cargo.toml")),
        commit=ended.commit,
        checkout=ended.checkout,
        size=ended.size,
        settings=ended.settings,
        result=ended.result,
        notes=sys.stdin.read().splitlines(),
        counts=sums(ended.counts.read_text()),
    )
    with records.open("a") as file:
        print(json.dumps(dataclasses.asdict(run)), file=file)


def shown(runs: list[Run], version: str) -> list[Run]:
    """The last run of a step, and before it the larger ones that failed or tested this version."""
    rows = runs[-1:]
    for index in reversed(range(len(runs) - 1)):
        run = runs[index]
        is_replaced = any(later.covers(run.size, run.settings) for later in runs[index + 1 :])
        if not is_replaced and (run.result == "failed" or run.version == version):
            rows.append(run)
    return rows


def extent(run: Run) -> str:
    """How much ran. Who built the programs makes no difference to a reader."""
    share = {0: "quick", 100: "full"}.get(run.size, f"{run.size} %")
    counts = [f"{count:,.12g} {unit}" for unit, count in run.counts.items()]
    details = ", ".join(counts + [setting for setting in run.settings if setting != "prebuilt"])
    return f"{share}: {details}" if details else share


def verdict(run: Run) -> str:
    result = run.result if run.result == "passed" else f"**{run.result}**"
    return f"{result}: {'; '.join(run.notes)}" if run.notes else result


def cells(last: Run, larger: list[Run], version: str) -> str:
    age = "" if last.version == version else " (**old**)"
    others = [f"On `{run.commit}` ({extent(run)}) {verdict(run)}" for run in larger]
    return f"{last.version}{age}, `{last.commit}` | {extent(last)} | {'. '.join([verdict(last), *others])}"


def table(steps: list[str], runs: list[Run], version: str) -> str:
    """The table for these lines of `.ci/long --list`."""
    rows = ["| check | version | what ran | result |", "|---|---|---|---|"]
    current = 0
    missing = 0
    for step in steps:
        name, description = step.split(maxsplit=1)
        match shown([run for run in runs if run.step == name], version):
            case [last, *larger]:
                current += last.version == version
                rows.append(f"| `{name}`: {last.description} | {cells(last, larger, version)} |")
            case _:
                missing += 1
                rows.append(f"| `{name}`: {description} | | | **no record** |")

    older = len(steps) - current - missing
    summary = f"Checks last run on version {version}: {current}. On an older one: {older}. Without a record: {missing}."
    return "\n".join([summary, "", *rows, ""])


def write_table(runs: list[Run]) -> None:
    before, rest = PAGE.read_text().split(BEGIN)
    version = version_in(Path("Cargo.toml").read_text())
    PAGE.write_text(before + BEGIN + table(sys.stdin.read().splitlines(), runs, version) + rest[rest.index(END) :])


def main() -> None:
    run = argparse.ArgumentParser(add_help=False)
    for name in ["step", "commit", "checkout"]:
        run.add_argument(name)
    run.add_argument("size", type=int)
    run.add_argument("settings", nargs="*")

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("records", type=Path)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("checkout", help="print the commit of the working tree").add_argument("step")
    commands.add_parser("has-passed", parents=[run], help="exit with 0 if this run need not be repeated")
    adding = commands.add_parser("add", parents=[run], help="record a run, with the notes on standard input")
    adding.add_argument("--description", required=True, help="what the step checks")
    adding.add_argument("--result", required=True, choices=["passed", "incomplete", "failed"])
    adding.add_argument("--counts", required=True, type=Path, help="a file with lines such as `200 seeds`")
    commands.add_parser("table", help="write the table for the steps on standard input")
    arguments = parser.parse_args()

    match arguments.command:
        case "checkout":
            changes = git("status", "--porcelain", *code_of(arguments.step))
            print(git("rev-parse", "--short", "HEAD") + (CHANGED if changes else ""))
        case "has-passed":
            sys.exit(0 if has_passed(read(arguments.records), arguments) else 1)
        case "add":
            add(arguments.records, arguments)
        case "table":
            write_table(read(arguments.records))


if __name__ == "__main__":
    main()
