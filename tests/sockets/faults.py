"""Runs the TypeScript client against three socket servers and three nodes under faults, and judges its history.

The seed repeats each tier's faults, but not their timing. With `--faults drain`, no call may fail. Status 1 means a
violation. Status 2 means that the run could not be done, or showed too little. Both keep the history and the logs.
"""

import json
import signal
import subprocess
import sys
import threading
import time
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

from judge import Event, Message, Room, Violation, judge, place_of
from launcher import Cluster, Failure, SocketServer, output
from nemesis import FAULTS, Nemesis

ROOMS = {"room.plain": "", "room.short": "--max-messages 4 --when-full drop-oldest", "room.wide": "--partitions 4"}
USERS = ("ada", "bob", "cyd", "dan", "eve", "fay")
# Impatient users make the outcomes Unknown and NotApplied common.
TIMEOUTS_MS = (1_500, 10_000, 60_000)
CATCH_UP_SECS = 90


class Violated(Exception):
    """A promise is broken."""


class Clients:
    """The process of clients.mjs, and its history."""

    def __init__(self, process: subprocess.Popen[bytes], file: Path) -> None:
        self.process = process
        self.file = file

    def text(self) -> str:
        if self.process.poll() is not None:
            raise Violated("the clients have ended with the error above")
        return self.file.read_text()

    def has(self, kind: str) -> bool:
        return f'"type":"{kind}"' in self.text()

    def history(self) -> list[Event]:
        return [json.loads(line) for line in self.text().split("\n")[:-1]]

    def stop_writes(self) -> None:
        assert self.process.stdin
        if self.process.poll() is None:
            self.process.stdin.write(b"\n")


@contextmanager
def started_clients(cluster: Cluster, servers: list[SocketServer], options: Namespace) -> Iterator[Clients]:
    users = []
    for index, name in enumerate(USERS):
        rights = f"--subscribe room.* --publish room.* --read counters/ --write-key counters/{name}"
        ticket = cluster.kv(f"ticket issue {name} {rights} --ttl {options.secs + 3600}s")["ticket"]
        timeout = TIMEOUTS_MS[index % len(TIMEOUTS_MS) if options.may_fail else 1]
        users.append({"name": name, "ticket": ticket, "timeout": timeout})

    plan = {
        "urls": [f"ws://{server.address}" for server in servers],
        "rooms": list(ROOMS),
        "users": users,
        "seed": options.seed,
        "pauseMs": options.pause_ms,
        "cuts": "cut" in options.faults,
        "deduplicates": not options.without_deduplication,
    }
    command = ["node", str(Path(__file__).with_name("clients.mjs")), json.dumps(plan)]
    file = cluster.directory / "history.jsonl"
    with file.open("w") as out, subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=out) as process:
        yield Clients(process, file)


def strike(cluster: Cluster, servers: list[SocketServer], options: Namespace) -> int:
    """Strikes both tiers independently, so that their faults overlap. Returns the number of faults."""
    faults = [fault for fault in FAULTS if fault in options.faults]
    stop = threading.Event()
    nemeses = [
        Nemesis(cluster, cluster.nodes, f"nodes {options.seed}", stop),
        Nemesis(cluster, servers, f"servers {options.seed}", stop),
    ]

    with ThreadPoolExecutor() as pool:
        runs = [pool.submit(nemesis.run, faults, options.secs / 5) for nemesis in nemeses]
        try:
            wait(runs, options.secs, FIRST_EXCEPTION)
        finally:
            stop.set()
        return sum(run.result().total() for run in runs)


def read_lines(cluster: Cluster, words: str) -> list[Event]:
    return [json.loads(line) for line in output(*cluster.command(words)).splitlines()]


def read_room(cluster: Cluster, name: str) -> Room:
    """Reads a room from the nodes. It reads again if a publish with an unknown outcome arrives meanwhile."""
    while True:
        topic = cluster.kv(f"topic show {name}")
        count = topic["messages"]
        events = read_lines(cluster, f"subscribe {name} --from start --limit {count}") if count else []
        if cluster.kv(f"topic show {name}") == topic:
            stored = {place_of(event): Message(event["key"], event["value"]) for event in events if "value" in event}
            return Room([partition["next"] for partition in topic["partitions"]], stored, topic["max_messages"])


def verdict(cluster: Cluster, clients: Clients, may_fail: bool) -> list[Violation]:
    """Judges until all readers have caught up, or should have."""
    deadline = time.monotonic() + CATCH_UP_SECS
    while True:
        # The history comes first, so that the cluster must have all that the history shows.
        history = clients.history()
        rooms = {name: read_room(cluster, name) for name in ROOMS}
        counters = {entry["key"]: int(entry["value"]) for entry in read_lines(cluster, "scan counters/")}

        violations = judge(history, rooms, counters, may_fail)
        if all(violation.rule != "behind" for violation in violations) or time.monotonic() > deadline:
            return violations
        time.sleep(2)


def summary(history: list[Event], options: Namespace) -> str:
    """The counts of a run. It fails if the run never came to something that the judge checks."""
    counts = Counter(event["type"] for event in history if event.get("outcome", "Ok") == "Ok")
    counts.update(event["outcome"] for event in history if "outcome" in event)
    counts["duplicate"] = sum(event.get("duplicate", False) for event in history)

    needed = ["publish", "batch", "increment", "message", "put"]
    # A server that has never restarted may still have all messages in its buffer.
    if set(options.faults) - {"pause", "cut"}:
        needed.append("dropped")
    if "cut" in options.faults:
        needed.append("resend")
    if absent := [kind for kind in needed if not counts[kind]]:
        raise Failure(f"the history has no {absent[0]}: raise --secs")

    return (
        "{publish} publishes, {batch} batches, {increment} increments, {Unknown} Unknown, {NotApplied} NotApplied, "
        "{cut} cuts, {resend} resends, {duplicate} deduplicated, {message} deliveries, {dropped} drops, "
        "{put} watched changes, {history_lost} lost histories"
    ).format_map(counts)


def run(cluster: Cluster, options: Namespace) -> str:
    cluster.client_flags = "--timeout 60s"
    for name, flags in ROOMS.items():
        cluster.kv(f"topic create {name} {flags}")
    servers = [cluster.add_socket_server("--drain 2s --user-calls-per-second 10000") for _ in range(3)]

    with started_clients(cluster, servers, options) as clients:
        cluster.until(lambda: clients.has("started"))
        faults = strike(cluster, servers, options)
        clients.stop_writes()
        cluster.until(lambda: clients.has("stopped"), 1)
        violations = verdict(cluster, clients, options.may_fail)
        history = clients.history()

    # The panic of a task does not end its process.
    violations += (Violation("panic", line) for server in servers for line in server.log() if "panicked" in line)
    for violation in violations[:10]:
        print(f"{violation.rule}: {violation.detail}")

    rules = Counter(violation.rule for violation in violations)
    if not options.without_deduplication:
        if rules:
            raise Violated(str(dict(rules)))
        return f"all promises hold with {faults} faults, {summary(history, options)}"

    if not rules["stored twice"]:
        raise Failure("no message was stored twice, even without deduplication: raise --secs")
    return f"without deduplication the judge finds {rules['stored twice']} messages that are stored twice"


def parse() -> Namespace:
    faults = [*FAULTS, "cut"]
    parser = ArgumentParser("tests/sockets/run", description=__doc__)
    parser.add_argument("--faults", nargs="+", choices=faults, default=faults, help="a cut breaks one connection")
    parser.add_argument("--secs", type=int, default=60, help="the time of the faults; each strikes at least once")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--pause-ms", type=int, default=200, help="a publisher's mean pause between bursts")
    parser.add_argument(
        "--without-deduplication",
        action="store_true",
        help="give each resend a new id, and succeed only if the judge finds a message that is stored twice",
    )

    options = parser.parse_args()
    if set(options.faults) == {"cut"}:
        parser.error("name a fault of processes too")
    options.may_fail = set(options.faults) != {"drain"}
    return options


def main() -> None:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with Cluster(3, "--shards 4", wait_secs=120) as cluster:
            print(f"seed {options.seed}: {run(cluster, options)}")
    except (Violated, Failure, subprocess.TimeoutExpired) as error:
        print(f"seed {options.seed}: {type(error).__name__}: {error}")
        sys.exit(1 if isinstance(error, Violated) else 2)


if __name__ == "__main__":
    main()
