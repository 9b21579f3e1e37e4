"""Python client for kv, a replicated and sharded key-value store.

    kv = kv_client.Client("kv://host1:7101,host2:7101")
    kv.put("session/7", "ada", ttl=60)
    print(kv.get("session/7").text())

`kv_client.aio` provides the same classes for asyncio, and `kv_client.testing` provides stores to use in tests.

Warnings from background work are logged to the `kv_client` logger: immediately if a call is in progress, and otherwise
during the next call. The client buffers the most recent 256 warnings until then. If that logger is enabled for `DEBUG`
when a client is created, it also receives failed calls and attempts, and changes of leaders and connections. The
client buffers the most recent 1,024 of these events.

A forked child process can keep using a client, although Python 3.12 and later warn about forking a multi-threaded
process. A watched map reloads its data the first time the child reads it. That read blocks, and fails during an outage.
Using the parent's held locks, snapshots, streams or deliveries in the child raises `Invalid`. Each process opens its
own connections and sessions, so avoid starting a process for each request. A client can't be pickled.

Ctrl-C or task cancellation interrupts a call immediately. An interrupted `lock` call never leaves the lock held, and an
interrupted read from a stream or consumer never skips an item.

To limit a job's running time with `asyncio.timeout`, put the timeout inside the consumer's `with` block. Otherwise the
consumer treats the cancellation as a normal shutdown, and the delivery doesn't count as an attempt.

At exit, the program waits up to 2 s for locks and unfinished jobs to be released. A `multiprocessing` child also
releases its locks when it exits. On Python 3.12 and later, the child's jobs time out unless it closes the client.

If the program exits with an uncaught exception, its jobs are not released. They are redelivered after their visibility
timeout, which counts as a failed attempt. After an unhandled SIGTERM, nothing is released.

Each thread that waits for a call uses two file descriptors. All tasks of an event loop share one pair, and so do all
gevent greenlets. With gevent, calls yield to other greenlets once the `socket` module has been patched. One asyncio
client can be used from several event loops.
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
    Job,
    Lock,
    Registration,
    Snapshot,
    Stream,
    Subscriber,
    Topic,
    Txn,
    Upload,
    Watch,
    WatchedMap,
    Worker,
)
from kv_client.arguments import (
    ANY_REVISION,
    Condition,
    Consistency,
    Data,
    Durability,
    Start,
    Time,
    Tls,
    TopicLimits,
    TopicOptions,
)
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
    OutOfBounds,
    Overloaded,
    SessionExpired,
    Timeout,
    Unavailable,
    Unsupported,
    WrongCluster,
)
from kv_client.events import Event

# Not in `__all__`, so that `from kv_client import *` doesn't replace an application's own `KeyPath`.
from kv_client.key_path import KeyPath as KeyPath
from kv_client.results import (
    Blob,
    Collected,
    Commit,
    Committed,
    DelayedMessage,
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
    Worked,
)
from kv_client.steps import Transaction

if TYPE_CHECKING:
    from kv_client import aio as aio
    from kv_client import testing as testing
else:

    def __getattr__(name: str) -> object:
        # Imported lazily, because importing asyncio takes longer than importing this whole package.
        if name in ("aio", "testing"):
            return importlib.import_module(f"{__name__}.{name}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "ANY_REVISION",
    "Blob",
    "Bucket",
    "Client",
    "Collected",
    "Commit",
    "Committed",
    "Condition",
    "Conflict",
    "Consistency",
    "Consumer",
    "Corrupt",
    "Data",
    "DelayedMessage",
    "Delivery",
    "Denied",
    "DiskFull",
    "Download",
    "Dropped",
    "Durability",
    "Election",
    "Entry",
    "Event",
    "Full",
    "Group",
    "GroupStatus",
    "Guard",
    "HistoryLost",
    "Internal",
    "Invalid",
    "Job",
    "KeyEntry",
    "KvError",
    "Lock",
    "Message",
    "NotFound",
    "OutOfBounds",
    "OutcomeUnknown",
    "Overloaded",
    "PartitionStatus",
    "Published",
    "Receipt",
    "Registration",
    "SessionExpired",
    "Snapshot",
    "Start",
    "Stream",
    "Subscriber",
    "Time",
    "Timeout",
    "Tls",
    "Topic",
    "TopicLimits",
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
    "Worked",
    "Worker",
    "WrongCluster",
    "__version__",
    "events",
]
