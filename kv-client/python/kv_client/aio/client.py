"""The client, from which all operations begin."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Literal, NoReturn, Self, TypeVar, Unpack, overload

from kv_client import _native
from kv_client._asyncio import run
from kv_client._exit import is_failure, is_generator_closed
from kv_client.aio.blobs import Bucket
from kv_client.aio.locks import Election, Lock
from kv_client.aio.snapshots import Snapshot
from kv_client.aio.streams import Stream, Watch, WatchedMap
from kv_client.aio.topics import Topic
from kv_client.aio.transactions import Txn, run_transaction
from kv_client.arguments import (
    ANY_REVISION,
    Condition,
    Consistency,
    Data,
    Durability,
    PutOptions,
    Time,
    Tls,
    listed,
    native_condition,
    pairs_of,
)
from kv_client.errors import Invalid
from kv_client.events import event_of
from kv_client.results import Committed, Entry, KeyEntry, Receipt, Totals, committed_of, entry_of
from kv_client.steps import Transaction

T = TypeVar("T")
K = TypeVar("K", bound=Data)


class Client:
    """A client of one cluster. Make one, and share it: it works in all threads, and in the children of a fork.

    Each call goes to the leader of its key's shard, and is retried until its `timeout`, so the loss of a node is only a
    pause. A write happens at most once, also if its caller is interrupted. Errors derive from `KvError`.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        token: str | None = None,
        tls: Tls | None = None,
        timeout: Time | None = None,
        consistency: Consistency | None = None,
        durability: Durability | None = None,
        near_cache: Mapping[K, int] | None = None,
    ) -> None:
        """Checks the settings. The first call connects.

        Args:
            url: `kv://host:port,host:port`, perhaps with `user:token@` and `?tls=ca.pem`; by default `KV_ENDPOINTS`.
            token: The token of a user. With TLS the default is `KV_TOKEN`.
            tls: `Tls(ca, cert, key)`, the files for encrypted connections, unless the URL names them.
            timeout: The time for each call that sets none, with all its retries; 5 s by default.
            consistency: For reads that set none: `"linearizable"` (the default), `"stale"`, or a maximum age.
            durability: For plain puts and deletes that set none: `"sync"` or `"async"`. By default the cluster decides.
            near_cache: Prefixes whose bounded gets a cache in this process answers, each with its size in bytes,
                as in `{"flags/": 16 << 20}`.
        """
        if url is None:
            url = os.environ.get("KV_ENDPOINTS", "")
            if not url.strip():
                raise Invalid("there is no address; give a URL such as kv://host:7101, or set KV_ENDPOINTS")
        if not isinstance(url, str):
            raise TypeError(f"url is a str such as kv://host1:7101,host2:7101, not {type(url).__name__}")
        if not isinstance(tls, Tls | None):
            raise TypeError(f"tls is a kv_client.Tls, not {type(tls).__name__}")

        caches: list[tuple[Data, int]] = list(dict(near_cache or {}).items())
        files = None if tls is None else tls._files()
        self._native = _native.Client(
            url,
            token=token,
            tls=files,
            timeout=timeout,
            consistency=consistency,
            durability=durability,
            near_caches=caches,
        )
        self._addresses = url.partition("?")[0].rpartition("@")[2].removeprefix("kv://")

    @classmethod
    def _of(cls, native: _native.Client, addresses: str) -> Self:
        client = cls.__new__(cls)
        client._native = native
        client._addresses = addresses
        return client

    async def connect(self, *, timeout: Time | None = None) -> Self:
        """Finds the cluster now, so that a wrong address shows at once. It waits at most for the client's timeout."""
        await run(self._native.connect(timeout))
        return self

    async def close(self) -> None:
        """Releases its locks, snapshots and unsettled deliveries, and ends its streams. So does the program's end.

        During a crash, as in a `finally`, the deliveries time out instead, which counts as a failed attempt.
        """
        await self.__aexit__(None, sys.exception(), None)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        closing = self._native.close(has_failed=is_failure(error) or is_generator_closed(error))
        if closing is not None:
            await run(closing)

    def __repr__(self) -> str:
        return f"<Client of {self._addresses}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client can't be pickled; make one in each process, or let a fork inherit it")

    # Single keys

    async def get(
        self, key: Data, *, consistency: Consistency | None = None, timeout: Time | None = None
    ) -> Entry | None:
        """Reads a key. Returns `None` if it is absent."""
        return entry_of(await run(_native.get(self._native, key, consistency, timeout)))

    async def get_many(
        self, keys: Iterable[Data], *, consistency: Consistency | None = None, timeout: Time | None = None
    ) -> list[Entry | None]:
        """Reads many keys at once, and returns their entries in the same order. They are no snapshot."""
        entries = await run(_native.get_many(self._native, listed(keys), consistency, timeout))
        return [entry_of(found) for found in entries]

    async def ttl(
        self, key: Data, *, consistency: Consistency | None = None, timeout: Time | None = None
    ) -> KeyEntry | None:
        """Reads a key with the time that it has left. Returns `None` if it is absent."""
        found = await run(_native.ttl(self._native, key, consistency, timeout))
        return None if found is None else KeyEntry(*found)

    # Only a sync write has a revision, and a write with a condition is always sync.

    @overload
    async def put(
        self,
        key: Data,
        value: Data,
        *,
        durability: Literal["sync"],
        if_absent: bool = ...,
        if_revision: Condition = ...,
        **options: Unpack[PutOptions],
    ) -> Receipt[int]: ...

    @overload
    async def put(self, key: Data, value: Data, *, if_revision: int, **options: Unpack[PutOptions]) -> Receipt[int]: ...

    @overload
    async def put(
        self, key: Data, value: Data, *, if_absent: Literal[True], **options: Unpack[PutOptions]
    ) -> Receipt[int]: ...

    @overload
    async def put(
        self,
        key: Data,
        value: Data,
        *,
        durability: Durability | None = ...,
        if_absent: bool = ...,
        if_revision: Condition = ...,
        **options: Unpack[PutOptions],
    ) -> Receipt[int | None]: ...

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Time | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_revision: Condition = ANY_REVISION,
        return_previous: bool = False,
        durability: Durability | None = None,
        timeout: Time | None = None,
    ) -> Receipt[int | None]:
        """Writes a key. Raises `Conflict` if the condition of `if_absent` or `if_revision` does not hold.

        With `ttl` the key expires, never early and up to 2 s late. Without it or `keep_ttl`, it becomes permanent.

        `if_revision=None` sets no condition, and warns. `None` can come from the receipt of an async write, or from
        `Conflict.current` of an absent key. Pass 0 to require an absent key, or `ANY_REVISION` for no condition.
        """
        call = _native.put(
            self._native,
            key,
            value,
            ttl=ttl,
            keep_ttl=keep_ttl,
            if_absent=if_absent,
            if_revision=native_condition(if_revision),
            return_previous=return_previous,
            durability=durability,
            timeout=timeout,
        )
        return Receipt(*await run(call))

    async def delete(
        self,
        key: Data,
        *,
        if_revision: Condition = ANY_REVISION,
        return_previous: bool = False,
        durability: Durability | None = None,
        timeout: Time | None = None,
    ) -> Receipt[int | None]:
        """Deletes a key. For an absent key the receipt has revision 0."""
        call = _native.delete(
            self._native,
            key,
            if_revision=native_condition(if_revision),
            return_previous=return_previous,
            durability=durability,
            timeout=timeout,
        )
        return Receipt(*await run(call))

    async def put_many(
        self,
        items: Mapping[K, Data] | Iterable[tuple[Data, Data]],
        *,
        ttl: Time | None = None,
        durability: Durability | None = None,
        timeout: Time | None = None,
    ) -> None:
        """Writes many keys, 1,024 at a time. It is not atomic: after `OutcomeUnknown`, a part may be written."""
        pairs: list[tuple[Data, Data]] = pairs_of(items.items() if isinstance(items, Mapping) else items)
        await run(_native.put_many(self._native, pairs, ttl=ttl, durability=durability, timeout=timeout))

    async def delete_many(self, keys: Iterable[Data], *, timeout: Time | None = None) -> int:
        """Deletes many keys, and returns the number of those that have existed. It is not atomic, and always sync."""
        return await run(_native.delete_many(self._native, listed(keys), timeout))

    async def wait_durable(
        self, receipt: Receipt[int | None], *, timeout: Time | None = None
    ) -> Literal["durable", "lost", "unknown"]:
        """Waits until a write is on a majority's disks, or lost. It is `"unknown"` if it is too old to tell."""
        if not isinstance(receipt, Receipt):
            raise TypeError(f"wait_durable takes the Receipt of a write, not {type(receipt).__name__}")
        if receipt.durability == "sync" or receipt._token is None:
            return "durable"
        return await run(_native.wait_durable(self._native, receipt._token, timeout))

    async def renew(
        self, key: Data, ttl: Time, *, if_revision: Condition = ANY_REVISION, timeout: Time | None = None
    ) -> Receipt:
        """Gives a key a new time to live. Its value and revision stay. Raises `Conflict` if it is absent."""
        if ttl is None:
            raise TypeError("renew takes a time; remove_ttl makes a key permanent")
        return Receipt(
            *await run(
                _native.renew(self._native, key, ttl=ttl, if_revision=native_condition(if_revision), timeout=timeout)
            )
        )

    async def remove_ttl(
        self, key: Data, *, if_revision: Condition = ANY_REVISION, timeout: Time | None = None
    ) -> Receipt:
        """Makes a key permanent. Raises `Conflict` if it is absent."""
        return Receipt(
            *await run(
                _native.renew(self._native, key, ttl=None, if_revision=native_condition(if_revision), timeout=timeout)
            )
        )

    async def increment(self, key: Data, by: int = 1, *, ttl: Time | None = None, timeout: Time | None = None) -> int:
        """Adds to a counter of 64 bits, and returns the sum. An absent key counts as 0, and only then gets `ttl`."""
        return await run(_native.increment(self._native, key, by, ttl=ttl, timeout=timeout))

    # Ranges of keys

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        after: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        consistency: Consistency | None = None,
        timeout: Time | None = None,
    ) -> Stream[KeyEntry]:
        """Reads the keys with a prefix in byte order, from `start` to before `end`, and behind `after`.

        A key that exists during the whole scan comes exactly once, but the entries are no snapshot. A prefix with a
        hash tag asks one shard, and any other asks all. `timeout` is that of each page.
        """
        bounds = (prefix, start, end)
        entries = _native.scan(
            self._native,
            bounds,
            after=after,
            reverse=reverse,
            limit=limit,
            keys_only=keys_only,
            consistency=consistency,
            timeout=timeout,
        )
        return Stream(entries, lambda found: KeyEntry(*found))

    async def count(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        consistency: Consistency | None = None,
        timeout: Time | None = None,
    ) -> Totals:
        """Counts the keys of a scan and their bytes, and adds up their counters. The shards send only totals."""
        return Totals(*await run(_native.count(self._native, (prefix, start, end), consistency, timeout)))

    def snapshot(
        self, prefix: Data = b"", *, start: Data | None = None, end: Data | None = None, timeout: Time | None = None
    ) -> Snapshot:
        """A snapshot of the keys with a prefix, from `start` to before `end`, for a `with` block or `Snapshot.open`.

        The opening pauses writes for about one round trip between the nodes. `timeout` is that of the opening.
        """
        return Snapshot(functools.partial(_native.snapshot, self._native, (prefix, start, end), timeout))

    async def delete_prefix(self, prefix: Data, *, allow_all_keys: bool = False) -> int:
        """Deletes the keys with a prefix one by one, and returns their number. After an error, call it again."""
        return await run(_native.delete_prefix(self._native, prefix, allow_all_keys=allow_all_keys))

    async def watch(
        self,
        key: Data,
        *,
        initial: bool = False,
        after: str | None = None,
        keys_only: bool = False,
        timeout: Time | None = None,
    ) -> Watch:
        """Follows the changes of one key. Once this returns, every later change will come.

        With `initial` the watch begins with what exists. With `after` it goes on behind the `token` of an earlier one.
        """
        call = _native.watch(
            self._native, key, is_prefix=False, initial=initial, after=after, keys_only=keys_only, timeout=timeout
        )
        return Watch(await run(call), event_of)

    async def watch_prefix(
        self,
        prefix: Data,
        *,
        initial: bool = False,
        after: str | None = None,
        keys_only: bool = False,
        timeout: Time | None = None,
    ) -> Watch:
        """The same as `watch` for all keys with a prefix. Changes in different shards have no order."""
        call = _native.watch(
            self._native, prefix, is_prefix=True, initial=initial, after=after, keys_only=keys_only, timeout=timeout
        )
        return Watch(await run(call), event_of)

    async def watched_map(self, prefix: Data, *, max_bytes: int | None = None) -> WatchedMap:
        """Keeps a local copy of the keys with a prefix, of at most `max_bytes`, which is 256 MiB by default."""
        load = functools.partial(_native.watched_map, self._native, prefix, max_bytes)
        return WatchedMap(await run(load()), load)

    # Transactions and locks

    async def transact(self, transaction: Transaction, *, timeout: Time | None = None) -> Committed:
        """Runs a transaction in one request. Raises `Conflict` if a requirement or a fence does not hold."""
        if not isinstance(transaction, Transaction):
            raise TypeError(f"transact takes a Transaction, not {type(transaction).__name__}")
        return committed_of(await run(_native.transact(self._native, transaction._steps, timeout)))

    async def transaction(self, function: Callable[[Txn], Awaitable[T]], *, timeout: Time | None = None) -> T:
        """Runs a function as a transaction, and returns its result.

        All its writes take effect at one moment, and only if no key that it has read has changed. Otherwise it runs
        again until the timeout, so it should have no side effects. If it raises an error, nothing is written.
        """
        return await run_transaction(self._native, function, timeout)

    def lock(self, name: Data, *, ttl: Time | None = None, wait: Time | None = None, value: Data | None = None) -> Lock:
        """The lock with this name, for a `with` block or `Lock.acquire`.

        It outlives a dead holder by `ttl`, 15 s by default. A contender waits for at most `wait`, and by default
        without limit. `value` is stored in the lock's key.
        """
        return Lock(self._native, name, ttl, wait, value)

    def election(self, name: Data) -> Election:
        """The election with this name."""
        return Election(self._native, name)

    # Topics and blobs

    async def topics(self, prefix: str = "") -> list[str]:
        """The names of the topics that begin with a prefix, in ascending order."""
        return await run(_native.topics(self._native, prefix))

    def topic(self, name: str) -> Topic:
        """The topic with this name: 1 to 128 letters, digits, `.`, `_` and `-`."""
        return Topic(self._native, name)

    def blobs(self, bucket: str, *, grace: Time | None = None) -> Bucket:
        """The bucket with this name. Readers of a blob that it replaces have `grace` to finish, by default 15 min."""
        return Bucket(self._native, bucket, grace)
