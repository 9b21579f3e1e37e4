"""The client of kv, a replicated and sharded key-value store.

    kv = kv_client.Client("kv://host1:7101,host2:7101")
    kv.put("session/7", "ada", ttl=60)
    print(kv.get("session/7").text())

`kv_client.aio` has the same classes for asyncio, and `kv_client.testing` has stores for tests.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from kv_client import events
from kv_client._native import VERSION as __version__
from kv_client._sync import (
    Bucket,
    Client,
    Consumer,
    Delivery,
    Download,
    Election,
    Group,
    Guard,
    Lock,
    Stream,
    Subscriber,
    Topic,
    Txn,
    Upload,
    Watch,
    WatchedMap,
)
from kv_client.arguments import Tls, TopicOptions
from kv_client.errors import (
    Conflict,
    Corrupt,
    Denied,
    DiskFull,
    Full,
    HistoryLost,
    Internal,
    Invalid,
    KvError,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    SessionExpired,
    Timeout,
    Unavailable,
    Unsupported,
    WrongCluster,
)
from kv_client.results import (
    Blob,
    Collected,
    Committed,
    Dropped,
    Entry,
    GroupStatus,
    KeyEntry,
    Message,
    PartitionStatus,
    Published,
    Receipt,
    TopicStatus,
    Totals,
)
from kv_client.steps import Transaction

if TYPE_CHECKING:
    from kv_client import aio as aio
    from kv_client import testing as testing
else:

    def __getattr__(name: str) -> object:
        # asyncio takes longer to import than all of this package.
        if name in ("aio", "testing"):
            return importlib.import_module(f"{__name__}.{name}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "Blob",
    "Bucket",
    "Client",
    "Collected",
    "Committed",
    "Conflict",
    "Consumer",
    "Corrupt",
    "Delivery",
    "Denied",
    "DiskFull",
    "Download",
    "Dropped",
    "Election",
    "Entry",
    "Full",
    "Group",
    "GroupStatus",
    "Guard",
    "HistoryLost",
    "Internal",
    "Invalid",
    "KeyEntry",
    "KvError",
    "Lock",
    "Message",
    "NotFound",
    "OutcomeUnknown",
    "Overloaded",
    "PartitionStatus",
    "Published",
    "Receipt",
    "SessionExpired",
    "Stream",
    "Subscriber",
    "Timeout",
    "Tls",
    "Topic",
    "TopicOptions",
    "TopicStatus",
    "Totals",
    "Transaction",
    "Txn",
    "Unavailable",
    "Unsupported",
    "Upload",
    "Watch",
    "WatchedMap",
    "WrongCluster",
    "__version__",
    "events",
]
