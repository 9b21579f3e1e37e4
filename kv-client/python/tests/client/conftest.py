"""The fixture `kv` runs a test in four ways: blocking and with asyncio, in memory and on a cluster."""

import asyncio
import inspect
import threading

import pytest

import kv_client
from kv_client import aio
from kv_client.testing import MemoryKv


class Driven:
    """Lets a blocking test use an object of `kv_client.aio`, whose methods run on an event loop in another thread."""

    def __init__(self, loop, target):
        self._loop = loop
        self._target = target

    def _call(self, method, *arguments, **options):
        async def call():
            result = method(*map(_undriven, arguments), **options)
            return await result if inspect.isawaitable(result) else result

        return self._driven(asyncio.run_coroutine_threadsafe(call(), self._loop).result())

    def _driven(self, result):
        if isinstance(result, list):
            return [self._driven(item) for item in result]
        return Driven(self._loop, result) if type(result).__module__.startswith("kv_client.aio") else result

    def __getattr__(self, name):
        found = getattr(self._target, name)
        return (lambda *arguments, **options: self._call(found, *arguments, **options)) if callable(found) else found

    def transaction(self, function, **options):
        def on_thread(txn):
            return asyncio.to_thread(function, self._driven(txn))

        return self._call(self._target.transaction, on_thread, **options)

    def __enter__(self):
        return self.__aenter__()

    def __exit__(self, *error):
        return self.__aexit__(*error)

    def __iter__(self):
        return iter(self._target) if isinstance(self._target, aio.WatchedMap) else self

    def __next__(self):
        try:
            return self.__anext__()
        except StopAsyncIteration:
            raise StopIteration from None


def _undriven(argument):
    if isinstance(argument, list):
        return [_undriven(item) for item in argument]
    return argument._target if isinstance(argument, Driven) else argument


@pytest.fixture(scope="session")
def loop():
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture(params=["blocking", "asyncio"])
def in_way(request, loop):
    """Makes a client of a store in memory, or of a URL."""

    def connect(store, **options):
        is_blocking = request.param == "blocking"
        if isinstance(store, MemoryKv):
            return store.client() if is_blocking else Driven(loop, store.aio_client())
        options = {"timeout": 60, **options}
        return kv_client.Client(store, **options) if is_blocking else Driven(loop, aio.Client(store, **options))

    return connect


@pytest.fixture(params=["memory", "cluster"])
def connect(request, in_way):
    """Makes further clients of the test's store."""
    store = MemoryKv() if request.param == "memory" else request.getfixturevalue("shared_cluster").url
    return lambda: in_way(store)


@pytest.fixture
def kv(connect):
    with connect() as client:
        yield client


@pytest.fixture
def faulty(in_way, kv_memory):
    """A client of `kv_memory`, for tests that make its operations fail."""
    with in_way(kv_memory) as client:
        yield client
