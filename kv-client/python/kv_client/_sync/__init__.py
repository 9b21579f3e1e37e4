# generate.py derives this file from aio/__init__.py.
"""The blocking classes, which `kv_client` exports."""

from kv_client._sync.blobs import Bucket, Download, Upload
from kv_client._sync.client import Client
from kv_client._sync.consumers import Consumer, Delivery, Group
from kv_client._sync.locks import Election, Guard, Lock
from kv_client._sync.registrations import Registration
from kv_client._sync.snapshots import Snapshot
from kv_client._sync.streams import Stream, Subscriber, Watch, WatchedMap
from kv_client._sync.topics import Topic
from kv_client._sync.transactions import Txn
from kv_client._sync.workers import Job, Worker

__all__ = [
    "Bucket",
    "Client",
    "Consumer",
    "Delivery",
    "Download",
    "Election",
    "Group",
    "Guard",
    "Job",
    "Lock",
    "Registration",
    "Snapshot",
    "Stream",
    "Subscriber",
    "Topic",
    "Txn",
    "Upload",
    "Watch",
    "WatchedMap",
    "Worker",
]
