"""The client's classes for asyncio. They use the same result and exception types as `kv_client`."""

from kv_client.aio.blobs import Bucket, Download, Upload
from kv_client.aio.client import Client
from kv_client.aio.consumers import Consumer, Delivery, Group
from kv_client.aio.locks import Election, Guard, Lock
from kv_client.aio.registrations import Registration
from kv_client.aio.snapshots import Snapshot
from kv_client.aio.streams import Stream, Subscriber, Watch, WatchedMap
from kv_client.aio.topics import Topic
from kv_client.aio.transactions import Txn
from kv_client.aio.workers import Job, Worker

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
