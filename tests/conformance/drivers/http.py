"""The driver of the HTTP API."""

import json
import ssl
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPResponse, HTTPSConnection
from typing import Any
from urllib.parse import quote, urlencode

from drivers.base import RANGE_NAMES, TIMEOUT_SECS, Cluster, Driver, Failure, wire_name

# The kinds that the `kind` of an error response doesn't have, and that only the status identifies.
KINDS = {403: "Denied", 404: "NotFound", 409: "Conflict", 429: "Full"}


class KeyAbsent(Failure):
    """The 404 response for an absent key, which has neither a kind nor an outcome."""


class Http(Driver):
    def __init__(self, cluster: Cluster, user: str) -> None:
        self._address = cluster.http.replace("127.0.0.1", "localhost")
        self._tls = ssl.create_default_context(cafile=cluster.authority)
        self._authorization = {"Authorization": f"Bearer {cluster.tokens[user]}"}

    def _send(self, method: str, path: str, body: str | None = None, **parameters: Any) -> HTTPResponse:
        headers = self._authorization | {"Connection": "close"}
        if parameters.pop("if_absent", False):
            headers["If-None-Match"] = "*"
        if "if_revision" in parameters:
            headers["If-Match"] = f'"{parameters.pop("if_revision")}"'

        fields = {name: "true" if value is True else value for name, value in as_text(parameters).items()}
        query = urlencode(fields, quote_via=quote)
        connection = HTTPSConnection(self._address, timeout=TIMEOUT_SECS, context=self._tls)
        # The node may reject an oversized body, and close the connection, before it has received all of it.
        with suppress(ConnectionError, ssl.SSLEOFError):
            connection.request(method, f"/v1/{path}?{query}", None if body is None else body.encode(), headers)
        response = connection.getresponse()
        if response.status < 300:
            return response

        problem = json.load(response)
        if response.status == 404 and problem.get("current") == 0:
            raise KeyAbsent("NotFound", "NotApplied", problem["detail"])
        kind = KINDS.get(response.status) or wire_name(problem["kind"])
        raise Failure(kind, wire_name(problem["outcome"]), problem["detail"])

    def _json(self, method: str, path: str, body: str | None = None, **parameters: Any) -> Any:
        return json.loads(self._send(method, path, body, **parameters).read() or "null")

    def _events(self, path: str, **parameters: Any) -> Iterator[tuple[str, Any]]:
        """Yields the name and data of each server-sent event."""
        with closing(self._send("GET", path, **parameters)) as response:
            name = ""
            for line in response:
                field, _, content = line.decode().rstrip().partition(": ")
                if field == "event":
                    name = content
                elif field == "data":
                    assert name != "failed", content
                    yield name, json.loads(content)

    def get(self, key: str) -> str | None:
        with suppress(KeyAbsent):
            return self._send("GET", "keys", key=key).read().decode()
        return None

    def ttl(self, key: str) -> int | None:
        with suppress(KeyAbsent), self._send("GET", "keys", key=key, with_ttl=True) as response:
            return int(response.headers["kv-ttl-ms"].replace("none", "0"))
        return None

    def put(self, key: str, value: str, **options: Any) -> None:
        self._json("PUT", f"keys/{quote(key)}", value, **options)

    def delete(self, key: str, **options: Any) -> None:
        self._json("DELETE", f"keys/{quote(key)}", **options)

    def renew(self, key: str, **options: Any) -> None:
        self._json("PATCH", f"keys/{quote(key)}", **options)

    def remove_ttl(self, key: str) -> None:
        self.renew(key, ttl="none")

    def increment(self, key: str, by: int, **options: Any) -> Any:
        return self._json("POST", f"keys/{quote(key)}", increment=by, **options)["value"]

    def transact(self, **parts: list[dict[str, Any]]) -> list[str | None]:
        names = {"require_empty": "require_range"}
        body = {names.get(name, name): [as_text(item) for item in items] for name, items in parts.items()}
        return [read and read["value"] for read in self._json("POST", "transact", json.dumps(body))["reads"]]

    def scan(self, **parameters: Any) -> list[str]:
        return [entry["key"] for entry in self._json("GET", "keys", **parameters)["entries"]]

    def snapshot(self, **parameters: Any) -> list[str]:
        return self.scan(**parameters, consistency="snapshot")

    def watch(self, **parameters: Any) -> list[str]:
        keys = []
        for name, data in self._events("watch", **parameters, initial=True):
            if name == "synced":
                break
            if name == "exists":
                keys.append(data["key"])
        return keys

    def create_topic(self, topic: str, **options: Any) -> None:
        self._json("PUT", f"topics/{quote(topic)}", **options)

    def describe_topic(self, topic: str) -> Any:
        return self._json("GET", f"topics/{quote(topic)}")["messages"]

    def list_topics(self) -> Any:
        return self._json("GET", "topics")["topics"]

    def delete_topic(self, topic: str) -> None:
        self._json("DELETE", f"topics/{quote(topic)}")

    def publish(self, topic: str, value: str, **options: Any) -> None:
        self._json("POST", f"topics/{quote(topic)}", value, **options)

    def subscribe(self, topic: str) -> Any:
        events = self._events(f"topics/{topic}/events", start="start")
        return next(data["value"] for name, data in events if name == "message")

    def ack(self, topic: str, group: str) -> Any:
        for delivery in self._json("POST", f"topics/{topic}/claim", group=group)["deliveries"]:
            self._json("POST", f"topics/{topic}/ack", delivery["id"], group=group)
            return delivery["value"]
        return None

    def fail(self, topic: str, group: str) -> None:
        [delivery] = self._json("POST", f"topics/{topic}/claim", group=group)["deliveries"]
        self._json("POST", f"topics/{topic}/fail", delivery["id"], group=group, reason="the job failed")


def as_text(parameters: dict[str, Any]) -> dict[str, Any]:
    """Converts parameters to the names and formats that both the query and a transaction's JSON use."""
    converted: dict[str, Any] = {}
    for name, value in parameters.items():
        if name in ("ttl", "delay") and isinstance(value, int):
            value = f"{value}ms"
        elif isinstance(value, list):
            value = ",".join(value)
        converted[RANGE_NAMES.get(name, name)] = value if isinstance(value, bool) else str(value)
    return converted
