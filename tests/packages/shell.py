"""Commands, background processes and waits, each with a deadline; and the commands of the manual."""

import re
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ROOT / "target/packages"
# Settings as release 0.1.2 has shipped them.
RELEASED = ROOT / "tests/packages/released"
IMAGE = "localhost/kv"


def attempt(command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    words = ["timeout", "300", "bash", "-eo", "pipefail", "-c", command]
    return subprocess.run(words, input=stdin, capture_output=True, text=True)


def run(command: str, stdin: str = "") -> str:
    """The output of a command that must succeed."""
    done = attempt(command, stdin)
    assert done.returncode == 0, f"{command}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def succeeds(command: str) -> bool:
    return attempt(command).returncode == 0


def until(what: str, holds: Callable[[], object], seconds: int = 120) -> None:
    deadline = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < deadline, f"waited {seconds} s until {what}"
        time.sleep(0.5)


@contextmanager
def background(command: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a program until the block ends, with its log in the working directory."""
    with open(f"{command.split()[0]}.log", "a") as log:
        process = subprocess.Popen(["bash", "-c", f"exec {command}"], stdout=log, stderr=log)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def documented(heading: str) -> list[tuple[str, str]]:
    """The commands under a heading of docs/deployment.md, each after the host in its prompt."""
    section = (ROOT / "docs/deployment.md").read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    commands = re.findall(r"^(\w*)[#$] (.+)$", section, re.MULTILINE)
    assert commands, heading
    return commands
