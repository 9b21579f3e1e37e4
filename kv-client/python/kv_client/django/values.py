"""The stored form of a cache's values."""

from __future__ import annotations

import pickle
from typing import Any

from kv_client import Entry

# All versions of Python that may share the cache read this protocol. Its first byte begins no number.
_PICKLE_PROTOCOL = 5
_PICKLE_MARK = b"\x80"


def encode(value: Any) -> bytes:
    # A subclass, such as `bool`, must come back as itself.
    if type(value) is int and -(2**63) <= value < 2**63:
        return b"%d" % value
    return pickle.dumps(value, _PICKLE_PROTOCOL)


def decode(entry: Entry) -> Any:
    return entry.number() if is_counter(entry) else pickle.loads(entry.value)


def is_counter(entry: Entry) -> bool:
    return not entry.value.startswith(_PICKLE_MARK)
