"""An fsspec file system that exposes blobs as files, for pandas and other libraries that use fsspec.

    frame.to_csv("kvblob://reports/2027/january.csv", storage_options={"endpoints": "kv://host1:7101,host2:7101"})

Paths have the form `BUCKET/NAME`. A file becomes visible atomically when it is closed. Directories are implied by the
file names. Mode `x` creates a file only if it doesn't exist.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Any

from fsspec.compression import compr
from fsspec.core import get_compression
from fsspec.spec import AbstractFileSystem
from fsspec.utils import stringify_path

from kv_client import Blob, Bucket
from kv_client._blocking import chunks_of
from kv_client._shared import check_options, client_for
from kv_client.fsspec.changes import BlobTransaction, Changes, Draft, Removal
from kv_client.fsspec.errors import os_error, os_errors
from kv_client.fsspec.files import BlobFile, CompressedWriter, Handle, TextWriter
from kv_client.fsspec.moves import plan_move, refuse_ambiguous

__all__ = ["BlobFile", "BlobFileSystem"]

Info = dict[str, Any]

# Options that libraries pass to every file system. They are ignored, because this file system has no event loop,
# listing cache or directories to create. `fsspec.open` also passes a file's buffering options to the file system, and
# pandas retries with `anon` after a `PermissionError`.
_HARMLESS_OPTIONS = frozenset(
    {"asynchronous", "loop", "batch_size", "use_listings_cache", "listings_expiry_time", "max_paths", "auto_mkdir"}
    | {"block_size", "cache_options", "cache_type", "default_block_size", "default_cache_type", "default_fill_cache"}
    | {"anon"}
)


class BlobFileSystem(AbstractFileSystem):
    """The file system for the `kvblob` protocol.

    The `endpoints` option is the cluster URL, and defaults to the `KV_ENDPOINTS` environment variable. `url` is an
    alias, but it collides with a parameter of the fsspec functions through which libraries pass options.

    The `timeout` option limits each call to kv, in seconds, and defaults to 5.

    A directory exists only while it contains a file, and buckets can't be listed. `ls` reads the name of every file
    under the path, including those in subdirectories. Copying a file streams its data through this process, and `mv`
    copies the files before it deletes the originals. On a full disk, even `rm` fails, so free up space with the `kv`
    command.

    fsspec treats `*`, `?` and `[` as glob characters, so `cat("b/a[1]")` reads `b/a1`. For such names, use `open`,
    `cat_file`, `rm_file`, or `mv([source], [target])`.

    `rm` and `mv` raise `ValueError` instead of interpreting an existing name that contains `?` or `[` as a glob
    pattern. `mv` skips files that are already at their destination. If one of the files being moved would overwrite
    another, `mv` raises `ValueError` and moves nothing.

    A file that is never closed causes a `RuntimeWarning`. A text file that is garbage collected is stored, but may be
    incomplete. A binary file that is garbage collected is not stored. Neither is any file that is still open when the
    program or a `multiprocessing` child exits.

    In a transaction:

    - All changes are deferred until the end of the block, and discarded if it raises an exception. They are committed
      one at a time, so an outage can leave them partially applied.
    - Changes made by `pipe`, `copy`, `mv` and `rm` are visible to later calls, and are committed first, in order. Their
      data is buffered in a local temporary file, so `TMPDIR` needs enough space for all of it.
    - Files written with `open`, or with calls that use it such as `put` and `write_text`, are not visible to later
      calls, and are committed last. Their data is staged in kv, and each file uses up to about 2 MiB of memory.
      Copying or moving such a file, or its directory, raises `ValueError`.
    - A file that was garbage collected counts as closed, for example after
      `pickle.dump(model, files.open(path, "wb"))`.
    - A closed file from `open` is discarded if a later call overwrites it, or deletes it or its directory.
    - Close every file inside the transaction's block, because a wrapper such as the one from `fsspec.open` may buffer
      data. If a file is left open, the transaction raises `ValueError` and stores nothing. The exception is a non-empty
      text file from this object's `open` method, which is known to be complete.
    """

    protocol = "kvblob"
    transaction_type = BlobTransaction

    def __init__(self, url: str = "", *, endpoints: str = "", timeout: float | None = None, **options: Any) -> None:
        if url and endpoints and url != endpoints:
            raise ValueError("the options url and endpoints differ; give only endpoints")
        check_options("kvblob", endpoints or url, options, ("endpoints", "timeout"), _HARMLESS_OPTIONS)

        super().__init__(**options)
        self._kv = client_for(endpoints or url, timeout)

    def info(self, path: str, **_: Any) -> Info:
        bucket, name = self._split(path)
        with os_errors(path):
            if name and (blob := self._head(bucket, name)) is not None:
                return _file_info(bucket, blob)

            # Buckets don't need to be created, so a bucket always exists.
            if name and next(self._list(bucket, f"{name}/"), None) is None:
                raise os_error(errno.ENOENT, path)
        return _directory_info(self._strip_protocol(path))

    # fsspec's default implementations return `False` on any error, so an outage would look like a missing file.

    def exists(self, path: str, **_: Any) -> bool:
        return self._type_of(path) is not None

    def isfile(self, path: str) -> bool:
        return self._type_of(path) == "file"

    def isdir(self, path: str) -> bool:
        return self._type_of(path) == "directory"

    def _type_of(self, path: str) -> str | None:
        try:
            return str(self.info(path)["type"])
        except FileNotFoundError:
            return None

    def modified(self, path: str) -> datetime:
        info = self.info(path)
        if info["type"] != "file":
            raise os_error(errno.EISDIR, path)
        modified: datetime = info["mtime"]
        return modified

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Info] | list[str]:
        found = self._below(path, maxdepth=1, withdirs=True)
        if not found and (info := self.info(path))["type"] == "file":
            found = {info["name"]: info}
        return list(found.values()) if detail else list(found)

    def find(
        self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **_: Any
    ) -> dict[str, Info] | list[str]:
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")

        found = self._below(path, maxdepth, withdirs)
        kind = self._type_of(path)
        if (kind == "file" and not found) or (kind == "directory" and withdirs):
            found = {self._strip_protocol(path): self.info(path), **found}
        return found if detail else list(found)

    def _below(self, path: str, maxdepth: int | None, withdirs: bool) -> dict[str, Info]:
        """Returns the entries under a directory, sorted by name. It uses a single listing regardless of depth."""
        bucket, name = self._split(path)
        prefix = f"{name}/" if name else ""
        found = {}
        with os_errors(path):
            for blob in self._list(bucket, prefix):
                parts = blob.name.removeprefix(prefix).split("/")
                if withdirs:
                    for depth in range(1, len(parts))[:maxdepth]:
                        directory = f"{bucket.name}/{prefix}{'/'.join(parts[:depth])}"
                        found[directory] = _directory_info(directory)

                # Skip blob names that end with a slash. Other programs can create them, but no path can refer to them.
                if parts[-1] and (maxdepth is None or len(parts) <= maxdepth):
                    found[f"{bucket.name}/{blob.name}"] = _file_info(bucket, blob)
        return dict(sorted(found.items()))

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        if (start or 0) < 0 or (end or 0) < 0:
            with self.open(path, "rb", cache_type="none") as file:
                start, end, _step = slice(start, end).indices(file.size)
                file.seek(start)
                return bytes(file.read(max(end - start, 0)))

        with self._read(path, start or 0, end) as (_blob, chunks):
            return b"".join(chunks)

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **_: Any) -> None:
        self._write(path, value, if_absent=mode == "create")

    def cp_file(self, path1: str, path2: str, **_: Any) -> None:
        self._check_copy_source(path1)
        if not self.isdir(path1):
            self._copy_blob(path1, path2)

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any) -> None:
        origin = list(path1) if isinstance(path1, Iterator) else stringify_path(path1)
        moves = plan_move(self, origin, stringify_path(path2), recursive, maxdepth)
        revisions = {source: self._copy_blob(source, target) for source, target in moves}

        for source, revision in revisions.items():
            removal = Removal(*self._split(source), revision)
            if changes := self._changes:
                changes.add(removal)
            else:
                removal.commit()

    def _check_copy_source(self, path: str) -> None:
        """Raises `ValueError` if a copy of `path` would miss data that the transaction has written with `open`."""
        if changes := self._changes:
            bucket, name = self._split(path)
            if changes.closed_files(bucket, name) or changes.closed_files_below(bucket, name):
                raise ValueError(
                    f"{path!r} can't be copied or moved, because files written with open() are unreadable until their "
                    "transaction ends; write them with pipe(), or copy them after the transaction"
                )

    def _copy_blob(self, source: str, target: str) -> int | None:
        """Copies a blob. Returns the source's revision, or `None` if the source is an uncommitted file."""
        with self._read(source) as (blob, chunks):
            self._write(target, chunks)
            return blob.revision

    def _write(self, path: str, content: bytes | Iterable[bytes], if_absent: bool = False) -> None:
        bucket, name = self._split(path)
        if (changes := self._changes) is None:
            with os_errors(path, conflict=errno.EEXIST if if_absent else errno.ESTALE):
                bucket.put(name, content, if_absent=if_absent)
        elif if_absent and self._will_exist(path):
            raise os_error(errno.EEXIST, path)
        else:
            changes.write(bucket, name, chunks_of(content), if_absent)

    def rm_file(self, path: str) -> None:
        bucket, name = self._split(path)
        removal = Removal(bucket, name)
        changes = self._changes
        has_existed = bool(name) and (self._will_exist(path) if changes else removal.commit())
        if not has_existed:
            raise os_error(errno.EISDIR if self.isdir(path) else errno.ENOENT, path)
        if changes:
            changes.add(removal)
            changes.discard_closed(bucket, name)

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        path = stringify_path(path)
        given = path if isinstance(path, str) else list(path)
        refuse_ambiguous(self, given)

        # Only files need to be removed. A directory disappears with its last file.
        paths = self.expand_path(given, recursive=recursive, maxdepth=maxdepth)
        directories = {one for one in paths if recursive and self.isdir(one)}
        for one in paths:
            if one not in directories:
                self.rm_file(one)

        if maxdepth is None and (changes := self._changes):
            for directory in directories:
                changes.discard_closed_below(*self._split(directory))

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: dict[str, Any] | None = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        if "r" in mode:
            return super().open(path, mode, block_size, cache_options, compression, **options)

        # Add our own wrappers, because fsspec's wrappers don't signal to the blob whether it should be committed.
        codec = get_compression(self._strip_protocol(path), compression)
        text_options = {name: options.pop(name, None) for name in ("encoding", "errors", "newline")}
        binary_mode = mode if "b" in mode else mode.replace("t", "") + "b"
        file = super().open(path, binary_mode, block_size, cache_options, **options)
        if self._changes and not file.autocommit:
            file = Handle(file)

        try:
            if codec is not None:
                file = CompressedWriter(file, compr[codec](file, mode="w"))
            return file if "b" in mode else TextWriter(file, **text_options)
        except BaseException:
            file.discard()
            raise

    def _open(self, path: str, mode: str = "rb", **options: Any) -> BlobFile:
        if mode not in ("rb", "wb", "xb"):
            raise NotImplementedError(f"a blob is written whole, so it has no mode {mode!r}; use 'w' or 'x'")
        if mode == "xb" and self._will_exist(path):
            raise os_error(errno.EEXIST, path)

        file = BlobFile(self, path, mode, **options)
        if mode != "rb" and not file.autocommit and (changes := self._changes):
            changes.note_opened(*self._split(path), file)
        return file

    # These methods present the store with the open transaction's changes applied.

    @property
    def _changes(self) -> Changes | None:
        transaction = self._transaction
        if not self._intrans or transaction is None:
            return None
        changes: Changes = transaction.changes
        return None if changes.is_inherited else changes

    @property
    def _pending(self) -> dict[tuple[str, str], Draft | Removal]:
        return changes.latest if (changes := self._changes) else {}

    def _will_exist(self, path: str) -> bool:
        changes = self._changes
        return bool(changes and changes.closed_files(*self._split(path))) or self.isfile(path)

    def _is_removed(self, bucket: Bucket, name: str) -> bool:
        return isinstance(self._pending.get((bucket.name, name)), Removal)

    def _head(self, bucket: Bucket, name: str) -> Blob | Draft | None:
        change = self._pending.get((bucket.name, name))
        return None if isinstance(change, Removal) else change or bucket.head(name)

    def _list(self, bucket: Bucket, prefix: str) -> Iterator[Blob | Draft]:
        pending = self._pending.copy()
        for (bucket_name, name), change in pending.items():
            if bucket_name == bucket.name and name.startswith(prefix) and isinstance(change, Draft):
                yield change
        yield from (blob for blob in bucket.list(prefix) if (bucket.name, blob.name) not in pending)

    @contextmanager
    def _read(
        self, path: str, start: int = 0, end: int | None = None
    ) -> Iterator[tuple[Blob | Draft, Iterable[bytes]]]:
        bucket, name = self._split(path)
        change = self._pending.get((bucket.name, name))
        if isinstance(change, Draft):
            yield change, change.chunks(start, end)
            return

        with os_errors(path):
            download = bucket.get(name, start=start, end=end) if name and change is None else None
            if download is None:
                raise os_error(errno.ENOENT, path)
            with download:
                yield download.blob, download

    def _split(self, path: str) -> tuple[Bucket, str]:
        bucket, _, name = self._strip_protocol(path).partition("/")
        if not bucket:
            raise ValueError(f"the path {path!r} names no bucket; write kvblob://BUCKET/NAME")
        return self._kv.blobs(bucket), name


def _file_info(bucket: Bucket, blob: Blob | Draft) -> Info:
    return {
        "name": f"{bucket.name}/{blob.name}",
        "type": "file",
        "size": blob.size,
        "mtime": blob.modified,
        "sha256": blob.sha256.hex(),
        "revision": blob.revision,
    }


def _directory_info(path: str) -> Info:
    return {"name": path, "type": "directory", "size": 0}
