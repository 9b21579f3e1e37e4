"""Tells the application of trouble: mistakes in its code by `warnings`, and all else by `logging`."""

from __future__ import annotations

import logging
import sys
import warnings

logger = logging.getLogger("kv_client")


def log_warnings(messages: list[str]) -> None:
    """Logs warnings of the Rust client."""
    for message in messages:
        logger.warning("%s", message)


def warn(message: str) -> None:
    """Warns of a dangerous call, at the application's line. Python shows this category by default."""
    frame = sys._getframe()
    level = 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("kv_client."):
        frame = frame.f_back
        level += 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)
