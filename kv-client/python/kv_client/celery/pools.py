"""Keeps an application that asks for TLS out of the connection pool of one that doesn't.

kombu shares pools within a process, and its key for a pool omits `ssl`. An application with `broker_use_ssl` would
therefore reuse another's plaintext connections to the same URL, and the transport could never reject the setting.
"""

from __future__ import annotations

from typing import Any

from kombu import Connection


def separate_tls_pools() -> None:
    """Extends the pool key of kv's connections that ask for TLS. All other connections keep their keys."""
    key_without_tls = Connection.__eqhash__

    def pool_key(connection: Any) -> Any:
        key = key_without_tls(connection)
        return (key, "tls") if connection.ssl and str(connection.hostname).startswith("kv://") else key

    Connection.__eqhash__ = pool_key
