"""The clients of the adapters: one for each URL and timeout in a process."""

from __future__ import annotations

import functools
import re

import kv_client


@functools.cache
def client_for(url: str, timeout: float | None = None) -> kv_client.Client:
    """Its writes are sync and its reads linearizable. A URL without addresses stands for `KV_ENDPOINTS`."""
    addresses = None if url in ("", "kv://") else url
    return kv_client.Client(addresses, timeout=timeout, consistency="linearizable", durability="sync")


@functools.cache
def aio_client_for(url: str) -> kv_client.aio.Client:
    """The same client for asyncio."""
    return kv_client.aio.Client._of(client_for(url)._native, "shared")


def masked(url: str, mask: str = "**") -> str:
    """The URL without its token."""
    return re.sub(r"^(kv://[^:@]*:)?.*@", lambda found: f"{found[1] or 'kv://'}{mask}@", url, flags=re.DOTALL)
