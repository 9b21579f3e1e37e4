"""The driver of plain gRPC, with stubs that are generated from `proto/`."""

import importlib
import sys
import tempfile
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

import grpc
from grpc_tools import protoc

from drivers.base import RANGE_NAMES, ROOT, TIMEOUT_SECS, Cluster, Driver, Failure, wire_name
from kv_put_get import detail

Parts = Sequence[dict[str, Any]]

# The kinds that ErrorKind doesn't have, and that only the status code identifies.
KINDS = {
    "PERMISSION_DENIED": "Denied",
    "NOT_FOUND": "NotFound",
    "ALREADY_EXISTS": "Conflict",
    "RESOURCE_EXHAUSTED": "Full",
}
# A transaction that a shard rejects is a response, not an error.
REFUSALS = {"NO_NUMBER": "Invalid", "OVERFLOW": "Invalid", "OUT_OF_BOUNDS": "Conflict", "ABSENT_KEY": "Conflict"}


@cache
def stubs() -> list[Any]:
    """Generates and imports the messages and services of kv.proto and topics.proto."""
    with tempfile.TemporaryDirectory() as directory:
        files = [f"kv/v1/{name}.proto" for name in ("cluster", "kv", "topics")]
        outputs = [f"--python_out={directory}", f"--grpc_python_out={directory}"]
        assert protoc.main(["protoc", f"-I{ROOT / 'proto'}", *outputs, *files]) == 0
        sys.path.insert(0, directory)
        names = ["kv_pb2", "topics_pb2", "kv_pb2_grpc", "topics_pb2_grpc"]
        return [importlib.import_module(f"kv.v1.{name}") for name in names]


class Grpc(Driver):
    def __init__(self, cluster: Cluster, user: str) -> None:
        self._messages, topic_messages, kv, topics = stubs()
        credentials = grpc.ssl_channel_credentials(Path(cluster.authority).read_bytes())
        self._channel = grpc.secure_channel(cluster.address, credentials, [("grpc.default_authority", "kv-node")])
        self._methods = vars(kv.KvStub(self._channel)) | vars(topics.TopicsStub(self._channel))
        self._types = vars(self._messages) | vars(topic_messages)
        self._options = {"timeout": TIMEOUT_SECS, "metadata": [("authorization", f"Bearer {cluster.tokens[user]}")]}

    def call(self, operation: str, parameters: dict[str, Any]) -> Any:
        try:
            return super().call(operation, as_fields(parameters))
        except grpc.RpcError as error:
            told = detail(error, self._messages)
            if told is None:
                raise Failure(error.code().name, "Unknown", error.details() or "") from None
            raise self._failure(told, KINDS.get(error.code().name)) from None

    def close(self) -> None:
        self._channel.close()

    def _failure(self, error: Any, kind: str | None) -> Failure:
        kind = kind or wire_name(self._messages.ErrorKind.Name(error.kind))
        return Failure(kind, wire_name(self._messages.Outcome.Name(error.outcome)), error.message)

    def _send(self, method: str, **fields: Any) -> Any:
        request = self._types["GetRequest" if method == "GetTtl" else f"{method}Request"](**fields)
        return self._methods[method](iter([request]) if method == "Watch" else request, **self._options)

    def get(self, key: bytes) -> str | None:
        return text(self._send("Get", key=key))

    def ttl(self, key: bytes) -> int | None:
        response = self._send("GetTtl", key=key)
        return response.ttl_ms if response.HasField("entry") else None

    def put(self, **put: Any) -> None:
        if lifetime := {name: put.pop(name) for name in ("ttl_ms", "keep_ttl") if name in put}:
            self._send("PutWithTtl", put=put, **lifetime)
        else:
            self._send("Put", **put)

    def delete(self, **fields: Any) -> None:
        self._send("Delete", **fields)

    def renew(self, **fields: Any) -> None:
        self._send("Renew", **fields)

    def remove_ttl(self, key: bytes) -> None:
        self._send("Renew", key=key, remove_ttl=True)

    def increment(self, **fields: Any) -> Any:
        return self._send("Increment", **fields).value

    def transact(
        self,
        require: Parts = (),
        require_empty: Parts = (),
        get: Parts = (),
        put: Parts = (),
        delete: Parts = (),
        increment: Parts = (),
    ) -> list[str | None]:
        puts = [{"key_keeping_ttl": one["key"], "value": one["value"]} if "keep_ttl" in one else one for one in put]
        mutations = puts + [{**one, "delete": True} for one in delete]
        require = [*require, *({"range": {"range": keys}} for keys in require_empty)]
        transaction = {"requirements": require, "reads": [one["key"] for one in get], "mutations": mutations}
        if increment:
            additions = [with_expiring_key(one) for one in increment]
            response = self._send("Execute", transaction=transaction, increments=additions)
        else:
            response = self._send("Transact", **transaction)

        if response.HasField("unmet"):
            raise Failure("Conflict", "NotApplied", str(response))
        if not response.HasField("committed"):
            refusal = self._messages.TransactRefusal.Name(response.refused).removeprefix("TRANSACT_REFUSAL_")
            raise Failure(REFUSALS[refusal], "NotApplied", str(response))
        return [text(read) for read in response.committed.reads]

    def scan(self, **fields: Any) -> list[str]:
        keys = {name: fields.pop(name) for name in ("prefix", "from", "to") if name in fields}
        return [entry.key.decode() for page in self._send("Scan", range=keys, **fields) for entry in page.entries]

    def snapshot(self, **keys: bytes) -> list[str]:
        snapshot = self._send("Snapshot", open=keys).id
        found = self.scan(**keys, snapshot=snapshot, consistency="CONSISTENCY_SNAPSHOT")
        self._send("Snapshot", id=snapshot, close=True)
        return found

    def watch(self, **keys: bytes) -> list[str]:
        found: list[str] = []
        responses = self._send("Watch", id=1, range=keys, initial=True)
        for response in responses:
            if response.news == self._messages.WATCH_NEWS_FAILED:
                raise self._failure(response.error, "Denied" if response.denied else None)
            found += [event.key.decode() for event in response.events]
            if response.news == self._messages.WATCH_NEWS_SYNCED:
                break
        responses.cancel()
        return found

    def create_topic(self, topic: str, **settings: Any) -> None:
        self._send("CreateTopic", topic=topic, settings=settings)

    def describe_topic(self, topic: str) -> int:
        return sum(partition.messages for partition in self._send("DescribeTopic", topic=topic).partitions)

    def list_topics(self) -> list[str]:
        return list(self._send("ListTopics").topics)

    def delete_topic(self, topic: str) -> None:
        self._send("DeleteTopic", topic=topic)

    def publish(self, topic: str, value: bytes, **options: Any) -> None:
        self._send("PublishWith" if options else "Publish", topic=topic, values=[value], **options)

    def subscribe(self, topic: str) -> Any:
        responses = self._send("Subscribe", topic=topic, position="start")
        first = next(response.message for response in responses if response.HasField("message"))
        responses.cancel()
        return first.value.decode()

    def ack(self, **group: str) -> Any:
        for delivery in self._send("Claim", **group, count=1).deliveries:
            self._send("Ack", **group, ids=[delivery.id])
            return delivery.message.value.decode()
        return None

    def fail(self, **group: str) -> None:
        [delivery] = self._send("Claim", **group, count=1).deliveries
        self._send("Fail", **group, ids=[delivery.id], reason="the job failed")


def as_fields(parameters: dict[str, Any]) -> dict[str, Any]:
    """Converts a request's parameters to the names and types of the protobuf fields."""
    names = RANGE_NAMES | {"ttl": "ttl_ms", "delay": "delay_ms"}
    names |= {"max_messages": "messages_max", "max_attempts": "attempts_max"}
    if "at_least" in parameters or "at_most" in parameters:
        names["key"] = "bounded_key"

    fields = {}
    for name, value in parameters.items():
        if isinstance(value, str) and name not in ("topic", "group"):
            value = value.encode()
        elif isinstance(value, list) and name != "groups":
            value = [as_fields(item) for item in value]
        fields[names.get(name, name)] = value
    return fields


def with_expiring_key(addition: dict[str, Any]) -> dict[str, Any]:
    """Moves the key of a transaction's increment to `expiring_key` if the increment has a TTL."""
    names = {"key": "expiring_key", "bounded_key": "expiring_key"} if "ttl_ms" in addition else {}
    return {names.get(name, name): value for name, value in addition.items()}


def text(read: Any) -> str | None:
    return read.entry.value.decode() if read.HasField("entry") else None
