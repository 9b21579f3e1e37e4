"""The suite of limits for both windows, with our storages in place of those that it starts in containers."""

import importlib
import os
import sys
import warnings

import pytest
from fetch import folder_of

import kv_client.limits  # noqa: F401

sys.path.insert(0, str(folder_of(os.environ["KV_SUITES"], "limits")))
with warnings.catch_warnings(action="ignore", category=pytest.PytestUnknownMarkWarning):
    helpers = importlib.import_module("tests.utils")
for storages in ("all_storage", "sliding_window_counter_storage"):
    setattr(helpers, storages, lambda suite: suite)
    setattr(helpers, f"async_{storages}", lambda suite: suite)

blocking = importlib.import_module("tests.test_strategy")
for_asyncio = importlib.import_module("tests.aio.test_strategy")

TestFixedWindow = blocking.TestFixedWindow
TestSlidingWindow = blocking.TestSlidingWindow
TestAsyncFixedWindow = for_asyncio.TestAsyncFixedWindow
TestAsyncSlidingWindow = for_asyncio.TestAsyncSlidingWindow


@pytest.fixture
def uri(request, shared_cluster):
    return ("async+" if "Async" in request.cls.__name__ else "") + shared_cluster.url


@pytest.fixture
def args(name):
    return {"prefix": f"{name}/"}


@pytest.fixture
def fixture():
    """The suite's name for the container of a storage."""
