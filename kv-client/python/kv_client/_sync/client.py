# generate.py derives this file from aio/client.py.
"""The `Client` class, which is the entry point for all operations."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Literal, NoReturn, Self, TypeVar, Unpack, overload

from kv_client import _native
from kv_client._blocking import run
from kv_client._exit import is_failure, is_generator_closed
from kv_client._report import apply_log_level
from kv_client._sync.blobs import Bucket
from kv_client._sync.locks import Election, Guard, Lock
from kv_client._sync.registrations import Registration
from kv_client._sync.snapshots import Snapshot
from kv_client._sync.streams import Stream, Watch, WatchedMap
from kv_client._sync.topics import Topic
from kv_client._sync.transactions import Txn, run_transaction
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
from kv_client.results import Commit, Committed, Entry, KeyEntry, Receipt, Totals, committed_of, entry_of
from kv_client.steps import Transaction, _native_of

T = TypeVar("T")
K = TypeVar("K", bound=Data)


class Client:
    """A client for a kv cluster.

    Create one client and share it: it is thread-safe, and keeps working in forked child processes.

    Each call is routed to the leader of the key's shard and retried until its `timeout` expires, so a node failure only
    causes a delay. A write is applied at most once, even if the caller is interrupted. Errors are subclasses of
    `KvError`.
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
        """Creates a client and validates its settings. The client does not connect until the first call.

        Args:
            url: The cluster URL, `kv://host:port,host:port`, optionally with `user:token@` and `?tls=ca.pem`. Defaults
                to the `KV_ENDPOINTS` environment variable.
            token: The user's authentication token. With TLS, defaults to the `KV_TOKEN` environment variable.
            tls: The PEM files for TLS connections, as `Tls(ca, cert, key)`, if the URL doesn't specify them.
            timeout: The default timeout for a call, including all retries. Defaults to 5 s.
            consistency: The default read consistency: `"linearizable"` (the default), `"stale"`, or a maximum
                staleness.
            durability: The default durability of plain puts and deletes: `"sync"` or `"async"`. If omitted, the
                cluster's setting applies.
            near_cache: Key prefixes to cache in this process, each with its cache size in bytes, for example
                `{"flags/": 16 << 20}`. The cache serves gets with bounded staleness.
        """
        if url is None:
            url = os.environ.get("KV_ENDPOINTS", "")
            if not url.strip():
                raise Invalid("there is no address; give a URL such as kv://host:7101, or set KV_ENDPOINTS")
        if not isinstance(url, str):
            raise TypeError(f"url must be a str such as kv://host1:7101,host2:7101, not {type(url).__name__}")
        if not isinstance(tls, Tls | None):
            raise TypeError(f"tls must be a kv_client.Tls, not {type(tls).__name__}")

        apply_log_level()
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
        apply_log_level()
        client = cls.__new__(cls)
        client._native = native
        client._addresses = addresses
        return client

    def prefixed(self, prefix: Data) -> Self:
        """Returns a client that sees only the keys that start with `prefix`, such as those of one tenant.

        It prepends the prefix to the keys, ranges and lock names that you pass, and removes it from the keys in
        results, events and errors. End the prefix with a separator, as in `tenant/7/`, or pass a `KeyPath`. A hash tag
        in the prefix puts all keys in one shard. An empty prefix, or unbalanced or empty braces, raise `Invalid`.

        The new client is cheap, because it shares this client's connections. It needs no closing: its locks and streams
        end when you close them or this client.

        Its topics and blobs raise `Invalid`, but a transaction can publish to a `Topic` from an unprefixed client. The
        prefix is not a security boundary, because only the client applies it.
        """
        return self._of(self._native.prefixed(prefix), self._addresses)

    def connect(self, *, timeout: Time | None = None) -> Self:
        """Connects to the cluster now instead of on the first call, so that a wrong address is detected early.

        Waits no longer than the client's timeout.
        """
        run(self._native.connect(timeout))
        return self

    def ready(self, prefix: Data = b"", *, timeout: Time | None = None) -> None:
        """Checks that every shard that stores keys has a quorum. Use it for an application's health check.

        Sends one small linearizable read to each shard, and writes nothing. If a shard has no quorum, raises
        `Unavailable` or `Timeout` with a message that names the shard.

        A user who may read only some keys must pass one of their prefixes. If the prefix contains a hash tag, only the
        tag's shard is checked.
        """
        run(self._native.ready(prefix, timeout))

    def close(self) -> None:
        """Closes the client and its streams, and releases its locks, registrations, snapshots and unsettled deliveries.

        This also happens automatically when the program exits.

        If this is called while an error is propagating or being handled, for example from a `finally` block, the
        deliveries time out instead of being released, which counts as a failed attempt.
        """
        self.__exit__(None, sys.exception(), None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        closing = self._native.close(has_failed=is_failure(error) or is_generator_closed(error))
        if closing is not None:
            run(closing)

    def __repr__(self) -> str:
        return f"<Client of {self._addresses}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client can't be pickled; make one in each process, or let a fork inherit it")

    # Single keys

    def get(
        self, key: Data, *, consistency: Consistency | None = None, timeout: Time | None = None
    ) -> Entry | None:
        """Returns the entry for a key, or `None` if the key doesn't exist."""
        return entry_of(run(_native.get(self._native, key, consistency, timeout)))

    def get_many(
        self, keys: Iterable[Data], *, consistency: Consistency | None = None, timeout: Time | None = None
    ) -> list[Entry | None]:
        """Reads several keys concurrently and returns their entries in the same order.

        The reads do not form a consistent snapshot.
        """
        entries = run(_native.get_many(self._native, listed(keys), consistency, timeout))
        return [entry_of(found) for found in entries]

    def ttl(
        self, key: Data, *, consistency: Consistency | None = None, timeout: Time | None = None
    ) -> KeyEntry | None:
        """Returns a key's entry together with its remaining time to live, or `None` if the key doesn't exist."""
        found = run(_native.ttl(self._native, key, consistency, timeout))
        return None if found is None else KeyEntry(*found)

    # These overloads reflect that only a sync write returns a revision, and that conditional writes are always sync.

    @overload
    def put(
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
    def put(self, key: Data, value: Data, *, if_revision: int, **options: Unpack[PutOptions]) -> Receipt[int]: ...

    @overload
    def put(
        self, key: Data, value: Data, *, if_absent: Literal[True], **options: Unpack[PutOptions]
    ) -> Receipt[int]: ...

    @overload
    def put(
        self,
        key: Data,
        value: Data,
        *,
        fence: Guard,
        durability: Literal["sync"] | None = ...,
        if_absent: bool = ...,
        if_revision: Condition = ...,
        **options: Unpack[PutOptions],
    ) -> Receipt[int]: ...

    @overload
    def put(
        self,
        key: Data,
        value: Data,
        *,
        durability: Durability | None = ...,
        if_absent: bool = ...,
        if_revision: Condition = ...,
        fence: Guard | None = ...,
        **options: Unpack[PutOptions],
    ) -> Receipt[int | None]: ...

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Time | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_revision: Condition = ANY_REVISION,
        fence: Guard | None = None,
        return_previous: bool = False,
        durability: Durability | None = None,
        timeout: Time | None = None,
    ) -> Receipt[int | None]:
        """Sets the value of a key. Raises `Conflict` if the `if_absent` or `if_revision` condition fails.

        With `ttl`, the key expires after that time: never early, and up to 2 s late. With neither `ttl` nor `keep_ttl`,
        the key becomes permanent. With `keep_ttl`, the put raises `Conflict` if the key doesn't exist.

        Pass `if_revision=0` to require that the key doesn't exist, or `ANY_REVISION` to write unconditionally. `None`
        raises `TypeError`.

        With `fence`, the put raises `Conflict` unless that guard still holds its lock. A fenced put is always sync. It
        raises `Invalid` with `durability="async"`, or if `key` is the lock's own key.
        """
        call = _native.put(
            self._native,
            key,
            value,
            ttl=ttl,
            keep_ttl=keep_ttl,
            if_absent=if_absent,
            if_revision=native_condition(if_revision),
            fence=None if fence is None else _native_of(fence),
            return_previous=return_previous,
            durability=durability,
            timeout=timeout,
        )
        return Receipt(*run(call))

    def delete(
        self,
        key: Data,
        *,
        if_revision: Condition = ANY_REVISION,
        fence: Guard | None = None,
        return_previous: bool = False,
        durability: Durability | None = None,
        timeout: Time | None = None,
    ) -> Receipt[int | None]:
        """Deletes a key. If the key didn't exist, the receipt's revision is 0. The options are as for `put`."""
        call = _native.delete(
            self._native,
            key,
            if_revision=native_condition(if_revision),
            fence=None if fence is None else _native_of(fence),
            return_previous=return_previous,
            durability=durability,
            timeout=timeout,
        )
        return Receipt(*run(call))

    def put_many(
        self,
        items: Mapping[K, Data] | Iterable[tuple[Data, Data]],
        *,
        ttl: Time | None = None,
        durability: Durability | None = None,
        timeout: Time | None = None,
    ) -> None:
        """Writes several keys, with up to 1,024 writes in flight at a time.

        This is not atomic: if it raises `OutcomeUnknown`, some of the keys may have been written.
        """
        pairs: list[tuple[Data, Data]] = pairs_of(items.items() if isinstance(items, Mapping) else items)
        run(_native.put_many(self._native, pairs, ttl=ttl, durability=durability, timeout=timeout))

    def delete_many(self, keys: Iterable[Data], *, timeout: Time | None = None) -> int:
        """Deletes several keys and returns how many of them existed.

        This is not atomic. The deletes always use sync durability.
        """
        return run(_native.delete_many(self._native, listed(keys), timeout))

    def wait_durable(
        self, receipt: Receipt[int | None], *, timeout: Time | None = None
    ) -> Literal["durable", "lost", "unknown"]:
        """Waits until a write is either on disk on a quorum of replicas (`"durable"`) or lost (`"lost"`).

        Returns `"unknown"` if the write is too old for its outcome to be determined.
        """
        if not isinstance(receipt, Receipt):
            raise TypeError(f"wait_durable takes the Receipt of a write, not {type(receipt).__name__}")
        if receipt.durability == "sync" or receipt._token is None:
            return "durable"
        return run(_native.wait_durable(self._native, receipt._token, timeout))

    def renew(
        self, key: Data, ttl: Time, *, if_revision: Condition = ANY_REVISION, timeout: Time | None = None
    ) -> Receipt:
        """Sets a new time to live on a key, without changing its value or revision.

        Raises `Conflict` if the key doesn't exist.
        """
        if ttl is None:
            raise TypeError("renew takes a time; remove_ttl makes a key permanent")
        return Receipt(
            *run(
                _native.renew(self._native, key, ttl=ttl, if_revision=native_condition(if_revision), timeout=timeout)
            )
        )

    def remove_ttl(
        self, key: Data, *, if_revision: Condition = ANY_REVISION, timeout: Time | None = None
    ) -> Receipt:
        """Removes a key's time to live, so that it never expires. Raises `Conflict` if the key doesn't exist."""
        return Receipt(
            *run(
                _native.renew(self._native, key, ttl=None, if_revision=native_condition(if_revision), timeout=timeout)
            )
        )

    def increment(
        self,
        key: Data,
        by: int = 1,
        *,
        at_least: int | None = None,
        at_most: int | None = None,
        ttl: Time | None = None,
        timeout: Time | None = None,
    ) -> int:
        """Adds `by` to a 64-bit counter and returns the new value.

        A missing key is treated as 0. `ttl` applies only if this call creates the key.

        Raises `OutOfBounds` and changes nothing if a negative `by` would leave the counter below `at_least`, or a
        positive `by` would leave it above `at_most`. If `by` is 0, both bounds apply.
        """
        call = _native.increment(self._native, key, by, at_least=at_least, at_most=at_most, ttl=ttl, timeout=timeout)
        return run(call)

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
        """Iterates over the keys that start with `prefix`, in byte order.

        The range can be narrowed with `start` (inclusive) and `end` (exclusive). `after` resumes a scan after that key.
        `timeout` applies to each page of results.

        A key that exists throughout the scan is returned exactly once, but the entries do not form a consistent
        snapshot. If the prefix contains a hash tag, the scan queries one shard. Otherwise it queries all shards.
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

    def count(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        consistency: Consistency | None = None,
        timeout: Time | None = None,
    ) -> Totals:
        """Counts the keys in a range, totals their sizes in bytes, and sums the values that are counters.

        The range is specified as for `scan`. The shards send back only the totals, not the entries.
        """
        return Totals(*run(_native.count(self._native, (prefix, start, end), consistency, timeout)))

    def snapshot(
        self, prefix: Data = b"", *, start: Data | None = None, end: Data | None = None, timeout: Time | None = None
    ) -> Snapshot:
        """Returns a snapshot of the keys that start with `prefix`, from `start` (inclusive) to `end` (exclusive).

        Open the snapshot with a `with` block or `Snapshot.open`. Opening it pauses writes for about one round trip
        between the nodes. `timeout` applies to opening the snapshot.
        """
        return Snapshot(functools.partial(_native.snapshot, self._native, (prefix, start, end), timeout))

    def delete_prefix(self, prefix: Data, *, allow_all_keys: bool = False) -> int:
        """Deletes all keys that start with `prefix` and returns how many were deleted.

        The keys are deleted in batches. If the call fails, call it again to delete the rest.
        """
        return run(_native.delete_prefix(self._native, prefix, allow_all_keys=allow_all_keys))

    def watch(
        self,
        key: Data,
        *,
        initial: bool = False,
        after: str | None = None,
        catch_up: bool = False,
        keys_only: bool = False,
        timeout: Time | None = None,
    ) -> Watch:
        """Watches a key for changes. The watch reports every change made after this call returns.

        With `initial`, the watch first reports the current state. To resume an earlier watch where it left off, pass
        its `token` as `after`.

        A watch that falls behind the nodes' in-memory history, for example while your program is stopped, receives
        `HistoryLost` and then all existing keys. With `catch_up`, it instead receives the latest change of each changed
        key, between `CatchingUp` and `CaughtUp`. By default, a watch can catch up on one day.
        """
        call = _native.watch(
            self._native,
            key,
            is_prefix=False,
            initial=initial,
            after=after,
            catch_up=catch_up,
            keys_only=keys_only,
            timeout=timeout,
        )
        return Watch(run(call), event_of)

    def watch_prefix(
        self,
        prefix: Data,
        *,
        initial: bool = False,
        after: str | None = None,
        catch_up: bool = False,
        keys_only: bool = False,
        timeout: Time | None = None,
    ) -> Watch:
        """Watches all keys that start with `prefix` for changes. The options are the same as for `watch`.

        Changes in different shards are not ordered relative to each other.
        """
        call = _native.watch(
            self._native,
            prefix,
            is_prefix=True,
            initial=initial,
            after=after,
            catch_up=catch_up,
            keys_only=keys_only,
            timeout=timeout,
        )
        return Watch(run(call), event_of)

    def watched_map(self, prefix: Data, *, max_bytes: int | None = None) -> WatchedMap:
        """Returns a local copy of the keys that start with `prefix`, which is kept up to date automatically.

        `max_bytes` limits the size of the copy, and defaults to 256 MiB.
        """
        load = functools.partial(_native.watched_map, self._native, prefix, max_bytes)
        return WatchedMap(run(load()), load)

    # Transactions and locks

    def transact(self, transaction: Transaction, *, timeout: Time | None = None) -> Committed:
        """Executes a transaction in a single request. Raises `Conflict` if a requirement or fence check fails."""
        if not isinstance(transaction, Transaction):
            raise TypeError(f"transact takes a Transaction, not {type(transaction).__name__}")
        return committed_of(run(_native.transact(self._native, transaction._steps, timeout)))

    @overload
    def transaction(
        self,
        function: Callable[[Txn], T],
        *,
        with_commit: Literal[False] = ...,
        timeout: Time | None = ...,
    ) -> T: ...

    @overload
    def transaction(
        self, function: Callable[[Txn], T], *, with_commit: Literal[True], timeout: Time | None = ...
    ) -> tuple[T, Commit]: ...

    def transaction(
        self, function: Callable[[Txn], T], *, with_commit: bool = False, timeout: Time | None = None
    ) -> T | tuple[T, Commit]:
        """Runs `function` in a transaction and returns its result.

        The function's writes are committed atomically, and only if none of the keys it read changed in the meantime. On
        a conflict the function is retried until the timeout expires, so it should have no side effects. If the function
        raises an exception, nothing is written.

        With `with_commit`, returns the function's result and a `Commit`, which has the revisions of the writes.
        """
        result, commit = run_transaction(self._native, function, timeout)
        return (result, commit) if with_commit else result

    def lock(self, name: Data, *, ttl: Time | None = None, wait: Time | None = None, value: Data | None = None) -> Lock:
        """Returns the distributed lock with the given name. Acquire it with a `with` block or `Lock.acquire`.

        If the holder dies, the lock expires after `ttl`, which defaults to 15 s. `wait` is the maximum time to wait for
        the lock, and is unlimited by default. `value` is stored in the lock's key.
        """
        return Lock(self._native, name, ttl, wait, value)

    def election(self, name: Data) -> Election:
        """Returns a handle to the leader election with the given name."""
        return Election(self._native, name)

    def register(self, key: Data, value: Data, *, ttl: Time | None = None, timeout: Time | None = None) -> Registration:
        """Returns a registration: a key that exists for as long as this process is alive, for service discovery.

        Start the registration with a `with` block or `Registration.start`. If the process dies, the key expires after
        `ttl`, which defaults to 15 s. `timeout` applies to the first write of the key.
        """
        return Registration(self._native, key, value, ttl, timeout)

    # Topics and blobs

    def topics(self, prefix: str = "") -> list[str]:
        """Returns the names of the topics that start with `prefix`, in ascending order."""
        return run(_native.topics(self._native, prefix))

    def topic(self, name: str) -> Topic:
        """Returns a handle to the topic with the given name.

        A topic name has 1 to 128 characters, which may be letters, digits, `.`, `_` and `-`.
        """
        return Topic(self._native, name)

    def blobs(self, bucket: str, *, grace: Time | None = None) -> Bucket:
        """Returns a handle to the blob bucket with the given name.

        When a blob is replaced or deleted through this handle, its readers have `grace` to finish. The default is 15
        minutes.
        """
        return Bucket(self._native, bucket, grace)
