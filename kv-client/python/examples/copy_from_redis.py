"""Copies the strings of a Redis or Valkey database to kv, with their expiry, and counts the keys that it leaves.

    python copy_from_redis.py redis://127.0.0.1:6379/0 kv://127.0.0.1:7101

It only reads the source, and overwrites keys in kv. Stop the writers first: the copy is not of one moment.
The source's password comes from the variable REDISCLI_AUTH.
Exit codes: 0 all is copied, 1 failure, 2 usage, 4 some keys are left.
"""

import argparse
import asyncio
import os
import re
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from redis.asyncio import Redis
from redis.exceptions import RedisError, ResponseError

import kv_client
from kv_client.aio import Client

VALUE_BYTES_MAX = 1 << 20
RESERVED_PREFIXES = (b"topics/", b"blobs/", b"tickets/")
# About so many keys are in memory at once.
PAGE_KEYS = 100


@dataclass
class Counts:
    copied: int = 0
    expiring: int = 0
    gone: int = 0
    # By their type, or another reason.
    left: Counter[str] = field(default_factory=Counter)


@dataclass
class Item:
    key: bytes
    kind: str
    # Only a string has one. Of a string that is too large for kv, this is the beginning.
    value: bytes
    # On this machine's monotonic clock, so the source's clock does not matter.
    deadline: float | None


async def read_pages(source: Redis, pattern: str) -> AsyncIterator[list[Item]]:
    cursor = 0
    while True:
        cursor, keys = await source.scan(cursor, match=pattern, count=PAGE_KEYS)
        yield await read_items(source, [key if isinstance(key, bytes) else key.encode() for key in keys])
        if cursor == 0:
            return


async def read_items(source: Redis, keys: list[bytes]) -> list[Item]:
    # MULTI keeps a value with its expiry. Each key has its own, since a cluster refuses one over several slots.
    pipeline = source.pipeline(transaction=False)
    for key in keys:
        for command in (["MULTI"], ["TYPE", key], ["GETRANGE", key, 0, VALUE_BYTES_MAX], ["PTTL", key], ["EXEC"]):
            pipeline.execute_command(*command)
    answers = await pipeline.execute(raise_on_error=False)
    now = time.monotonic()

    items = []
    for number, key in enumerate(keys):
        multi, *results, executed = answers[5 * number : 5 * number + 5]
        # If MULTI is refused, as it is for a user with only +@read, the three commands run on their own.
        if not isinstance(multi, ResponseError):
            raise_first_error(*results, executed)
            results = executed
        kind, value, ttl_ms = results
        # GETRANGE fails for a key of another type.
        value = value if kind == b"string" else b""
        raise_first_error(kind, value, ttl_ms)

        # -1 means that the key has no expiry. With -2 it is gone, and its deadline has passed.
        deadline = None if ttl_ms == -1 else now + ttl_ms / 1000
        items.append(Item(key, kind.decode(), value, deadline))
    return items


def raise_first_error(*answers: object) -> None:
    for answer in answers:
        if isinstance(answer, ResponseError):
            raise answer


async def write_item(kv: Client, item: Item, counts: Counts) -> None:
    ttl = None if item.deadline is None else item.deadline - time.monotonic()
    if ttl is not None and ttl < 0.001:
        counts.gone += 1
        return
    if item.kind != "string":
        counts.left[item.kind] += 1
        return
    if item.key.startswith(RESERVED_PREFIXES):
        print(f"left {item.key[:200]!r}: kv keeps its own records under this prefix", file=sys.stderr)
        counts.left["string under a reserved prefix"] += 1
        return

    try:
        await kv.put(item.key, item.value, ttl=ttl, durability="sync")
    except kv_client.Invalid as error:
        reason = "the value has more than 1 MiB" if len(item.value) > VALUE_BYTES_MAX else error
        print(f"left {item.key[:200]!r}: {reason}", file=sys.stderr)
        counts.left["string beyond kv's limits"] += 1
    else:
        counts.copied += 1
        counts.expiring += ttl is not None


async def warn_of_other_keys(source: Redis) -> None:
    """SCAN sees one database of one server."""
    try:
        info = await source.info()
    except ResponseError:
        print("INFO was refused; check yourself for other databases, and other nodes of a cluster", file=sys.stderr)
        return

    if info.get("cluster_enabled"):
        print("this is one node of a cluster; run the copy for each primary", file=sys.stderr)
    own = f"db{source.connection_pool.connection_kwargs.get('db', 0)}"
    for name in info:
        if re.fullmatch(r"db\d+", name) and name != own:
            print(f"{name} has keys too; to copy them, end the URL with /{name[2:]}", file=sys.stderr)


async def copy(source_url: str, kv_url: str, pattern: str) -> Counts:
    counts = Counts()
    source = Redis.from_url(source_url, password=os.environ.get("REDISCLI_AUTH"), socket_timeout=30)
    async with source, Client(kv_url, timeout=30) as kv:
        await warn_of_other_keys(source)
        async for items in read_pages(source, pattern):
            await asyncio.gather(*(write_item(kv, item, counts) for item in items))
    return counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("source", help="redis://[USER@]HOST:PORT/DATABASE, also for Valkey; rediss:// for TLS")
    parser.add_argument("kv", help="kv://HOST:PORT")
    parser.add_argument("--match", default="*", metavar="PATTERN", help="copy only these keys, as in 'session:*'")
    arguments = parser.parse_args()

    try:
        counts = asyncio.run(copy(arguments.source, arguments.kv, arguments.match))
    except (RedisError, kv_client.KvError, ValueError) as error:
        print(f"{error}\nA part of the keys may be copied. It is safe to run the copy again.", file=sys.stderr)
        return 1

    print(f"copied: {counts.copied}, of which {counts.expiring} expire")
    if counts.gone:
        print(f"expired or deleted meanwhile: {counts.gone}")
    for kind, count in sorted(counts.left.items()):
        print(f"left, {kind}: {count}")
    return 4 if counts.left else 0


if __name__ == "__main__":
    sys.exit(main())
