import os
import runpy
import socket

import kombu
import pytest
from fetch import folder_of

import kv_client.celery  # noqa: F401

common = runpy.run_path(folder_of(os.environ["KV_SUITES"], "kombu") / "t/integration/common.py")


@pytest.fixture
def connection(shared_cluster, name):
    with kombu.Connection(shared_cluster.url, transport_options={"namespace": name}) as connection:
        yield connection


@pytest.fixture
def invalid_connection():
    # Nothing can listen on a port that is bound.
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield kombu.Connection(f"kv://127.0.0.1:{closed.getsockname()[1]}", connect_timeout=0.1)


class TestBasicFunctionality(common["BasicFunctionality"]):
    pass


class TestExchangeTypes(common["BaseExchangeTypes"]):
    pass


class TestMessage(common["BaseMessage"]):
    pass


if kombu.VERSION >= (5, 7):

    class TestEventLoop(common["BaseEventLoop"]):
        pass
