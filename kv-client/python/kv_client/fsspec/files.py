"""File objects, including the handling of files that are never closed.

An unclosed file may be complete, or its writer may have failed partway, so a warning reports what happened to it. The
file is discarded unless it is a text file, which Python closes on garbage collection. In a transaction, a garbage
collected file counts as closed, because the transaction's outcome shows whether the writer succeeded.
"""

from __future__ import annotations

import errno
import io
import os
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from fsspec.spec import AbstractBufferedFile

from kv_client import KvError, Upload, _exit
from kv_client._report import warn
from kv_client.fsspec.errors import os_error, os_errors

if TYPE_CHECKING:
    from kv_client.fsspec import BlobFileSystem
    from kv_client.fsspec.changes import Changes

_DROPPED = "was not closed, so its data is dropped and the old file stays, if there is one"

# Writers to abandon at exit. They are keyed by `id`, because hashing some fsspec files queries the store.
_writers: weakref.WeakValueDictionary[int, BlobFile | Changes] = weakref.WeakValueDictionary()


class BlobFile(AbstractBufferedFile):
    """A file object for reading or writing a blob. A reader only ever reads the revision that it opened."""

    def __init__(self, fs: BlobFileSystem, path: str, mode: str, **options: Any) -> None:
        self._upload: Upload | None = None
        self._is_pending = False
        self._is_forgotten = False
        self._process = os.getpid()
        # The wrappers from this module around the file, innermost first.
        self._wrappers: list[weakref.ref[Any]] = []
        self._handle: weakref.ref[Handle] | None = None
        if mode == "rb":
            self.details = fs.info(path)
            if self.details["type"] != "file":
                raise os_error(errno.EISDIR, path)
        super().__init__(fs, path, mode, **options)

        if mode != "rb":
            self._is_pending = True
            abandon_at_exit(self)

    def _fetch_range(self, start: int, end: int) -> bytes:
        with self.fs._read(self.path, start, end) as (blob, chunks):
            # A file written in a transaction has no revision until it is committed, so compare checksums too.
            if self.details["revision"] not in (None, blob.revision) or self.details["sha256"] != blob.sha256.hex():
                raise OSError(errno.ESTALE, "the blob was replaced since it was opened; open it again", self.path)
            return b"".join(chunks)

    def flush(self, force: bool = False) -> None:
        try:
            super().flush(force)
        except (KvError, OSError):
            # The upload was aborted. This exception informs the writer, so no warning is needed later.
            self._is_pending = False
            raise

    def _initiate_upload(self) -> None:
        bucket, name = self.fs._split(self.path)
        # A blob that the transaction deleted still exists in the store, so `if_absent` would reject the upload as soon
        # as it starts.
        if_absent = self.mode == "xb" and (self.autocommit or not self.fs._is_removed(bucket, name))
        self._upload = bucket.upload(name, if_absent=if_absent)

    def _upload_chunk(self, final: bool = False) -> None:
        assert self._upload is not None
        with os_errors(self.path, conflict=errno.EEXIST):
            self._upload.write(self.buffer.getvalue())
        if final and self.autocommit:
            self.commit()

    @property
    def _is_finished(self) -> bool:
        """Whether the application has closed the file or no longer holds a reference to it."""
        return self.closed or (self._handle is not None and self._handle() is None)

    def close_for_transaction(self) -> None:
        """Closes the file before its transaction commits.

        If the application left the file open, raises `ValueError` when the file may be incomplete, because another
        library's wrapper may still be buffering data.
        """
        if self._is_finished:
            self.close()
            return

        layers = self._layers()
        binary = next(layer for layer in layers if not isinstance(layer, TextWriter))
        may_be_incomplete = binary is layers[0]
        if binary.loc == 0 or may_be_incomplete:
            binary.discard()
            raise ValueError(
                f"kvblob://{self.path} is still open and may be missing data, so its transaction has stored nothing; "
                "close the file inside the transaction"
            )

        for layer in layers:
            layer.close()

    def _layers(self) -> list[Any]:
        """Returns the file and its wrappers, outermost first. Detached text wrappers, with no buffer, are skipped."""
        wrappers = [weak() for weak in reversed(self._wrappers)]
        return [*(one for one in wrappers if one is not None and getattr(one, "buffer", self) is not None), self]

    def commit(self) -> None:
        if not (self.forced or self.closed):
            for layer in self._layers():
                layer.close()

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

    def _dealloc_warn(self, _wrapper: object) -> None:
        """Hook that Python's text and buffered wrappers call on garbage collection, before they flush and close."""
        if self._is_pending and self.autocommit:
            self._is_forgotten = True

    def close(self) -> None:
        if not self._is_forgotten or self.closed:
            super().close()
        elif self._process == os.getpid():
            self._warn(self._store())
        else:
            self._abandon()

    def _store(self) -> str:
        """Tries to store a file that was never closed, and returns a description of the outcome for the warning."""
        try:
            super().close()
        except FileExistsError:
            return _DROPPED
        except (KvError, OSError, ValueError) as error:
            return f"was not closed, and storing it raised {error!r}"
        return "was not closed; it is stored, but may be incomplete"

    def __del__(self) -> None:
        self._abandon()

    def _abandon(self) -> None:
        # A forked child only has a copy of its parent's file, so no data is lost there.
        is_lost = self._is_pending and self._process == os.getpid()
        self.discard()
        if is_lost:
            self._warn(_DROPPED if self.autocommit else "is not stored, since its transaction never ended")

    def _warn(self, outcome: str) -> None:
        warn(f"kvblob://{self.path} {outcome}; use a `with` block")


class Handle(BlobFile):
    """A proxy that the application receives for a file opened in a transaction. All state is in the underlying file.

    The transaction keeps the underlying file alive, so only the collection of this proxy shows that the application
    dropped the file.
    """

    def __init__(self, file: BlobFile) -> None:
        super().__setattr__("_file", file)
        file._handle = weakref.ref(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._file, name, value)

    def __del__(self) -> None:
        """Does nothing. The transaction closes the file instead, because an error raised here would be lost."""


class CompressedWriter(io.BufferedIOBase):
    """A compressing wrapper that closes the blob file after closing the compressor.

    Most compressors leave the underlying file open, so the blob would otherwise never be committed.
    """

    def __init__(self, file: BlobFile, compressor: Any) -> None:
        self._file = file
        self._compressor = compressor
        self._wrappers = file._wrappers
        self._wrappers.append(weakref.ref(self))
        # Number of bytes written, like `BlobFile.loc`. Not every compressor supports `tell`.
        self.loc = 0

    @property
    def closed(self) -> bool:
        return bool(self._file.closed)

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self.loc += memoryview(data).nbytes
        return int(self._compressor.write(data))

    def tell(self) -> int:
        return int(self._compressor.tell())

    def close(self) -> None:
        if not self.closed:
            with self._file:
                self._compressor.close()

    def discard(self) -> None:
        # A compressor always writes its trailer on close, and some then close the file. That must not commit the blob.
        self._file.autocommit = False
        with suppress(KvError, OSError):
            self._compressor.close()
        self._file.discard()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None and not self.closed:
            self.discard()
        self.close()

    def _dealloc_warn(self, wrapper: object) -> None:
        self._file._dealloc_warn(wrapper)

    def __del__(self) -> None:
        # Some compressors close the underlying file, which must not be mistaken for an explicit close by the
        # application.
        self._dealloc_warn(self)

        # The file then stores or discards itself. If it was already discarded, it rejects the compressor's final bytes.
        with suppress(ValueError):
            self._compressor.close()


class TextWriter(io.TextIOWrapper):
    """A text wrapper that leaves the old blob unchanged if its `with` block raises an exception."""

    buffer: Any

    def __init__(self, file: Any, **options: Any) -> None:
        super().__init__(file, write_through=True, **options)
        file._wrappers.append(weakref.ref(self))

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None and not self.closed:
            self.buffer.discard()
        self.close()


def abandon_at_exit(writer: BlobFile | Changes) -> None:
    """Registers a writer to warn about its lost data at exit, even if the process skips garbage collection."""
    _exit.prepare(os.getpid())
    _writers[id(writer)] = writer


def _abandon_all() -> None:
    for writer in list(_writers.values()):
        writer._abandon()


_exit.last_calls.append(_abandon_all)
