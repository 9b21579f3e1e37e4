"""Fixtures for pytest, which discovers them through an entry point."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kv_client.testing import Cluster, MemoryKv


@pytest.fixture
def kv_memory() -> MemoryKv:
    """Provides an empty in-memory store. Call `kv_memory.client()` to get a client for it."""
    return MemoryKv()


@pytest.fixture
def kv_cluster() -> Iterator[Cluster]:
    """Provides a new three-node cluster for the test. Connect to it with `kv_client.Client(kv_cluster.url)`."""
    with Cluster() as cluster:
        yield cluster
