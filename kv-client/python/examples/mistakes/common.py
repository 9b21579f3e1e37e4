"""Runs an example under `kv-test chaos`. docs/testing.md walks through the examples."""

import contextlib
import os
import sys
import time
from collections.abc import Callable

import kv_client


def main(step: Callable[[kv_client.Client, bool], None], verify: Callable[[kv_client.Client], None]) -> None:
    """`careless` and `careful` repeat a step until the faults end. `verify` checks what the steps have done."""
    kv = kv_client.Client()
    match sys.argv[1:]:
        case ["careless" | "careful" as mode]:
            while time.time() < int(os.environ["KV_TEST_END"]):
                # Under faults any call can fail. The data must be right all the same.
                with contextlib.suppress(kv_client.KvError):
                    step(kv, mode == "careful")
                time.sleep(0.05)
        case ["verify"]:
            verify(kv)
        case _:
            sys.exit(f"usage: {sys.argv[0]} careless|careful|verify")


def number(kv: kv_client.Client, key: str) -> int:
    entry = kv.get(key)
    return entry.number() if entry else 0
