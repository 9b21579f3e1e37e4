#!/usr/bin/env python3
"""Writes that take effect once, however often and through whichever nodes they are sent.

    python3 -m venv venv && venv/bin/pip install grpcio grpcio-tools
    venv/bin/python tests/python/kv_write_once.py 127.0.0.1:7101 127.0.0.1:7102 127.0.0.1:7103

Counts a visit ten times under compare-and-set. Each write is sent to every node, as if all answers but the last had
been lost, and must count once. Exit status 0 if it does. `Writer` can be copied into an application.
"""

import itertools
import sys
import time
from types import ModuleType
from typing import Any

import grpc

from kv_put_get import OPTIONS, detail, stubs

# Deadline of one call.
CALL_SECONDS = 5.0
# Time for a write with all its calls.
WRITE_SECONDS = 20.0


class Writer:
    """Writes keys that share a hash tag, such as `{user7}.visits`, and so a shard and a session. For one thread."""

    def __init__(self, kv: ModuleType, nodes: list[Any], tag: str) -> None:
        self.kv = kv
        self.nodes = itertools.cycle(nodes)
        self.tag = tag
        self.session = 0
        self.sequence = 0

    def put(self, name: str, value: bytes, **fields: Any) -> Any:
        """Writes `{tag}name` once.

        Raises the grpc.RpcError of the last call if the node refused it or no time is left.
        """
        end = time.monotonic() + WRITE_SECONDS
        if self.session == 0:
            self._open(end)
        self.sequence += 1
        request = self.kv.PutRequest(key=f"{{{self.tag}}}{name}".encode(), value=value, **fields)
        may_have_happened = False
        while True:
            # No other write is under way in this session, so nothing below this number is still open.
            request.session.session = self.session
            request.session.sequence = request.session.floor = self.sequence
            try:
                return next(self.nodes).Put(request, timeout=CALL_SECONDS)
            except grpc.RpcError as error:
                told = detail(error, self.kv)
                if told is not None and told.kind == self.kv.ERROR_KIND_SESSION_EXPIRED:
                    if may_have_happened or time.monotonic() > end:
                        self.session = 0
                        raise
                    self._open(end)
                    self.sequence = 1
                elif not self._again(error, end):
                    raise
                # Without a detail the connection broke, and the outcome is unknown.
                may_have_happened |= told is None or told.outcome != self.kv.OUTCOME_NOT_APPLIED

    def _open(self, end: float) -> None:
        """Opens a session. This can always be repeated, since an unused session does no harm."""
        request = self.kv.OpenSessionRequest(key=f"{{{self.tag}}}".encode())
        while True:
            try:
                self.session = next(self.nodes).OpenSession(request, timeout=CALL_SECONDS).session
                self.sequence = 0
                return
            except grpc.RpcError as error:
                if not self._again(error, end):
                    raise

    def _again(self, error: grpc.RpcError, end: float) -> bool:
        """Waits as long as the node asks for. False if the call is refused for good, or no time is left.

        A pushback of -1 forbids a library to repeat the call by itself. The number in its session allows it.
        """
        codes = grpc.StatusCode
        refused = (
            codes.FAILED_PRECONDITION,
            codes.INVALID_ARGUMENT,
            codes.OUT_OF_RANGE,
            codes.UNIMPLEMENTED,
            codes.INTERNAL,
        )
        trailers = {trailer.key: trailer.value for trailer in error.trailing_metadata() or ()}
        pushback = int(trailers.get("grpc-retry-pushback-ms", 0))
        pause = max(pushback, 50) / 1000
        # A broken connection can have any code, but has no detail.
        is_final = error.code() in refused and detail(error, self.kv) is not None
        if is_final or time.monotonic() + pause > end:
            return False
        time.sleep(pause)
        return True


def main(addresses: list[str]) -> int:
    kv, kv_grpc = stubs()
    nodes = [kv_grpc.KvStub(grpc.insecure_channel(address, options=OPTIONS)) for address in addresses]
    writer = Writer(kv, nodes, "python")
    key = b"{python}visits"
    before = nodes[0].Get(kv.GetRequest(key=key), timeout=CALL_SECONDS).entry
    count, revision = int(before.value or 0), before.revision
    for _ in range(10):
        revisions = set()
        for _ in nodes:
            written = writer.put("visits", str(count + 1).encode(), if_revision=revision)
            revisions.add(written.revision)
            # As if the answer had been lost: the same write, under the same number.
            writer.sequence -= 1
        writer.sequence += 1
        if len(revisions) != 1:
            print(f"WRONG: one write got the revisions {sorted(revisions)}")
            return 1
        count, revision = count + 1, revisions.pop()
    after = nodes[-1].Get(kv.GetRequest(key=key), timeout=CALL_SECONDS).entry
    good = (after.value, after.revision) == (str(count).encode(), revision)
    counted = after.value.decode()
    print(f"10 visits were written {10 * len(nodes)} times; counted: {counted}  {'ok' if good else 'WRONG'}")
    return 0 if good else 1


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    sys.exit(main(sys.argv[1:]))
