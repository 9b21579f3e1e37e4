"""Stores for testing applications, also available as the pytest fixtures `kv_memory` and `kv_cluster`."""

from kv_client.testing.cluster import Cluster
from kv_client.testing.memory import MemoryKv

__all__ = ["Cluster", "MemoryKv"]
