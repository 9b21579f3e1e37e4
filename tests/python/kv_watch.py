#!/usr/bin/env python3
"""A watch that resumes at another node, and neither skips nor repeats a change.

    venv/bin/python tests/python/kv_watch.py 127.0.0.1:7101 127.0.0.1:7102 127.0.0.1:7103

Breaks its own stream five times, and writes while it is broken. Exit status 0 if each write comes once and in order.
`watch` can be copied into an application.
"""

import itertools
import random
import sys
import time
from collections.abc import Iterator
from types import ModuleType, SimpleNamespace
from typing import Any

import grpc

from kv_put_get import DEADLINE_SECONDS, OPTIONS, stubs

# No other node would answer differently.
FINAL = (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)


def watch(kv: ModuleType, nodes: list[Any], prefix: bytes, token: bytes = b"") -> Iterator[Any]:
    """Yields the responses of a watch for ever: the keys that exist, WATCH_NEWS_SYNCED, and then each change.

    After WATCH_NEWS_HISTORY_LOST all keys come again. To resume in another process, store the token of each response
    once you have handled it. The channels need the pings of OPTIONS, or the watch never leaves a node that hangs.
    """
    for node in itertools.cycle(nodes):
        request = kv.WatchRequest(id=1, range=kv.KeyRange(prefix=prefix), after=token, initial=True)
        responses = node.Watch(iter([request]))
        try:
            for response in responses:
                if response.news == kv.WATCH_NEWS_FAILED:
                    if response.denied or response.error.kind == kv.ERROR_KIND_INVALID:
                        raise RuntimeError(response.error.message)
                    break
                token = response.token or token
                yield response
        except grpc.RpcError as error:
            if error.code() in FINAL:
                raise
        finally:
            responses.cancel()
        time.sleep(random.uniform(0.05, 0.5))


def main(addresses: list[str]) -> None:
    kv, kv_grpc = stubs()
    nodes = [kv_grpc.KvStub(grpc.insecure_channel(address, options=OPTIONS)) for address in addresses]
    key, streams = b"python/watched", []

    def breakable(node: Any) -> Any:
        def begin(requests: Any) -> Any:
            streams.append(node.Watch(requests))
            return streams[-1]

        return SimpleNamespace(Watch=begin)

    def put() -> int:
        request = kv.PutRequest(key=key, durability="DURABILITY_SYNC")
        return int(nodes[0].Put(request, timeout=DEADLINE_SECONDS).revision)

    responses = watch(kv, [breakable(node) for node in nodes], key)
    next(response for response in responses if response.news == kv.WATCH_NEWS_SYNCED)
    events = (event for response in responses for event in response.events)
    for _ in range(5):
        streams[-1].cancel()
        for revision in [put(), put()]:
            assert next(events).revision == revision
    assert len(streams) > 5
    print(f"10 writes came once and in order, over {len(streams)} streams  ok")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    main(sys.argv[1:])
