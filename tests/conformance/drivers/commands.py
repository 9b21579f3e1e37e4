"""The drivers of the command line `kv` and of the playground's prompt, which share most commands and options."""

import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from drivers.base import PROGRAMS, RANGE_NAMES, TIMEOUT_SECS, Cluster, Driver, Failure

# Both interfaces report an error's kind only as an exit status. Status 5 also stands for an unavailable cluster.
KINDS = {2: "Invalid", 3: "NotFound", 4: "Conflict", 5: "Full", 7: "Denied"}
STATUS_OF_UNKNOWN_OUTCOME = 8
# Linux limits an argument to 128 KiB, so a larger value goes through standard input.
ARGUMENT_BYTES_MAX = 100_000


class Commands(Driver):
    """The operations that are the same command in both interfaces."""

    def _run(self, *words: str) -> str:
        """Runs a command, and returns its output."""
        raise NotImplementedError

    def delete(self, key: str, **options: Any) -> None:
        self._run("del", key, *flags(options))

    def renew(self, key: str, ttl: int, **options: Any) -> None:
        self._run("ttl", key, f"--set={ttl}ms", *flags(options))

    def remove_ttl(self, key: str) -> None:
        self._run("ttl", key, "--remove")

    def increment(self, key: str, by: int, **options: Any) -> int:
        return int(self._run("incr", key, str(by), *flags(options)))

    def delete_prefix(self, prefix: str) -> None:
        self._run("del", "--prefix", prefix, "--yes")

    def create_topic(self, topic: str, **options: Any) -> None:
        self._run("topic", "create", topic, *flags(options))

    def list_topics(self) -> list[str]:
        return self._run("topic", "list").split()

    def delete_topic(self, topic: str) -> None:
        self._run("topic", "delete", topic, "--yes")


class Cli(Commands):
    def __init__(self, cluster: Cluster, user: str) -> None:
        self._kv = [str(PROGRAMS / "kv"), f"--timeout={TIMEOUT_SECS}s"]
        self._environment = {"KV_ENDPOINTS": cluster.url(user), "KV_CONTEXTS": "/dev/null"}

    def _run(self, *words: str, stdin: str = "") -> str:
        ran = subprocess.run([*self._kv, *words], input=stdin, env=self._environment, capture_output=True, text=True)
        check_status(ran.returncode, ran.stderr)
        return ran.stdout

    def _json(self, *words: str, stdin: str = "") -> list[Any]:
        return [json.loads(line) for line in self._run("-ojson", *words, stdin=stdin).splitlines()]

    def _run_with_value(self, command: str, target: str, value: str, options: dict[str, Any]) -> None:
        if len(value) > ARGUMENT_BYTES_MAX:
            self._run(command, target, "--file=/dev/stdin", *flags(options), stdin=value)
        else:
            self._run(command, target, value, *flags(options))

    def get(self, key: str) -> str | None:
        with unless_absent():
            return self._run("get", key)
        return None

    def ttl(self, key: str) -> int | None:
        with unless_absent():
            return self._json("ttl", key)[0]["ttl_ms"] or 0
        return None

    def put(self, key: str, value: str, **options: Any) -> None:
        self._run_with_value("put", key, value, options)

    def transact(self, **parts: list[dict[str, Any]]) -> list[str | None]:
        [response] = self._json("txn", stdin="\n".join(statements(parts)))
        return [result.get("value") for result in response["results"] if result["op"] == "get"]

    def lock(self, key: str) -> None:
        self._run("lock", key, "--wait=0", "--", "/bin/sh", "-c", "exit 0")

    def scan(self, prefix: str = "", **options: Any) -> list[str]:
        return [entry["key"] for entry in self._json("scan", prefix, *flags(options))]

    def count(self, prefix: str = "", **options: Any) -> int:
        return int(self._run("count", prefix, *flags(options)))

    def snapshot(self, **parameters: Any) -> list[str]:
        return self.scan(**parameters, snapshot=True)

    def watch(self, prefix: str) -> list[str]:
        command = [*self._kv, "-ojson", "watch", prefix, "--initial"]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, env=self._environment, stdout=pipe, stderr=pipe, text=True) as process:
            assert process.stdout is not None and process.stderr is not None
            keys = []
            for event in map(json.loads, process.stdout):
                if event["event"] == "exists":
                    keys.append(event["key"])
                elif event["event"] == "synced":
                    process.terminate()
            check_status(process.wait(), process.stderr.read())
        return keys

    def describe_topic(self, topic: str) -> Any:
        return self._json("topic", "show", topic)[0]["messages"]

    def publish(self, topic: str, value: str, **options: Any) -> None:
        self._run_with_value("publish", topic, value, options)

    def subscribe(self, topic: str) -> Any:
        return self._json("subscribe", topic, "--from=start", "--limit=1")[-1]["value"]

    def ack(self, topic: str, group: str) -> str | None:
        return self._run("consume", topic, f"--group={group}", "--limit=1", "--wait=0", "--", "/bin/cat") or None

    def fail(self, topic: str, group: str) -> None:
        try:
            self._run("consume", topic, f"--group={group}", "--limit=1", "--wait=0", "--", "/bin/sh", "-c", "exit 1")
        except Failure as failure:
            # Status 1 reports the failed attempt.
            if failure.kind != "status 1":
                raise


class Playground(Commands):
    def __init__(self, cluster: Cluster, _user: str) -> None:
        self._prompt = cluster.prompt

    def _run(self, *words: str) -> str:
        return self._enter(shlex.join(words))

    def _enter(self, line: str) -> str:
        response = self._prompt.ask(line)
        check_status(response["status"], response["output"])
        return str(response["output"])

    def _follow(self, last: str, *words: str) -> str:
        """Starts a watch or a subscription, and returns its output once that contains `last`."""
        output = self._run(*words)
        while last not in output:
            output += "\n" + self._enter("\\sleep 10ms")
        self._run("unwatch")
        return output

    def get(self, key: str) -> str | None:
        with unless_absent():
            return self._run("get", key)
        return None

    def ttl(self, key: str) -> int | None:
        with unless_absent():
            units = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000}
            return sum(int(count) * units[unit] for count, unit in re.findall(r"(\d+)(\w)", self._run("ttl", key)))
        return None

    def put(self, key: str, value: str, **options: Any) -> None:
        self._run("put", key, value, *flags(options))

    def transact(self, **parts: list[dict[str, Any]]) -> list[str | None]:
        self._run("txn")
        try:
            for statement in statements(parts):
                self._enter(statement)
        except Failure:
            self._run("abort")
            raise
        reads = re.finditer(r"^get  \S+  (?:absent|revision \d+  (.*))$", self._run("commit"), re.MULTILINE)
        return [read[1] for read in reads]

    def lock(self, key: str) -> None:
        self._run("lock", key)
        self._run("unlock", key)

    def scan(self, prefix: str = "", **options: Any) -> list[str]:
        # The first line is a header, and the last is the number of keys.
        return [line.split()[0] for line in self._run("scan", prefix, *flags(options)).splitlines()[1:-1]]

    def watch(self, prefix: str) -> list[str]:
        return re.findall(r"^watch: exists +(\S+)", self._follow("synced", "watch", prefix, "--initial"), re.MULTILINE)

    def describe_topic(self, topic: str) -> int:
        return int(self._run("topic", "show", topic).split()[2])

    def publish(self, topic: str, value: str, **options: Any) -> None:
        self._run("publish", topic, value, *flags(options))

    def subscribe(self, topic: str) -> str:
        return first_message(self._follow("offset", "subscribe", topic, "--from=start"))

    def ack(self, topic: str, group: str) -> str | None:
        with unless_absent():
            return first_message(self._run("consume", topic, f"--group={group}"))
        return None


def check_status(status: int, message: str) -> None:
    if status != 0:
        outcome = "Unknown" if status == STATUS_OF_UNKNOWN_OUTCOME else "NotApplied"
        raise Failure(KINDS.get(status, f"status {status}"), outcome, message)


@contextmanager
def unless_absent() -> Iterator[None]:
    """Suppresses the exit status for an absent key or message, which the other interfaces return as a result."""
    try:
        yield
    except Failure as failure:
        if failure.kind != "NotFound" or not re.search(r"is absent|\(absent\)|\(no message\)", failure.message):
            raise


def flags(options: dict[str, Any]) -> list[str]:
    words = []
    for name, value in options.items():
        flag = "--" + (RANGE_NAMES | {"groups": "group"}).get(name, name).replace("_", "-")
        if value is True:
            words.append(flag)
        elif isinstance(value, list):
            words.append(f"{flag}={','.join(value)}")
        else:
            words.append(f"{flag}={value}{'ms' if name in ('ttl', 'delay') else ''}")
    return words


def statements(parts: dict[str, list[dict[str, Any]]]) -> Iterator[str]:
    """Yields the lines of a transaction."""
    for name, items in parts.items():
        for item in items:
            options = dict(item)
            arguments = [str(options.pop(field)) for field in ("key", "revision", "value", "by") if field in item]
            yield shlex.join([{"delete": "del", "increment": "incr"}.get(name, name), *arguments, *flags(options)])


def first_message(output: str) -> str:
    return str(re.findall(r"offset \d+  (.*)", output)[0])
