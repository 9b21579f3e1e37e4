"""Keeps a cache with `IGNORE_EXCEPTIONS` responsive during an outage.

Calls get a short timeout, but are never skipped, because the shards that are still available must not miss a delete.
"""

from __future__ import annotations

import functools
import threading
import time
from contextlib import suppress

from kv_client import Client, KvError

_SHORT_TIMEOUT_SECS = 0.1
_PROBE_PAUSE_SECS = 0.5
_UNREACHED_REVISION = 2**62


class Outage:
    """Tracks an outage, which lasts from a failed call until a probe succeeds.

    The probe runs on its own thread, so that it doesn't block any request.
    """

    def __init__(self, kv: Client, prefix: str) -> None:
        self._kv = kv
        self._key = f"{prefix}probe"
        self._prober: threading.Thread | None = None

    @property
    def timeout(self) -> float | None:
        """The timeout for cache calls whose errors are ignored.

        It is short during an outage. Otherwise it is `None`, which selects the client's default timeout.
        """
        return _SHORT_TIMEOUT_SECS if self._prober is not None and self._prober.is_alive() else None

    def begin(self) -> None:
        if self.timeout is None:
            prober = self._prober = threading.Thread(target=self._probe, name="kv-cache-probe", daemon=True)
            # If the process can't start a thread, calls keep their full timeout.
            with suppress(RuntimeError):
                prober.start()

    def _probe(self) -> None:
        # Calls that fail concurrently may each start a probe thread. Only the most recent thread keeps running.
        while self._prober is threading.current_thread():
            time.sleep(_PROBE_PAUSE_SECS)
            try:
                # The count requires every shard to be available. The put requires free disk space, and then fails with
                # `Conflict`.
                self._kv.count(self._key)
                self._kv.put(self._key, b"", if_revision=_UNREACHED_REVISION)
            except KvError as error:
                if not error.may_pass:
                    return


@functools.cache
def outage_of(kv: Client, prefix: str) -> Outage:
    """Returns the shared `Outage` for a client and prefix. Django creates a cache object per thread or request."""
    return Outage(kv, prefix)
