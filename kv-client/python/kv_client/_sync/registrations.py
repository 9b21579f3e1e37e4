# generate.py derives this file from aio/registrations.py.
"""Registrations: keys that exist for as long as their process is alive."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Self

from kv_client import _native
from kv_client._blocking import run
from kv_client._exit import keep_while_active
from kv_client._report import warn
from kv_client.arguments import Data, Time
from kv_client.errors import Invalid, KvError


class Registration:
    """A key that exists for as long as this process is alive. Use it in a `with` block, or call `start` and `end`.

    A background thread renews the key, even while Python code holds the GIL. If the key expires during an outage, or
    someone deletes it, the thread writes it again. If another writer replaces the value, the thread leaves it alone.

    Closing the client ends the registration, but garbage collection does not. A forked child process neither renews nor
    deletes its parent's key.
    """

    def __init__(self, client: _native.Client, key: Data, value: Data, ttl: Time | None, timeout: Time | None) -> None:
        self._client = client
        self._key = key
        self._value = value
        self._ttl = ttl
        self._timeout = timeout
        self._started: _native.Registration | None = None
        self._is_used = False

    def _is_active(self) -> bool:
        return self._started is not None and self._started.is_active

    def start(self) -> Self:
        """Writes the key, replacing any existing value, and starts renewing it.

        Raises `Invalid` if the registration is already active. A registration that has ended can be started again.
        """
        if self._is_active():
            raise Invalid(f"the registration of {self._key!r} is already active; call end() first")
        self._is_used = True
        self._started = run(_native.register(self._client, self._key, self._value, self._ttl, self._timeout))
        return self

    def end(self) -> None:
        """Stops the renewals and deletes the key, unless another writer replaced it. Calling this again has no effect.

        Renewal stops even if the call fails, so the key then expires after its time to live.
        """
        ending = None if self._started is None else self._started.end()
        if ending is not None:
            run(ending)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self.end()
        else:
            with suppress(KvError):
                self.end()

    def __repr__(self) -> str:
        return f"<Registration of {self._key!r}>"

    def __del__(self) -> None:
        if sys.is_finalizing():
            return
        if not self._is_used:
            warn("a key was never registered; use register() in a `with` block, or call start()")
        elif self._is_active():
            keep_while_active(self._is_active)
            warn("nothing refers to a registration, so its key stays until its client closes; keep it and call end()")
