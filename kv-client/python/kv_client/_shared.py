"""Helpers shared by the framework adapters, mainly a per-process cache with one client per URL and timeout."""

from __future__ import annotations

import functools
import itertools
import os
import re
import warnings
from collections.abc import Iterator, Mapping, Sequence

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


def check_tls(url: str, options: Mapping[str, object]) -> None:
    """Raises `Invalid` if an option, such as `ssl` or `broker_use_ssl`, asks for TLS but the URL doesn't enable it."""
    if re.search(r"[?&]\s*tls=", os.environ.get("KV_ENDPOINTS", "") if url in ("", "kv://") else url):
        return

    for name, value in options.items():
        if value and re.search(r"(^|_)(ssl|tls)($|_)", name, re.IGNORECASE):
            raise kv_client.Invalid(
                f"`{name}` does not encrypt the connection to kv; add `?tls=ca.pem` to the URL, or remove `{name}`"
            )


def check_options(adapter: str, url: str, given: Mapping[str, object], known: Sequence[str]) -> None:
    """Calls `check_tls`, and warns about unknown options. Their values are omitted, because they may be passwords."""
    check_tls(url, given)
    if unknown := sorted(set(given) - set(known)):
        message = f"{adapter} ignores {', '.join(unknown)}; its options are {', '.join(known)}"
        warnings.warn(message, RuntimeWarning, stacklevel=2)


def delete_all(kv: kv_client.Client, keys: Iterator[bytes]) -> int:
    """Deletes any number of keys in batches, using bounded memory, and returns how many of them existed."""
    count = 0
    while batch := list(itertools.islice(keys, _DELETES_AT_ONCE)):
        count += kv.delete_many(batch)
    return count
