"""The copies, deletions and whole writes of a transaction. Its own calls see them at once, and others at its commit."""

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
    """The deletion of a blob, perhaps only at one revision."""

    bucket: Bucket
    name: str
    revision: int | None = None

    def commit(self) -> bool:
        """Says whether the blob has existed."""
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
    """A blob that waits in a local file, since an upload can't be read before its commit."""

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
    """fsspec commits or discards this like one file."""

    def __init__(self) -> None:
        self.latest: dict[tuple[str, str], Draft | Removal] = {}
        """By the names of the bucket and the blob."""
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
        """The files that `open` has written under a name, and that wait for the commit."""
        return [file for file in self._opened.get((bucket.name, name), ()) if file._is_finished and file._is_pending]

    def discard_closed(self, bucket: Bucket, name: str) -> None:
        """Such files are committed last, so they would undo a later write or deletion."""
        for file in self.closed_files(bucket, name):
            file.discard()

    def discard_closed_below(self, bucket: Bucket, directory: str) -> None:
        prefix = f"{directory}/" if directory else ""
        for _, name in list(self._opened):
            if name.startswith(prefix):
                self.discard_closed(bucket, name)

    def add(self, step: Draft | Removal) -> None:
        with self._lock:
            if self._is_open:
                self._steps.append(step)
                self.latest[step.bucket.name, step.name] = step
            else:
                # Another thread has just ended the transaction.
                step.commit()

    def commit(self) -> None:
        with self._lock:
            try:
                # This comes first, so that a refusal leaves all files as they were.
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
        # The files of `open` come last, since no call of the transaction has seen them.
        self.files.appendleft(self.changes)
        super().complete(commit)
