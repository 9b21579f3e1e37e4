"""Buffers the copies, deletions and whole-file writes of an fsspec transaction.

Calls in the transaction see these changes immediately. Other readers see them when the transaction commits.
"""

from __future__ import annotations

import errno
import hashlib
import os
import tempfile
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import IO, Any

from fsspec.transaction import Transaction

from kv_client import Bucket, Conflict, Data
from kv_client._blocking import READ_BYTES
from kv_client._report import warn
from kv_client.fsspec.errors import os_errors
from kv_client.fsspec.files import BlobFile, abandon_at_exit


@dataclass(frozen=True, slots=True)
class Removal:
    """The deletion of a blob, optionally conditional on its revision."""

    bucket: Bucket
    name: str
    revision: int | None = None

    def commit(self) -> bool:
        """Deletes the blob and returns whether it existed."""
        path = f"{self.bucket.name}/{self.name}"
        with os_errors(path):
            if self.revision is None:
                return self.bucket.delete(self.name)
            try:
                return self.bucket.delete(self.name, if_revision=self.revision)
            except Conflict as error:
                message = "the file was replaced or deleted during its move; the target has the earlier content"
                raise OSError(errno.ESTALE, message, path) from error


@dataclass(frozen=True, slots=True)
class Draft:
    """An uncommitted blob, buffered in a local file because an upload can't be read until it is committed."""

    bucket: Bucket
    name: str
    if_absent: bool
    spool: IO[bytes]
    offset: int
    size: int
    sha256: bytes
    modified: datetime
    revision: None = None

    def chunks(self, start: int = 0, end: int | None = None) -> Iterator[bytes]:
        end = self.size if end is None else min(end, self.size)
        for position in range(start, end, READ_BYTES):
            yield os.pread(self.spool.fileno(), min(READ_BYTES, end - position), self.offset + position)

    def commit(self) -> None:
        with os_errors(f"{self.bucket.name}/{self.name}", conflict=errno.EEXIST):
            self.bucket.put(self.name, self.chunks(), if_absent=self.if_absent)


class Changes:
    """The buffered changes of one transaction. fsspec commits or discards this object as if it were a single file."""

    def __init__(self) -> None:
        self.latest: dict[tuple[str, str], Draft | Removal] = {}
        """The latest change to each blob, keyed by bucket name and blob name."""
        self._opened: dict[tuple[str, str], list[BlobFile]] = {}
        self._is_open = True
        self._steps: list[Draft | Removal] = []
        self._spool: IO[bytes] | None = None
        self._lock = threading.RLock()
        self._process = os.getpid()
        abandon_at_exit(self)

    def write(self, bucket: Bucket, name: str, chunks: Iterable[Data], if_absent: bool) -> None:
        with self._lock:
            if self._spool is None:
                self._spool = tempfile.TemporaryFile()  # noqa: SIM115 (`discard` closes it)

            offset = self._spool.tell()
            digest = hashlib.sha256()
            for chunk in chunks:
                data = chunk.encode() if isinstance(chunk, str) else memoryview(chunk).tobytes()
                digest.update(data)
                self._spool.write(data)
            self._spool.flush()

            size = self._spool.tell() - offset
            self.add(Draft(bucket, name, if_absent, self._spool, offset, size, digest.digest(), datetime.now(UTC)))
            self.discard_closed(bucket, name)

    def note_opened(self, bucket: Bucket, name: str, file: BlobFile) -> None:
        self._opened.setdefault((bucket.name, name), []).append(file)

    def closed_files(self, bucket: Bucket, name: str) -> list[BlobFile]:
        """Returns the closed files that were written to this name with `open` and are waiting to be committed."""
        return [file for file in self._opened.get((bucket.name, name), ()) if file._is_finished and file._is_pending]

    def closed_files_below(self, bucket: Bucket, directory: str) -> list[BlobFile]:
        prefix = f"{directory}/" if directory else ""
        names = {name for _, name in list(self._opened) if name.startswith(prefix)}
        return [file for name in names for file in self.closed_files(bucket, name)]

    def discard_closed(self, bucket: Bucket, name: str) -> None:
        """Discards the closed files with this name. They are committed last, so they would undo a later change."""
        for file in self.closed_files(bucket, name):
            file.discard()

    def discard_closed_below(self, bucket: Bucket, directory: str) -> None:
        for file in self.closed_files_below(bucket, directory):
            file.discard()

    def add(self, step: Draft | Removal) -> None:
        with self._lock:
            if self._is_open:
                self._steps.append(step)
                self.latest[step.bucket.name, step.name] = step
            else:
                # Another thread just ended the transaction, so apply the change directly.
                step.commit()

    def commit(self) -> None:
        with self._lock:
            try:
                # Close open files first, so that nothing is changed if one of them is rejected.
                for files in list(self._opened.values()):
                    for file in files:
                        file.close_for_transaction()

                for step in self._steps:
                    step.commit()
            finally:
                self.discard()

    def discard(self) -> None:
        with self._lock:
            self._is_open = False
            self._steps.clear()
            self.latest.clear()
            self._opened.clear()
            if self._spool is not None:
                self._spool.close()
                self._spool = None

    @property
    def is_inherited(self) -> bool:
        return self._process != os.getpid()

    def _abandon(self) -> None:
        if self._steps and not self.is_inherited:
            self.discard()
            warn("the changes to kvblob:// are not stored, since their transaction never ended; use a `with` block")

    def __del__(self) -> None:
        self._abandon()


class BlobTransaction(Transaction):
    def __init__(self, fs: Any, **options: Any) -> None:
        super().__init__(fs, **options)
        self.changes = Changes()

    def complete(self, commit: bool = True) -> None:
        # Commit files from `open` last, because they were not visible to any call in the transaction.
        self.files.appendleft(self.changes)
        super().complete(commit)
