"""Open files, and what becomes of those that nobody closes.

A binary file that was not closed may be whole, or its writer may have failed halfway. So it is stored only where it
replaces nothing, and a warning says what has happened.
"""

from __future__ import annotations

import atexit
import errno
import gc
import io
import os
import sys
import warnings
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from fsspec.spec import AbstractBufferedFile

from kv_client import KvError, Upload
from kv_client.fsspec.errors import os_error, os_errors

if TYPE_CHECKING:
    from kv_client.fsspec import BlobFileSystem

# By their ids, since fsspec asks the store for the hash of some files.
_writers: weakref.WeakValueDictionary[int, BlobFile] = weakref.WeakValueDictionary()


class BlobFile(AbstractBufferedFile):
    """A blob that is read or written. A reader keeps to the revision that it has opened."""

    def __init__(self, fs: BlobFileSystem, path: str, mode: str, **options: Any) -> None:
        self._upload: Upload | None = None
        self._is_pending = False
        self._process = os.getpid()
        if mode == "rb":
            self.details = fs.info(path)
            if self.details["type"] != "file":
                raise os_error(errno.EISDIR, path)
        super().__init__(fs, path, mode, **options)

        if mode != "rb":
            self._is_pending = True
            _writers[id(self)] = self

    def _fetch_range(self, start: int, end: int) -> bytes:
        with os_errors(self.path), self.fs._download(self.path, start, end) as download:
            if download.blob.revision != self.details["revision"]:
                raise OSError(errno.ESTALE, "the blob was replaced since it was opened; open it again", self.path)
            return bytes(download.readall())

    def flush(self, force: bool = False) -> None:
        try:
            super().flush(force)
        except (KvError, OSError):
            # The upload has ended, and this error tells the writer.
            self._is_pending = False
            raise

    def _initiate_upload(self) -> None:
        bucket, name = self.fs._split(self.path)
        self._upload = bucket.upload(name, if_absent=self.mode == "xb")

    def _upload_chunk(self, final: bool = False) -> None:
        assert self._upload is not None
        with os_errors(self.path, conflict=errno.EEXIST):
            self._upload.write(self.buffer.getvalue())
        if final and self.autocommit:
            self.commit()

    def commit(self) -> None:
        # A transaction of fsspec may commit a file that is still open.
        if not (self.forced or self.closed):
            for file in (*_wrappers_of(self), self):
                file.close()

        self._is_pending = False
        if self._upload is not None:
            with os_errors(self.path, conflict=errno.EEXIST):
                self._upload.commit()
            self._upload = None

    def discard(self) -> None:
        self.closed = True
        self._is_pending = False
        if self._upload is not None:
            self._upload.abort()
            self._upload = None

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None and self.writable():
            self.discard()
        self.close()

    def __del__(self) -> None:
        self._settle(is_exiting=False)

    def _settle(self, is_exiting: bool) -> None:
        """Stores or discards a file that its writer has left behind."""
        try:
            # The child of a fork has only a copy of its parent's file.
            if self._is_pending and self._process == os.getpid():
                message = f"kvblob://{self.path} {self._rescue(is_exiting)}; use a `with` block"
                warnings.warn(message, RuntimeWarning, stacklevel=3)
        finally:
            self.discard()

    def _rescue(self, is_exiting: bool) -> str:
        """Stores the file if it may, and describes the outcome."""
        if not self.autocommit:
            return "is not stored, since its transaction never ended"
        # A prompt keeps the last error of any earlier line.
        if is_exiting and hasattr(sys, "last_value") and not hasattr(sys, "ps1"):
            return "was not closed when the program failed, so it is not stored"

        # Python closes each text file that it collects. In an exit it would come too late, after the client is closed.
        wrappers = _wrappers_of(self) if is_exiting else []
        is_text = any(isinstance(wrapper, io.TextIOWrapper) for wrapper in wrappers)
        try:
            if not is_text:
                if self.fs.isfile(self.path):
                    return "was not closed, so its data is dropped and the old file stays"
                self.mode = "xb"
            for file in (*wrappers, self):
                file.close()
        except (KvError, OSError, ValueError) as error:
            return f"was not closed, and storing it has raised {error!r}"
        return "was not closed; it is stored, but may be incomplete"


class CompressedWriter(io.BufferedIOBase):
    """Closes the blob after its compressor. Most compressors leave their file open, which would never be committed."""

    # With a slot, this object itself refers to the file, as `_wrappers_of` needs.
    __slots__ = ("_file",)

    def __init__(self, file: BlobFile, compressor: Any) -> None:
        self._file = file
        self._compressor = compressor

    @property
    def closed(self) -> bool:
        return bool(self._file.closed)

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        return int(self._compressor.write(data))

    def tell(self) -> int:
        return int(self._compressor.tell())

    def close(self) -> None:
        if not self.closed:
            with self._file:
                self._compressor.close()

    def discard(self) -> None:
        # The compressor insists on writing its end, and some then close the file, which must not commit.
        self._file.autocommit = False
        with suppress(KvError, OSError):
            self._compressor.close()
        self._file.discard()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None and not self.closed:
            self.discard()
        self.close()

    def __del__(self) -> None:
        # The file then settles itself. If it was discarded, it refuses the compressor's last bytes.
        with suppress(ValueError):
            self._compressor.close()


class TextWriter(io.TextIOWrapper):
    """Leaves the old blob if its `with` block fails."""

    buffer: Any

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None and not self.closed:
            self.buffer.discard()
        self.close()


def _wrappers_of(file: object) -> list[Any]:
    """What may hold back data for a file, outermost first. fsspec wraps files too, so only the collector knows all."""
    for wrapper in gc.get_referrers(file):
        if isinstance(wrapper, io.TextIOWrapper | CompressedWriter):
            return [*_wrappers_of(wrapper), wrapper]
    return []


# This runs before the clients are closed, since it is registered later.
@atexit.register
def _settle_all() -> None:
    for file in list(_writers.values()):
        file._settle(is_exiting=True)
