"""Helpers shared by the framework adapters, mainly a per-process cache with one client per URL and timeout."""

from __future__ import annotations

import functools
import itertools
import re
import warnings
from collections.abc import Iterable, Iterator, Sequence

import kv_client

_DELETES_AT_ONCE = 1_000


@functools.cache
def client_for(url: str, timeout: float | None = None) -> kv_client.Client:
    """Returns the shared client for a URL and timeout, which uses sync writes and linearizable reads.

    A URL without addresses falls back to `KV_ENDPOINTS`.
    """
    addresses = None if url in ("", "kv://") else url
    return kv_client.Client(addresses, timeout=timeout, consistency="linearizable", durability="sync")


@functools.cache
def aio_client_for(url: str, timeout: float | None = None) -> kv_client.aio.Client:
    """Returns an asyncio client that wraps the same native client as `client_for`."""
    return kv_client.aio.Client._of(client_for(url, timeout)._native, "shared")


def masked(url: str, mask: str = "**") -> str:
    """Returns `url` with its token replaced by `mask`."""
    return re.sub(r"^(kv://[^:@]*:)?.*@", lambda found: f"{found[1] or 'kv://'}{mask}@", url, flags=re.DOTALL)


def warn_of_options(adapter: str, given: Iterable[str], known: Sequence[str]) -> None:
    """Warns about unknown options, which have no effect. Their values are omitted, because they may be passwords."""
    if unknown := sorted(set(given) - set(known)):
        message = f"{adapter} ignores {', '.join(unknown)}; its options are {', '.join(known)}"
        warnings.warn(message, RuntimeWarning, stacklevel=2)


def delete_all(kv: kv_client.Client, keys: Iterator[bytes]) -> int:
    """Deletes any number of keys in batches, using bounded memory, and returns how many of them existed."""
    count = 0
    while batch := list(itertools.islice(keys, _DELETES_AT_ONCE)):
        count += kv.delete_many(batch)
    return count
