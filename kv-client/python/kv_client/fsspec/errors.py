"""The errors of the operating system, which users of files expect."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

from kv_client import Conflict, Denied


@contextmanager
def os_errors(path: str, conflict: int = errno.ESTALE) -> Iterator[None]:
    """Raises the errors that fsspec expects. All others stay as they are, so that nobody retries an unknown outcome."""
    try:
        yield
    except Denied as error:
        raise OSError(errno.EACCES, str(error), path) from error
    except Conflict as error:
        raise OSError(conflict, str(error), path) from error


def os_error(number: int, path: str) -> OSError:
    # Python chooses the subclass by the number.
    return OSError(number, os.strerror(number), path)
