# generate.py derives this file from aio/blobs.py.
"""Blob storage, for values of any size."""

from __future__ import annotations

from typing import Self

from kv_client import _native
from kv_client._blocking import Source, chunks_of, run
from kv_client._sync.streams import Stream
from kv_client.arguments import ANY_REVISION, Condition, Data, Time, native_condition
from kv_client.errors import Invalid, KvError
from kv_client.results import Blob, Collected, blob_of

# Size of the chunks passed to the native upload. Smaller writes are coalesced, and larger writes are split.
_CHUNK_BYTES = 512 * 1024


class Download(Stream[bytes]):
    """An iterator over the chunks of a blob. Reading the whole blob verifies its SHA-256 checksum.

    Raises `Conflict` if the blob was replaced or deleted and the grace period has expired. A download cannot continue
    after an error.
    """

    def __init__(self, native: _native.Stream, blob: Blob) -> None:
        super().__init__(native, bytes)
        self.blob = blob

    def readall(self) -> bytes:
        """Reads and returns all remaining bytes.

        If the call is interrupted, the download is closed, because the chunks read so far are lost.
        """
        try:
            return b"".join([chunk for chunk in self])
        except KvError:
            # There is no need to close the download: every later read raises the same error.
            raise
        except BaseException:
            self.close()
            raise


class Upload:
    """A blob upload in progress.

    The new blob becomes visible only on `commit`. If the upload ends in any other way, the old blob is left unchanged.
    A `with` block that ends normally without `commit` or `abort` raises `Invalid`.
    """

    def __init__(self, native: _native.Upload) -> None:
        self._native = native
        self._unsent = bytearray()
        self._is_ended = False

    def write(self, data: Data) -> None:
        """Appends data to the blob. If the write fails or is cancelled, the upload is aborted."""
        self._check_is_open()
        try:
            view = _view_of(data)
            for start in range(0, len(view), _CHUNK_BYTES):
                self._unsent += view[start : start + _CHUNK_BYTES]
                if len(self._unsent) >= _CHUNK_BYTES:
                    self._send()
        except BaseException:
            self.abort()
            raise

    def commit(self) -> Blob:
        """Completes the upload and makes the blob visible.

        If this raises `OutcomeUnknown`, check the `sha256` returned by `Bucket.head` to see whether the commit
        succeeded.
        """
        self._check_is_open()
        try:
            if self._unsent:
                self._send()
            return blob_of(run(self._native.commit()))
        finally:
            self.abort()

    def abort(self) -> None:
        """Aborts the upload, unless it was already committed. The uploaded pieces are left for garbage collection."""
        self._is_ended = True
        self._native.abort()

    def _send(self) -> None:
        run(self._native.write(self._unsent))
        self._unsent.clear()

    def _check_is_open(self) -> None:
        if self._is_ended:
            raise Invalid("the upload has ended; begin a new one")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        is_forgotten = error_type is None and not self._is_ended
        self.abort()
        if is_forgotten:
            raise Invalid("the upload stored nothing, since its block ended without commit(); call commit() or abort()")


class Bucket:
    """A named collection of blobs.

    A bucket doesn't need to be created before use. Reads are linearizable, and writes use sync durability.
    """

    def __init__(self, client: _native.Client, name: str, grace: Time | None) -> None:
        self._client = client
        self._bucket = (name, grace)
        self.name = name

    def put(
        self, name: str, source: Source, *, if_absent: bool = False, if_revision: Condition = ANY_REVISION
    ) -> Blob:
        """Writes a blob from bytes, a binary file or an iterable of chunks, using a bounded amount of memory.

        Readers see the old blob until the new one is complete. If `source` raises an exception, the old blob is left
        unchanged.
        """
        with self.upload(name, if_absent=if_absent, if_revision=if_revision) as upload:
            for chunk in chunks_of(source):
                upload.write(chunk)
            return upload.commit()

    def upload(self, name: str, *, if_absent: bool = False, if_revision: Condition = ANY_REVISION) -> Upload:
        """Starts an upload, to which the caller writes the blob's content incrementally."""
        revision = native_condition(if_revision)
        return Upload(_native.Upload(self._client, self._bucket, name, if_absent=if_absent, if_revision=revision))

    def get(self, name: str, *, start: int = 0, end: int | None = None) -> Download | None:
        """Opens a blob for reading, or returns `None` if it doesn't exist.

        `start` (inclusive) and `end` (exclusive) select a byte range.
        """
        found = run(_native.get_blob(self._client, self._bucket, name, start=start, end=end))
        return None if found is None else Download(found[1], blob_of(found[0]))

    def head(self, name: str) -> Blob | None:
        """Returns a blob's metadata, or `None` if the blob doesn't exist."""
        found = run(_native.head_blob(self._client, self._bucket, name))
        return None if found is None else blob_of(found)

    def list(self, prefix: str = "") -> Stream[Blob]:
        """Iterates over the blobs whose names start with `prefix`, in byte order."""
        return Stream(_native.list_blobs(self._client, self._bucket, prefix), blob_of)

    def delete(self, name: str, *, if_revision: Condition = ANY_REVISION) -> bool:
        """Deletes a blob and returns whether it existed."""
        return run(_native.delete_blob(self._client, self._bucket, name, native_condition(if_revision)))

    def collect_garbage(self, *, deep: bool = False) -> Collected:
        """Deletes unused blob pieces whose grace period has expired.

        With `deep`, also finds pieces left behind by an interrupted restore.
        """
        return Collected(*run(_native.collect_garbage(self._client, self._bucket, deep=deep)))

    def __repr__(self) -> str:
        return f"<Bucket {self.name!r}>"


def _view_of(data: Data) -> memoryview:
    if not isinstance(data, Data):
        raise TypeError(f"a chunk must be bytes, bytearray, memoryview or str, not {type(data).__name__}")
    try:
        view = memoryview(data.encode() if isinstance(data, str) else data)
    except UnicodeEncodeError:
        raise Invalid("the text has a lone surrogate, which UTF-8 can't store") from None
    return view.cast("B") if view.c_contiguous and view.nbytes else memoryview(view.tobytes())
