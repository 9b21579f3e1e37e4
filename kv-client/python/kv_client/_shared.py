"""Helpers shared by the framework adapters, mainly a per-process cache with one client per URL and timeout."""

from __future__ import annotations

import functools
import itertools
import os
import re
from collections.abc import Collection, Iterator, Mapping

import kv_client

_DELETES_AT_ONCE = 1_000

# Options that only tune the connections of a Redis client, and are often left over from one. Every adapter ignores
# them, in upper or lower case.
_CONNECTION_TUNING = frozenset(
    {"socket_timeout", "socket_connect_timeout", "socket_keepalive", "socket_keepalive_options"}
    | {"health_check_interval", "max_connections", "retry_on_timeout"}
)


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


def check_options(
    place: str, url: str, given: Mapping[str, object], known: Collection[str], harmless: Collection[str] = ()
) -> None:
    """Raises `Invalid` for an unknown option, which may have been meant to select a cluster or isolate an application.

    The error lists the `known` options. It omits values, because they may be passwords. `harmless` names the options
    of the framework or its other backends that are safe to ignore. An option that is `None` counts as not given.
    """
    check_tls(url, given)
    for name, value in given.items():
        if not (value is None or name in known or name in harmless or name.lower() in _CONNECTION_TUNING):
            raise kv_client.Invalid(
                f"{place} has no option `{name}`; correct or remove it. The options are {', '.join(sorted(known))}"
            )


def delete_all(kv: kv_client.Client, keys: Iterator[bytes]) -> int:
    """Deletes any number of keys in batches, using bounded memory, and returns how many of them existed."""
    count = 0
    while batch := list(itertools.islice(keys, _DELETES_AT_ONCE)):
        count += kv.delete_many(batch)
    return count
