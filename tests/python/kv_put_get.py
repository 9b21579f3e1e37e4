#!/usr/bin/env python3
"""Puts and gets at any node, with nothing but grpcio and stubs made from `proto/`.

    python3 -m venv venv && venv/bin/pip install grpcio grpcio-tools
    venv/bin/python tests/python/kv_put_get.py 127.0.0.1:7101 127.0.0.1:7102 127.0.0.1:7103

Writes at every node, reads each value at every node, and shows a refusal with its detail. Exit status 0 if
every answer was right. The stubs are made anew in a temporary directory at each run.
"""

import importlib
import pathlib
import sys
import tempfile
from types import ModuleType
from typing import Any

import grpc
from grpc_tools import protoc

PROTOS = pathlib.Path(__file__).resolve().parents[2] / "proto"
DEADLINE_SECONDS = 5
# The retry policy resends PublishWith. A node accepts such a retry only if the call has an id.
SERVICE_CONFIG = """{
  "loadBalancingConfig": [{"round_robin": {}}],
  "healthCheckConfig": {"serviceName": ""},
  "methodConfig": [{
    "name": [{"service": "kv.v1.Topics", "method": "PublishWith"}],
    "retryPolicy": {
      "maxAttempts": 5, "initialBackoff": "0.2s", "maxBackoff": "1s", "backoffMultiplier": 2,
      "retryableStatusCodes": ["UNAVAILABLE", "UNKNOWN", "DEADLINE_EXCEEDED"]
    }
  }]
}"""
# For a channel to several nodes. By default grpcio sends the list of addresses as the authority, which HTTP/2 refuses;
# every node's certificate has this name. Without pings the channel never leaves a node that hangs, and without
# health checks it never leaves one that is cut off from the others.
OPTIONS = [
    ("grpc.service_config", SERVICE_CONFIG),
    ("grpc.default_authority", "kv-node"),
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_reconnect_backoff_ms", 1_000),
]


def stubs() -> tuple[ModuleType, ModuleType]:
    """Makes the stubs and imports them."""
    directory = tempfile.mkdtemp(prefix="kv-stubs-")
    files = ["kv/v1/cluster.proto", "kv/v1/kv.proto"]
    arguments = ["protoc", f"-I{PROTOS}", f"--python_out={directory}", f"--grpc_python_out={directory}", *files]
    if protoc.main(arguments) != 0:
        sys.exit("the stubs can't be made")
    sys.path.insert(0, directory)
    return importlib.import_module("kv.v1.kv_pb2"), importlib.import_module("kv.v1.kv_pb2_grpc")


def detail(error: grpc.RpcError, kv: ModuleType) -> Any:
    """The ErrorDetail of a failed call, if it has one.

    The trailer holds a google.rpc.Status. Its field 3 is an Any, whose field 2 holds the bytes of the ErrorDetail.
    """
    for trailer in error.trailing_metadata() or ():
        if trailer.key == "grpc-status-details-bin":
            return kv.ErrorDetail.FromString(field(field(trailer.value, 3), 2))
    return None


def field(message: bytes, number: int) -> bytes:
    """The last length-delimited field of this number in an encoded message that has only varints and such fields."""
    found, at = b"", 0

    def varint() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = message[at]
            at += 1
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value

    while at < len(message):
        key = varint()
        if key & 7 == 0:
            varint()
            continue
        length = varint()
        if key >> 3 == number:
            found = message[at : at + length]
        at += length
    return found


def main(addresses: list[str]) -> int:
    kv, kv_grpc = stubs()
    nodes = {address: kv_grpc.KvStub(grpc.insecure_channel(address)) for address in addresses}
    wrong = 0
    for writer, at_writer in nodes.items():
        key = f"python/{writer}".encode()
        value = f"written at {writer}".encode()
        written = at_writer.Put(kv.PutRequest(key=key, value=value), timeout=DEADLINE_SECONDS)
        print(f"put  at {writer}  {key.decode()}  revision {written.revision}")
        for reader, at_reader in nodes.items():
            entry = at_reader.Get(kv.GetRequest(key=key), timeout=DEADLINE_SECONDS).entry
            good = entry.value == value and entry.revision == written.revision
            wrong += not good
            print(f"get  at {reader}  {entry.value.decode()}  {'ok' if good else 'WRONG'}")
    for address, node in nodes.items():
        try:
            node.Put(kv.PutRequest(key=key, value=b"x", if_absent=True), timeout=DEADLINE_SECONDS)
            wrong += 1
            print(f"put if absent at {address}  WRONG: it was not refused")
        except grpc.RpcError as error:
            told = detail(error, kv)
            conflict = (kv.ERROR_KIND_CONFLICT, kv.OUTCOME_NOT_APPLIED)
            good = told is not None and (told.kind, told.outcome) == conflict
            wrong += not good
            print(f"put if absent at {address}  {error.code().name}: {error.details()}  {'ok' if good else 'WRONG'}")
    # One channel to all nodes works as long as one of them answers.
    everywhere = grpc.insecure_channel("ipv4:" + ",".join(addresses), options=OPTIONS)
    entry = kv_grpc.KvStub(everywhere).Get(kv.GetRequest(key=key), timeout=DEADLINE_SECONDS).entry
    wrong += entry.value != value
    print(f"get  at any of them  {entry.value.decode()}  {'ok' if entry.value == value else 'WRONG'}")
    return 1 if wrong else 0


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    sys.exit(main(sys.argv[1:]))
