"""Checks the types that mypy infers for overloaded and generic calls. mypy checks this file, and pytest runs it."""

import asyncio
from typing import Literal, assert_type

from kv_client import Entry, Guard, Receipt, Txn, aio
from kv_client.testing import MemoryKv


def test_the_types_of_the_blocking_client(kv_memory: MemoryKv) -> None:
    def read(txn: Txn) -> bool:
        return txn.get("a") is None

    with kv_memory.client() as kv:
        first = assert_type(kv.put("a", "1", if_absent=True), Receipt[int])
        assert_type(kv.put("a", "2", if_revision=first.revision), Receipt[int])
        assert_type(kv.put("a", "3", durability="sync"), Receipt[int])
        assert not assert_type(kv.transaction(read), bool)

        guard = assert_type(kv.lock("lock").acquire(), Guard)
        refused: Guard | Literal[False] = kv.lock("lock").acquire(blocking=False)
        assert refused is False
        guard.release()

        with kv.watched_map("flags/") as flags:
            assert assert_type(flags.get("absent", default=7), Entry | int) == 7


def test_the_types_of_the_asyncio_client(kv_memory: MemoryKv) -> None:
    async def read(txn: aio.Txn) -> bool:
        return await txn.get("a") is None

    async def main() -> None:
        async with kv_memory.aio_client() as kv:
            first = assert_type(await kv.put("a", "1", if_absent=True), Receipt[int])
            assert_type(await kv.put("a", "2", if_revision=first.revision), Receipt[int])
            assert not assert_type(await kv.transaction(read), bool)

            guard = assert_type(await kv.lock("lock").acquire(), aio.Guard)
            await guard.release()

    asyncio.run(main())
