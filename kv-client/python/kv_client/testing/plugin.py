"""The fixtures for pytest, which finds them by an entry point."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kv_client.testing import Cluster, MemoryKv


@pytest.fixture
def kv_memory() -> MemoryKv:
    """An empty store in memory. `kv_memory.client()` is a client of it."""
    return MemoryKv()


@pytest.fixture
def kv_cluster() -> Iterator[Cluster]:
    """A new cluster of three nodes for this test. `kv_client.Client(kv_cluster.url)` is a client of it."""
    with Cluster() as cluster:
        yield cluster
