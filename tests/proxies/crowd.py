"""Honest but demanding callers, on Python's stubs with the manual's options. Each act raises if it is not served."""

import importlib
import random
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
from grpc_tools import protoc
from testbed import PROXY, ROOT, Testbed, manual_options

PATIENCE_SECONDS = 60
LONG_VALUE = random.Random(0).randbytes(1 << 20)
# More than the buffers of a library, a proxy and the kernel take together.
LONG_KEYS = [b"crowd/long/%02d" % number for number in range(32)]


def generate_stubs(directory: Path) -> None:
    outputs = [f"--python_out={directory}", f"--grpc_python_out={directory}"]
    files = [f"kv/v1/{name}.proto" for name in ("kv", "topics", "cluster")]
    assert protoc.main(["protoc", f"-I{ROOT / 'proto'}", *outputs, *files]) == 0
    sys.path.insert(0, str(directory))


def generated(name: str) -> Any:
    return importlib.import_module(f"kv.v1.{name}")


class Caller:
    """One channel. `scale` multiplies the number of calls in an act, and the length of a pause."""

    def __init__(self, testbed: Testbed, target: str, seed: float, scale: float = 1) -> None:
        # The proxy's certificate is made like a node's, and so has this name.
        options: dict[str, Any] = {"grpc.default_authority": "kv-node"} if target == PROXY else manual_options()
        options |= {"grpc.use_local_subchannel_pool": 1, "grpc.enable_http_proxy": 0}
        tls = grpc.ssl_channel_credentials((testbed.directory / "certs/ca.pem").read_bytes())
        self.channel = grpc.secure_channel(f"ipv4:{target}", tls, list(options.items()))

        self.pb = generated("kv_pb2")
        self.kv = generated("kv_pb2_grpc").KvStub(self.channel)
        self.metadata = [("authorization", f"Bearer {testbed.token}")]
        self.random = random.Random(seed)
        self.scale = scale

    def call(self, method: Any, request: Any, seconds: float = PATIENCE_SECONDS) -> Any:
        return method(request, metadata=self.metadata, timeout=seconds * self.scale)

    def get(self, key: bytes) -> bytes:
        return bytes(self.call(self.kv.Get, self.pb.GetRequest(key=key)).entry.value)

    def put(self, key: bytes, value: bytes) -> None:
        self.call(self.kv.Put, self.pb.PutRequest(key=key, value=value))

    def fill(self) -> None:
        self.put(b"crowd/short", b"short")
        for key in LONG_KEYS:
            self.put(key, LONG_VALUE)

    def _some(self, least: int, most: int) -> range:
        return range(round(self.random.randint(least, most) * self.scale))

    def _new_key(self) -> bytes:
        return b"crowd/{%016x}" % self.random.getrandbits(64)

    def _begin_get(self, key: bytes) -> Any:
        return self.call(self.kv.Get.future, self.pb.GetRequest(key=key))

    def _get_at_once(self, keys: list[bytes], expected: bytes) -> None:
        """A busy node may refuse a call, if it says when to ask again. A closed connection can't say that."""
        end = time.monotonic() + PATIENCE_SECONDS * self.scale
        for key, call in [(key, self._begin_get(key)) for key in keys]:
            while call.code() == grpc.StatusCode.RESOURCE_EXHAUSTED and time.monotonic() < end:
                pause_ms = int(dict(call.trailing_metadata()).get("grpc-retry-pushback-ms", -1))
                if pause_ms < 0:
                    break
                time.sleep(pause_ms / 1000)
                call = self._begin_get(key)
            assert call.result().entry.value == expected, "a get has a wrong value"

    def _open_watches(self, key: bytes, count: int) -> list[Any]:
        request = self.pb.WatchRequest(id=1, range=self.pb.KeyRange(prefix=key))
        watches = [self.call(self.kv.Watch, iter([request])) for _ in range(count)]
        for watch in watches:
            self._next_response(watch)
        return watches

    def _next_response(self, watch: Any) -> Any:
        response = next(watch)
        if response.news == self.pb.WATCH_NEWS_FAILED:
            raise grpc.RpcError(response.error.message)
        return response

    def _check_watches(self, key: bytes, watches: list[Any]) -> None:
        self.put(key, b"news")
        for watch in watches:
            while not (events := self._next_response(watch).events):
                pass
            assert [event.value for event in events] == [b"news"], "a watch has wrong events"
            watch.cancel()

    def cancel(self) -> None:
        """Cancelled calls leave the channel's watch alone."""
        key = self._new_key()
        watches = self._open_watches(key, 1)
        for _ in range(3):
            for _ in self._some(100, 300):
                self._begin_get(b"crowd/short").cancel()
            for call in [self._begin_get(b"crowd/short") for _ in self._some(100, 300)]:
                call.cancel()
            assert self.get(b"crowd/short") == b"short", "a get has a wrong value"
        self._check_watches(key, watches)

    def fan_out(self) -> None:
        self._get_at_once([b"crowd/short" for _ in self._some(300, 600)], b"short")

    def watch_much(self) -> None:
        """Hundreds of open streams leave room for a put."""
        key = self._new_key()
        self._check_watches(key, self._open_watches(key, len(self._some(270, 350))))

    def read_long_values(self) -> None:
        self._get_at_once([self.random.choice(LONG_KEYS) for _ in self._some(200, 220)], LONG_VALUE)

    def pause(self) -> None:
        """A scan survives a pause of its reader that spans two of the node's pings."""
        request = self.pb.ScanRequest(range=self.pb.KeyRange(prefix=b"crowd/long/"))
        pages = self.call(self.kv.Scan, request, 2 * PATIENCE_SECONDS)
        first = next(pages)
        time.sleep(self.random.uniform(22, 30) * self.scale)
        assert [entry.key for page in (first, *pages) for entry in page.entries] == LONG_KEYS, "a scan has wrong keys"

    def conflict(self) -> None:
        key = self._new_key()
        for _ in self._some(10, 20):
            self.put(key, self.random.randbytes(self.random.randint(1_500, 4_500)))
            refused = self.call(self.kv.Put.future, self.pb.PutRequest(key=key, if_absent=True, return_previous=True))
            assert refused.exception(), "a put has ignored its condition"
            if refused.code() != grpc.StatusCode.FAILED_PRECONDITION:
                raise refused.exception()


ACTS: list[Callable[[Caller], None]] = [
    Caller.cancel,
    Caller.fan_out,
    Caller.watch_much,
    Caller.read_long_values,
    Caller.pause,
    Caller.conflict,
]


def act_at_random(caller: Caller, stop: threading.Event) -> int:
    """Returns how many acts were served. Under faults a call may fail, but no answer may be wrong."""
    served = 0
    with caller.channel:
        while not stop.wait(caller.random.uniform(0.5, 2)):
            try:
                caller.random.choice(ACTS)(caller)
            except grpc.RpcError:
                continue
            served += 1
    return served
