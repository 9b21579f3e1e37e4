"""Child processes, each with a time limit."""

import dataclasses
import os
import shlex
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# Only a command that hangs takes so long.
PATIENCE_SECS = 1800

Command = Sequence[str | Path]


class SuiteError(Exception):
    """Tests could not be built or run. No entry of the list excuses that."""


@dataclasses.dataclass(frozen=True)
class Ended:
    status: int
    output: str


def attempt(
    command: Command, directory: Path, variables: Mapping[str, str] = {}, patience_secs: int = PATIENCE_SECS
) -> Ended:
    """Runs a command that may fail. One that takes too long gets the status 124, as from `timeout`."""
    # A process that a failed test leaves behind would keep a pipe open.
    with tempfile.TemporaryFile("a+", errors="replace") as output:
        try:
            status = subprocess.call(
                command,
                cwd=directory,
                env={**os.environ, **variables},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                timeout=patience_secs,
            )
        except subprocess.TimeoutExpired:
            status = 124
            output.write(f"\nkilled after {patience_secs} s\n")

        output.seek(0)
        return Ended(status, output.read())


def require(command: Command, directory: Path, variables: Mapping[str, str] = {}) -> str:
    """Runs a command that must succeed, and returns its output."""
    ended = attempt(command, directory, variables)
    if ended.status != 0:
        raise SuiteError(f"{shlex.join(map(str, command[:2]))} ended with status {ended.status}:\n{ended.output}")
    return ended.output
