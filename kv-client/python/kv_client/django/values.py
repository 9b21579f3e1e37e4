"""Encodes and decodes cached values."""

from __future__ import annotations

import pickle
from typing import Any

from kv_client import Entry

# Every Python version that may share the cache can read this protocol. A pickle's first byte can't start a number,
# which distinguishes pickles from counters.
_PICKLE_PROTOCOL = 5
_PICKLE_MARK = b"\x80"


def encode(value: Any) -> bytes:
    # Check the exact type, so that subclasses such as `bool` are pickled and keep their type.
    if type(value) is int and -(2**63) <= value < 2**63:
        return b"%d" % value
    return pickle.dumps(value, _PICKLE_PROTOCOL)


def decode(entry: Entry) -> Any:
    return entry.number() if is_counter(entry) else pickle.loads(entry.value)


def is_counter(entry: Entry) -> bool:
    return not entry.value.startswith(_PICKLE_MARK)
