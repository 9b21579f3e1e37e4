# generate.py derives this file from aio/transactions.py.
"""Interactive transactions, whose reads and writes are made by an application function."""

from __future__ import annotations

from collections.abc import Callable
from typing import Self, TypeVar

from kv_client import _native
from kv_client._blocking import run
from kv_client._nesting import IN_TRANSACTION_FUNCTION
from kv_client.arguments import Data, Time, check_has_run
from kv_client.errors import Invalid
from kv_client.results import Commit, Entry, KeyEntry, commit_of, entry_of
from kv_client.steps import Transaction, Writes

T = TypeVar("T")


class Txn(Writes):
    """The handle through which a transaction function reads and writes during one attempt.

    Writes are buffered in the client until the function returns.
    """

    def __init__(self, client: _native.Client, runs: _native.Interactive) -> None:
        self._client = client
        self._runs: _native.Interactive | None = runs

    def get(self, key: Data) -> Entry | None:
        """Reads a key. If this attempt already wrote the key, returns the written value with revision 0."""
        return entry_of(run(self._running().get(key)))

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
    ) -> list[KeyEntry]:
        """Returns the entries in a range, with the options of `Client.scan`. This attempt's writes have revision 0.

        If another client creates, writes or deletes a key in the range before the commit, the function runs again. A
        scan that reaches `limit` only depends on the keys up to the last one returned.

        Raises `Invalid` if the range is not within one hash tag, or if the attempt scans more than 16 ranges or 1,000
        stored entries.
        """
        entries = run(self._running().scan((prefix, start, end), after, reverse, limit, keys_only))
        return [KeyEntry(*found) for found in entries]

    def count(self, prefix: Data = b"", *, start: Data | None = None, end: Data | None = None) -> int:
        """Returns the number of keys in a range, with the guarantees and limits of `scan`."""
        return len(self.scan(prefix, start=start, end=end, keys_only=True))

    def _add(self, step: _native.Step) -> Self:
        self._running().add(self._client, step)
        return self

    def _running(self) -> _native.Interactive:
        if self._runs is None:
            raise Invalid("this run of the transaction has ended; use a Txn only inside its function")
        return self._runs


def run_transaction(
    client: _native.Client,
    function: Callable[[Txn], T],
    timeout: Time | None,
) -> tuple[T, Commit]:
    """Runs `function` in a transaction, retrying for as long as the Rust client requests another attempt."""
    runs = _native.Interactive(client, timeout, IN_TRANSACTION_FUNCTION.get())
    try:
        return _retry(client, runs, function)
    finally:
        # The traceback of a cancellation or an interrupt may keep `runs` alive for a long time.
        runs.cancel()


def _retry(
    client: _native.Client,
    runs: _native.Interactive,
    function: Callable[[Txn], T],
) -> tuple[T, Commit]:
    run(runs.next_run(has_succeeded=False))

    while True:
        txn = Txn(client, runs)
        try:
            result = _call(function, txn)
        except Exception:
            # The exception may have been caused by inconsistent reads, in which case the function is retried.
            if run(runs.next_run(has_succeeded=False)) is not None:
                raise
        else:
            commit = run(runs.next_run(has_succeeded=True))
            if commit is not None:
                return result, commit_of(commit)


def _call(function: Callable[[Txn], T], txn: Txn) -> T:
    was_nested = IN_TRANSACTION_FUNCTION.get()
    IN_TRANSACTION_FUNCTION.set(True)
    try:
        result = function(txn)
    finally:
        txn._runs = None
        # `reset` would raise if a garbage collection closed this coroutine from another context.
        IN_TRANSACTION_FUNCTION.set(was_nested)

    check_has_run(result, txn)
    if isinstance(result, Transaction):
        raise TypeError("the function returned a Transaction, which nobody would run; write through its argument")
    return result
