"""Stores for the tests of applications. With pytest, the fixtures `kv_memory` and `kv_cluster` give one of each."""

from kv_client.testing.cluster import Cluster
from kv_client.testing.memory import MemoryKv

__all__ = ["Cluster", "MemoryKv"]
