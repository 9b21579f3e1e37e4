"""Open files, and what becomes of those that nobody closes.

A file that was not closed may be whole, or its writer may have failed halfway. So a warning says what has happened
to it. It is dropped, except for a text file, which Python closes when it collects it. In a transaction, whose
end tells a success from a failure, a collected file counts as closed.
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

# By their ids, since fsspec asks the store for the hash of some files.
_writers: weakref.WeakValueDictionary[int, BlobFile | Changes] = weakref.WeakValueDictionary()


class BlobFile(AbstractBufferedFile):
    """A blob that is read or written. A reader keeps to the revision that it has opened."""

    def __init__(self, fs: BlobFileSystem, path: str, mode: str, **options: Any) -> None:
        self._upload: Upload | None = None
        self._is_pending = False
        self._is_forgotten = False
        self._process = os.getpid()
        # Those of this module, innermost first.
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
            # A file of a transaction gets its revision only at the commit.
            if self.details["revision"] not in (None, blob.revision) or self.details["sha256"] != blob.sha256.hex():
                raise OSError(errno.ESTALE, "the blob was replaced since it was opened; open it again", self.path)
            return b"".join(chunks)

    def flush(self, force: bool = False) -> None:
        try:
            super().flush(force)
        except (KvError, OSError):
            # The upload has ended, and this error tells the writer.
            self._is_pending = False
            raise

    def _initiate_upload(self) -> None:
        bucket, name = self.fs._split(self.path)
        # The store still has a blob that the transaction has deleted, and would refuse the upload at its start.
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
        """Whether the program has closed the file, or can no longer reach it."""
        return self.closed or (self._handle is not None and self._handle() is None)

    def close_for_transaction(self) -> None:
        """Closes a file that is still open. A wrapper that another library has put around it may hold back data."""
        if self._is_finished:
            self.close()
            return

        layers = self._layers()
        binary = next(layer for layer in layers if not isinstance(layer, TextWriter))
        may_be_incomplete = binary is layers[0]
        if binary.loc == 0 or (may_be_incomplete and self.fs.isfile(self.path)):
            raise ValueError(
                f"kvblob://{self.path} is still open and may lack data, so its transaction has stored nothing; "
                "close the file inside the transaction"
            )
        if may_be_incomplete:
            self._warn("was not closed; its transaction stores it, but it may be incomplete")

        for layer in layers:
            layer.close()

    def _layers(self) -> list[Any]:
        """The file with its wrappers, outermost first. A text wrapper that was detached has no buffer."""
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
        """Python's text and buffered files call this when they are collected, before they flush and close."""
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
        """Describes the outcome."""
        try:
            super().close()
        except FileExistsError:
            return _DROPPED
        except (KvError, OSError, ValueError) as error:
            return f"was not closed, and storing it has raised {error!r}"
        return "was not closed; it is stored, but may be incomplete"

    def __del__(self) -> None:
        self._abandon()

    def _abandon(self) -> None:
        # The child of a fork has only a copy of its parent's file.
        is_lost = self._is_pending and self._process == os.getpid()
        self.discard()
        if is_lost:
            self._warn(_DROPPED if self.autocommit else "is not stored, since its transaction never ended")

    def _warn(self, outcome: str) -> None:
        warn(f"kvblob://{self.path} {outcome}; use a `with` block")


class Handle(BlobFile):
    """What the program gets for a file of a transaction. All its state is in that file.

    The transaction keeps the file alive, so only the end of this object shows that the program has dropped it.
    """

    def __init__(self, file: BlobFile) -> None:
        super().__setattr__("_file", file)
        file._handle = weakref.ref(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._file, name, value)

    def __del__(self) -> None:
        """The transaction closes the file, since an error here would reach nobody."""


class CompressedWriter(io.BufferedIOBase):
    """Closes the blob after its compressor. Most compressors leave their file open, which would never be committed."""

    def __init__(self, file: BlobFile, compressor: Any) -> None:
        self._file = file
        self._compressor = compressor
        self._wrappers = file._wrappers
        self._wrappers.append(weakref.ref(self))
        # The bytes written, as in a `BlobFile`. Not every compressor can `tell`.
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
        # The compressor insists on writing its end, and some then close the file, which must not commit.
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
        # Some compressors close their file, which must not pass for the writer's own close.
        self._dealloc_warn(self)

        # The file then settles itself. If it was discarded, it refuses the compressor's last bytes.
        with suppress(ValueError):
            self._compressor.close()


class TextWriter(io.TextIOWrapper):
    """Leaves the old blob if its `with` block fails."""

    buffer: Any

    def __init__(self, file: Any, **options: Any) -> None:
        super().__init__(file, write_through=True, **options)
        file._wrappers.append(weakref.ref(self))

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None and not self.closed:
            self.buffer.discard()
        self.close()


def abandon_at_exit(writer: BlobFile | Changes) -> None:
    """Has the writer warn of its lost data, even in a process that ends without collecting its objects."""
    _exit.prepare(os.getpid())
    _writers[id(writer)] = writer


def _abandon_all() -> None:
    for writer in list(_writers.values()):
        writer._abandon()


_exit.last_calls.append(_abandon_all)
