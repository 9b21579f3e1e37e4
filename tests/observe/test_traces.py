"""Traces of a server with the feature `traces`, at a collector that speaks OTLP."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from urllib.request import Request, urlopen

import grpc
import pytest
from launcher import Cluster, free_address
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span

CALLER = "ca" * 8
Collector = tuple[str, list[Span]]


@pytest.fixture
def collector() -> Iterator[Collector]:
    spans: list[Span] = []

    def export(request: bytes, _: object) -> bytes:
        for resource in ExportTraceServiceRequest.FromString(request).resource_spans:
            spans.extend(span for scope in resource.scope_spans for span in scope.spans)
        return b""

    service = "opentelemetry.proto.collector.trace.v1.TraceService"
    handler = grpc.method_handlers_generic_handler(service, {"Export": grpc.unary_unary_rpc_method_handler(export)})
    server = grpc.server(ThreadPoolExecutor(2), [handler])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"--http-data --traces http://127.0.0.1:{port}", spans
    server.stop(None)


def parent(trace: int, flags: str = "01") -> str:
    return f"00-{trace:032x}-{CALLER}-{flags}"


def put(cluster: Cluster, node: int, traceparent: str) -> None:
    urlopen(
        Request(f"{cluster.url(node)}/v1/keys/secret", b"secret", {"traceparent": traceparent}, method="PUT")
    ).close()


def stop(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.process.terminate()
    assert all(node.process.wait(30) == 0 for node in cluster.nodes)


def chain(spans: list[Span], trace: int) -> list[tuple[str, int]]:
    """Name and node of each span, from the caller's child down."""
    children = {span.parent_span_id: span for span in spans if int.from_bytes(span.trace_id) == trace}
    found, above = [], bytes.fromhex(CALLER)
    while span := children.get(above):
        found.append((span.name, next(it.value.int_value for it in span.attributes if it.key == "kv.node")))
        above = span.span_id
    return found


def test_a_trace_goes_on_through_another_node_to_the_commit(collector: Collector) -> None:
    flags, spans = collector
    with Cluster("abc", f"{flags} --shards 1") as cluster:
        leader = next(shard["leader"] for shard in cluster.kv("shard", "list")["shards"] if shard["shard"] == 1)
        other = leader % 3 + 1
        for node, traceparent in ((leader, parent(1)), (other, parent(2)), (other, parent(9, "00")), (other, "00-?")):
            put(cluster, node, traceparent)
        with grpc.insecure_channel(cluster.node(other).client) as channel:
            get: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/kv.v1.Kv/Get")
            assert b"secret" in get(b"\x0a\x06secret", metadata=(("traceparent", parent(3)),))
        stop(cluster)
    assert chain(spans, 1) == [("put", leader), ("commit", leader)]
    assert chain(spans, 2) == [("put", other), ("forward", other), ("commit", leader)]
    assert chain(spans, 3) == [("get", other), ("forward", other), ("read", leader)]
    assert len(spans) == 8 and "secret" not in str(spans)


def test_calls_beyond_the_limit_are_served_without_a_trace(collector: Collector) -> None:
    flags, spans = collector
    with Cluster("abc", flags) as cluster, ThreadPoolExecutor(16) as callers:
        began = time.monotonic()
        list(callers.map(lambda trace: put(cluster, 1 + trace % 2, parent(trace)), range(1, 3001)))
        seconds = time.monotonic() - began
        stop(cluster)
    assert 200 <= sum(span.name == "put" for span in spans) <= 200 * (seconds + 2)
    assert not any(span.status.message for span in spans)


def test_a_node_serves_and_stops_without_its_collector() -> None:
    with Cluster("a", f"--http-data --traces http://{free_address()}") as cluster:
        put(cluster, 1, parent(1))
        stop(cluster)


def test_spans_can_be_compressed(collector: Collector) -> None:
    flags, spans = collector
    cluster = Cluster("a", flags)
    cluster.environment = cluster.environment | {"OTEL_EXPORTER_OTLP_COMPRESSION": "gzip"}
    with cluster:
        put(cluster, 1, parent(1))
        stop(cluster)
    assert chain(spans, 1) == [("put", 1), ("commit", 1)]
