"""Blobs: values of any size."""

from __future__ import annotations

from typing import Self

from kv_client import _native
from kv_client._asyncio import Source, chunks_of, run
from kv_client._report import warn
from kv_client.aio.streams import Stream
from kv_client.arguments import ANY_REVISION, Condition, Data, Time, native_condition
from kv_client.errors import Invalid, KvError
from kv_client.results import Blob, Collected, blob_of

# Smaller writes are joined, and larger ones divided.
_CHUNK_BYTES = 512 * 1024


class Download(Stream[bytes]):
    """The chunks of a blob. A read of the whole blob checks its SHA-256.

    Raises `Conflict` if the blob was replaced or deleted, and the grace time is over. Any error ends the download.
    """

    def __init__(self, native: _native.Stream, blob: Blob) -> None:
        super().__init__(native, bytes)
        self.blob = blob

    async def readall(self) -> bytes:
        """All bytes that are left. If it is interrupted, it closes the download, since its chunks are gone."""
        try:
            return b"".join([chunk async for chunk in self])
        except KvError:
            # Each further read raises it again.
            raise
        except BaseException:
            await self.close()
            raise


class Upload:
    """A blob that is being written. Only `commit` makes it visible; any other end leaves the old blob."""

    def __init__(self, native: _native.Upload) -> None:
        self._native = native
        self._unsent = bytearray()
        self._is_ended = False

    async def write(self, data: Data) -> None:
        """Appends bytes. A write that fails or is cancelled aborts the upload."""
        self._check_is_open()
        try:
            view = _view_of(data)
            for start in range(0, len(view), _CHUNK_BYTES):
                self._unsent += view[start : start + _CHUNK_BYTES]
                if len(self._unsent) >= _CHUNK_BYTES:
                    await self._send()
        except BaseException:
            self.abort()
            raise

    async def commit(self) -> Blob:
        """Makes the blob visible. After `OutcomeUnknown`, compare the `sha256` of `Bucket.head`."""
        self._check_is_open()
        try:
            if self._unsent:
                await self._send()
            return blob_of(await run(self._native.commit()))
        finally:
            self.abort()

    def abort(self) -> None:
        """Gives the upload up, unless it is committed. Its pieces become garbage."""
        self._is_ended = True
        self._native.abort()

    async def _send(self) -> None:
        await run(self._native.write(self._unsent))
        self._unsent.clear()

    def _check_is_open(self) -> None:
        if self._is_ended:
            raise Invalid("the upload has ended; begin a new one")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        is_forgotten = error_type is None and not self._is_ended
        self.abort()
        if is_forgotten:
            warn("the upload has stored nothing, since its block ended without commit(); call commit() or abort()")


class Bucket:
    """A bucket of blobs. It needs no creation. Its reads are linearizable, and its writes sync."""

    def __init__(self, client: _native.Client, name: str, grace: Time | None) -> None:
        self._client = client
        self._bucket = (name, grace)
        self.name = name

    async def put(
        self, name: str, source: Source, *, if_absent: bool = False, if_revision: Condition = ANY_REVISION
    ) -> Blob:
        """Writes a blob from bytes, a binary file or an iterable of chunks, in bounded memory.

        Readers see the old blob until the new one is whole. If the source raises an error, the old one stays.
        """
        async with self.upload(name, if_absent=if_absent, if_revision=if_revision) as upload:
            async for chunk in chunks_of(source):
                await upload.write(chunk)
            return await upload.commit()

    def upload(self, name: str, *, if_absent: bool = False, if_revision: Condition = ANY_REVISION) -> Upload:
        """Begins a blob whose bytes the caller writes bit by bit."""
        revision = native_condition(if_revision)
        return Upload(_native.Upload(self._client, self._bucket, name, if_absent=if_absent, if_revision=revision))

    async def get(self, name: str, *, start: int = 0, end: int | None = None) -> Download | None:
        """Opens a blob, or its bytes from `start` to before `end`. Returns `None` if it is absent."""
        found = await run(_native.get_blob(self._client, self._bucket, name, start=start, end=end))
        return None if found is None else Download(found[1], blob_of(found[0]))

    async def head(self, name: str) -> Blob | None:
        """Describes a blob. Returns `None` if it is absent."""
        found = await run(_native.head_blob(self._client, self._bucket, name))
        return None if found is None else blob_of(found)

    def list(self, prefix: str = "") -> Stream[Blob]:
        """The blobs whose names begin with a prefix, in byte order."""
        return Stream(_native.list_blobs(self._client, self._bucket, prefix), blob_of)

    async def delete(self, name: str, *, if_revision: Condition = ANY_REVISION) -> bool:
        """Deletes a blob, and says whether it has existed."""
        return await run(_native.delete_blob(self._client, self._bucket, name, native_condition(if_revision)))

    async def collect_garbage(self, *, deep: bool = False) -> Collected:
        """Deletes the pieces whose grace time is over. `deep` also finds those that an interrupted restore has left."""
        return Collected(*await run(_native.collect_garbage(self._client, self._bucket, deep=deep)))

    def __repr__(self) -> str:
        return f"<Bucket {self.name!r}>"


def _view_of(data: Data) -> memoryview:
    if not isinstance(data, Data):
        raise TypeError(f"a chunk is bytes, bytearray, memoryview or str, not {type(data).__name__}")
    try:
        view = memoryview(data.encode() if isinstance(data, str) else data)
    except UnicodeEncodeError:
        raise Invalid("the text has a lone surrogate, which UTF-8 can't store") from None
    return view.cast("B") if view.c_contiguous and view.nbytes else memoryview(view.tobytes())
