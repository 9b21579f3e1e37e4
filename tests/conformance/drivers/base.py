"""The drivers' common interface, and the cluster that they share."""

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

ROOT = Path(__file__).resolve().parents[3]
PROGRAMS = ROOT / "target/debug"
# Long enough that no call times out on a busy machine.
TIMEOUT_SECS = 60
# Most interfaces call the bounds of a range `from` and `to`, but `from` can't be a parameter in Python.
RANGE_NAMES = {"start": "from", "end": "to"}


@dataclass
class Failure(Exception):
    """An error that an interface reported, with the kind and outcome named as in the Rust client."""

    kind: str
    outcome: str
    message: str

    def __str__(self) -> str:
        return f"{self.kind}, {self.outcome}: {self.message:.500}"


class Driver:
    """Runs the table's requests through one interface. By default, each operation is a method of the same name.

    Durations are in milliseconds. An absent key or message is `None`, and the TTL of a permanent key is 0.
    """

    def call(self, operation: str, parameters: dict[str, Any]) -> Any:
        return getattr(self, operation)(**parameters)

    def close(self) -> None:
        """Releases the driver's connection or process."""


class Child:
    """A child process that responds to each line of input with a line of JSON, and exits at the end of its input."""

    def __init__(self, *command: str | Path) -> None:
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8")

    def ask(self, line: str) -> Any:
        print(line, file=self._process.stdin, flush=True)
        return self.read()

    def read(self) -> Any:
        assert self._process.stdout is not None
        return json.loads(self._process.stdout.readline())

    def close(self) -> None:
        try:
            self._process.communicate(timeout=TIMEOUT_SECS)
        finally:
            self._process.kill()


class Cluster:
    """A playground with one node, several shards, TLS and a socket server. It has the table's users, and `root`."""

    def __init__(self, users: dict[str, dict[str, list[str]]]) -> None:
        options = ["--json", "--secure", "--sockets", "--nodes=1", "--shards=3"]
        self.prompt = Child(PROGRAMS / "kv-server", "playground", *options)
        started = self.prompt.read()
        url = urlsplit(started["url"])

        self.address: str = url.netloc
        self.authority: str = parse_qs(url.query)["tls"][0]
        self.http: str = started["http"]
        self.sockets: str = started["sockets"]
        self.ticket: str = started["ticket"]
        self.users = users

        def add_user(name: str, *rights: str) -> str:
            command = [
                str(PROGRAMS / "kv"),
                "--endpoints",
                started["url"],
                "--timeout=60s",
                "user",
                "add",
                name,
                *rights,
            ]
            return subprocess.check_output(command, text=True).strip()

        self.tokens = {"root": add_user("root", "--all-keys")}
        for name, rights in users.items():
            self.tokens[name] = add_user(name, *(f"--{right}={prefix}" for right in rights for prefix in rights[right]))

    def url(self, user: str) -> str:
        return f"kv://{user}:{self.tokens[user]}@{self.address}?tls={self.authority}"

    def close(self) -> None:
        self.prompt.close()


def wire_name(name: str) -> str:
    """Converts the name of a protobuf enum value, such as `OUTCOME_NOT_APPLIED`, to Rust's, such as `NotApplied`."""
    return name.removeprefix("ERROR_KIND_").removeprefix("OUTCOME_").title().replace("_", "")
