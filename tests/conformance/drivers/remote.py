"""The drivers that run in another process, and exchange requests and responses as lines of JSON."""

import json
import os
import socket
from pathlib import Path
from typing import Any

from drivers.base import RANGE_NAMES, Child, Cluster, Driver, Failure


class Rust(Driver):
    """Connects to `tests/system/tests/system/conformance/driver.rs`. `store` is a cluster's URL, or `memory`."""

    def __init__(self, store: str) -> None:
        with socket.create_connection(("127.0.0.1", int(os.environ["RUST_DRIVER_PORT"]))) as connection:
            self._lines = connection.makefile("rw", encoding="utf-8")
        print(store, file=self._lines)

    def call(self, operation: str, parameters: dict[str, Any]) -> Any:
        print(json.dumps({operation: parameters}), file=self._lines, flush=True)
        return result_of(json.loads(self._lines.readline()))

    def close(self) -> None:
        self._lines.close()


class TypeScript(Driver):
    """Runs `typescript.mts`, with a ticket that has the same permissions as the user."""

    def __init__(self, cluster: Cluster, user: str) -> None:
        rights = [] if user == "root" else [json.dumps(ticket_rights(user, **cluster.users[user]))]
        self._node = Child("node", Path(__file__).with_name("typescript.mts"), cluster.sockets, cluster.ticket, *rights)

    def call(self, operation: str, parameters: dict[str, Any]) -> Any:
        # JavaScript's numbers can't hold every 64-bit integer, so counters and revisions travel as strings.
        result = result_of(self._node.ask(json.dumps([operation, for_javascript(parameters)])))
        return int(result) if operation == "increment" else result

    def close(self) -> None:
        self._node.close()


def result_of(response: dict[str, Any]) -> Any:
    if "kind" in response:
        raise Failure(**response)
    return response.get("result")


def for_javascript(value: Any) -> Any:
    """Renames parameters to the TypeScript client's options, and wraps the integers that must become a `bigint`."""
    if isinstance(value, list):
        return [for_javascript(item) for item in value]
    if not isinstance(value, dict):
        return value

    converted = {}
    for name, inner in value.items():
        first, *others = RANGE_NAMES.get(name, str(name)).split("_")
        is_bigint = name in ("by", "at_least", "at_most", "revision", "if_revision")
        converted[first + "".join(map(str.title, others))] = (
            {"bigint": str(inner)} if is_bigint else for_javascript(inner)
        )
    return converted


def ticket_rights(user: str, read: list[str], write: list[str]) -> dict[str, Any]:
    """Translates a user's permissions. A ticket names topics separately, and its `write` doesn't imply `read`."""

    def keys(prefixes: list[str]) -> list[str]:
        return [prefix for prefix in prefixes if not prefix.startswith("topics/")]

    def topics(prefixes: list[str]) -> list[str]:
        return [prefix.split("/")[1] for prefix in prefixes if prefix.startswith("topics/")]

    readable = read + write
    return {
        "user": user,
        "read": keys(readable),
        "write": keys(write),
        "subscribe": topics(readable),
        "publish": topics(write),
    }
