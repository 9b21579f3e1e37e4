"""Keeps a cache with `IGNORE_EXCEPTIONS` quick during an outage.

Its calls get a short timeout, but none is skipped: the shards that still work must not miss a deletion.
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
    """Lasts from a failed call until a probe succeeds. The probe has a thread, so that no request waits for it."""

    def __init__(self, kv: Client, prefix: str) -> None:
        self._kv = kv
        self._key = f"{prefix}probe"
        self._prober: threading.Thread | None = None

    @property
    def timeout(self) -> float | None:
        """The timeout for a call that may fail; `None` for the client's own."""
        return _SHORT_TIMEOUT_SECS if self._prober is not None and self._prober.is_alive() else None

    def begin(self) -> None:
        if self.timeout is None:
            prober = self._prober = threading.Thread(target=self._probe, name="kv-cache-probe", daemon=True)
            # A process that can start no thread keeps the whole timeout.
            with suppress(RuntimeError):
                prober.start()

    def _probe(self) -> None:
        # Calls that fail at the same moment may each start a thread. Only the last one stays.
        while self._prober is threading.current_thread():
            time.sleep(_PROBE_PAUSE_SECS)
            try:
                # The count needs every shard. The put needs room on the disks, and then ends with `Conflict`.
                self._kv.count(self._key)
                self._kv.put(self._key, b"", if_revision=_UNREACHED_REVISION)
            except KvError as error:
                if not error.may_pass:
                    return


@functools.cache
def outage_of(kv: Client, prefix: str) -> Outage:
    """Django makes a cache object for each thread or request. They share what they know."""
    return Outage(kv, prefix)
