"""Reports problems to the application: programming mistakes via `warnings`, and everything else via `logging`."""

from __future__ import annotations

import logging
import sys
import warnings

logger = logging.getLogger("kv_client")


def log_warnings(messages: list[str]) -> None:
    """Logs warnings from the Rust client."""
    for message in messages:
        logger.warning("%s", message)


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
