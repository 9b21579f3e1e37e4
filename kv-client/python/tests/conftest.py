"""Fixtures of all tests. `.ci/python-tests` runs them, and names the programs by `KV_SERVER` and `KV_CHECK`."""

import uuid

import pytest

from kv_client.testing import Cluster


@pytest.fixture(scope="session")
def shared_cluster():
    """A cluster for the tests that inject no faults."""
    with Cluster(shards=3) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def secure_cluster():
    with Cluster(1, secure=True, shards=1) as cluster:
        yield cluster


@pytest.fixture
def name():
    """Keeps the keys, topics and buckets of a test apart from those of the others."""
    return f"t{uuid.uuid4().hex[:12]}"
