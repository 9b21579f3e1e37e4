"""Reports problems to the application: programming mistakes via `warnings`, and everything else via `logging`."""

from __future__ import annotations

import logging
import sys
import warnings

from kv_client import _native

logger = logging.getLogger("kv_client")


def log_records(records: list[tuple[bool, str]]) -> None:
    """Logs warnings and debug events from the Rust client."""
    for is_warning, message in records:
        logger.log(logging.WARNING if is_warning else logging.DEBUG, "%s", message)


def apply_log_level() -> None:
    """Makes the Rust client report debug events if the `kv_client` logger accepts them, and skip them otherwise."""
    _native.enable_debug_log(logger.isEnabledFor(logging.DEBUG))


def warn(message: str) -> None:
    """Warns about a risky call, attributing the warning to the application's calling line.

    The category is `RuntimeWarning`, which Python shows by default.
    """
    frame = sys._getframe()
    level = 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("kv_client."):
        frame = frame.f_back
        level += 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)
