"""What the adapters share, above all their clients: one for each URL and timeout in a process."""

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
    """Its writes are sync and its reads linearizable. A URL without addresses stands for `KV_ENDPOINTS`."""
    addresses = None if url in ("", "kv://") else url
    return kv_client.Client(addresses, timeout=timeout, consistency="linearizable", durability="sync")


@functools.cache
def aio_client_for(url: str, timeout: float | None = None) -> kv_client.aio.Client:
    """The same client for asyncio."""
    return kv_client.aio.Client._of(client_for(url, timeout)._native, "shared")


def masked(url: str, mask: str = "**") -> str:
    """The URL without its token."""
    return re.sub(r"^(kv://[^:@]*:)?.*@", lambda found: f"{found[1] or 'kv://'}{mask}@", url, flags=re.DOTALL)


def warn_of_options(adapter: str, given: Iterable[str], known: Sequence[str]) -> None:
    """Warns of options that have no effect. It shows no values, since they may be passwords."""
    if unknown := sorted(set(given) - set(known)):
        message = f"{adapter} ignores {', '.join(unknown)}; its options are {', '.join(known)}"
        warnings.warn(message, RuntimeWarning, stacklevel=2)


def delete_all(kv: kv_client.Client, keys: Iterator[bytes]) -> int:
    """Deletes any number of keys in bounded memory, and returns how many have existed."""
    count = 0
    while batch := list(itertools.islice(keys, _DELETES_AT_ONCE)):
        count += kv.delete_many(batch)
    return count
