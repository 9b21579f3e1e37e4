"""Converts kv errors to the `OSError` subclasses that users of a file API expect."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

from kv_client import Conflict, Denied


@contextmanager
def os_errors(path: str, conflict: int = errno.ESTALE) -> Iterator[None]:
    """Converts `Denied` and `Conflict` to the `OSError` that fsspec expects.

    Other errors propagate unchanged, so that libraries don't retry a write whose outcome is unknown.
    """
    try:
        yield
    except Denied as error:
        raise OSError(errno.EACCES, str(error), path) from error
    except Conflict as error:
        raise OSError(conflict, str(error), path) from error


def os_error(number: int, path: str) -> OSError:
    # `OSError` picks the appropriate subclass based on the error number.
    return OSError(number, os.strerror(number), path)
