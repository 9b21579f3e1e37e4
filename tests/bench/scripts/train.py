"""Gives three nodes a mix of loads, and stops them gracefully, for `packaging/optimize-server`.

The compiler takes code that never ran here for rare, and makes it small instead of quick. So each common way to call a
node needs a load: batches of all sizes, single calls over gRPC and HTTP, transactions, scans, watches and topics.
"""

import http.client
import socket
import struct
import subprocess
from argparse import ArgumentParser
from pathlib import Path

from launcher import ENVIRONMENT, Cluster, Failure

CALLS = 3_000
# The frames of HTTP/2, and their flags.
DATA, HEADERS, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 4, 6, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4


def frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return len(body).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + body


def message(*fields: bytes) -> bytes:
    """A message of gRPC with these short fields, numbered from 1."""
    body = b"".join(bytes([number << 3 | 2, len(field)]) + field for number, field in enumerate(fields, 1))
    return struct.pack(">BI", 0, len(body)) + body


def call_singly(address: str, method: str, messages: list[bytes]) -> None:
    """Makes one gRPC call after the other, as a generated stub does."""
    fields = {":method": "POST", ":scheme": "http", ":path": method, "content-type": "application/grpc"}
    headers = "".join(f"\0{len(name):c}{name}{len(text):c}{text}" for name, text in fields.items()).encode()
    host, port = address.split(":")

    with socket.create_connection((host, int(port)), timeout=60) as link, link.makefile("rb") as answers:
        window = frame(WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4))
        link.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, b"") + window)
        for number, request in enumerate(messages):
            stream = 2 * number + 1
            link.sendall(frame(HEADERS, END_HEADERS, stream, headers) + frame(DATA, END_STREAM, stream, request))

            kinds = []
            while True:
                head = answers.read(9)
                kind, flags = head[3:5]
                body = answers.read(int.from_bytes(head[:3]))
                kinds.append(kind)
                if kind in (SETTINGS, PING) and not flags & ACK:
                    link.sendall(frame(kind, ACK, 0, body if kind == PING else b""))
                if kind == HEADERS and flags & END_STREAM:
                    break
            if DATA not in kinds:
                raise Failure(f"{method} was refused")


def call_by_http(address: str) -> None:
    connection = http.client.HTTPConnection(address, timeout=60)
    for number in range(CALLS // 3):
        transaction = f'{{"put":[{{"key":"a/{number}","value":"1"}},{{"key":"b/{number}","value":"1"}}]}}'
        key = f"/v1/keys/single/{number}"
        for method, path, body in (("PUT", key, "value"), ("GET", key, None), ("POST", "/v1/transact", transaction)):
            connection.request(method, path, body)
            with connection.getresponse() as answer:
                if answer.status != 200:
                    raise Failure(f"{method} {path}: {answer.read().decode()}")
                answer.read()


def train(cluster: Cluster) -> None:
    cluster.keys = 20_000
    cluster.value_bytes = 512
    cluster.bench("--fill --count 1")
    for callers, count in ((256, 150_000), (16, 30_000), (1, 3_000)):
        for operation in ("put", "get"):
            cluster.bench(f"--mix {operation} --out {callers} --count {count}")
    cluster.kv("count bench/")

    cluster.kv("topic create news")
    for reader in ("watch single/", "subscribe news"):
        cluster.spawn(reader.split()[0], cluster.command(reader))
    keys = [b"single/%d" % number for number in range(CALLS)]
    call_singly(cluster.node(1).client, "/kv.v1.Kv/Put", [message(key, bytes(100)) for key in keys])
    call_singly(cluster.node(2).client, "/kv.v1.Kv/Get", [message(key) for key in keys * 3])
    call_singly(cluster.node(3).client, "/kv.v1.Topics/Publish", [message(b"news", key) for key in keys[:1_000]])
    call_by_http(cluster.node(1).http)
    subprocess.run(cluster.command("scan bench/ -o raw"), stdout=subprocess.DEVNULL, env=ENVIRONMENT, check=True)


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of kv and kv-server")

    with Cluster(3, "--http-data --memory-bytes 1GiB", programs=parser.parse_args().programs.resolve()) as cluster:
        train(cluster)
        # A node writes its counts as it exits.
        for node in cluster.nodes:
            node.process.terminate()
            node.process.wait()


if __name__ == "__main__":
    main()
