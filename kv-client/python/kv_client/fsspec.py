"""Blobs as files, for pandas and all else that uses fsspec.

    frame.to_csv("kvblob://reports/2027/january.csv", storage_options={"url": "kv://host1:7101,host2:7101"})

A path is `BUCKET/NAME`. A file appears whole when it is closed, or not at all. Directories are implied by names.
The mode `x` creates a file only if it is absent.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Any

from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from kv_client import Blob, Bucket, Conflict, Denied, Download, Upload
from kv_client._shared import client_for

Info = dict[str, Any]


class BlobFileSystem(AbstractFileSystem):
    """The protocol `kvblob`. The option `url` names the cluster; by default `KV_ENDPOINTS` does."""

    protocol = "kvblob"

    def __init__(self, url: str = "", **options: Any) -> None:
        super().__init__(**options)
        self._kv = client_for(url)

    def info(self, path: str, **_: Any) -> Info:
        bucket, name = self._split(path)
        with _os_errors(path):
            if name and (blob := bucket.head(name)) is not None:
                return _file_info(bucket, blob)

            # A bucket needs no creation, so it always exists.
            if name and bucket.list(f"{name}/").next() is None:
                raise _error(errno.ENOENT, path)
        return _directory_info(self._strip_protocol(path))

    # fsspec's own versions of these take any error for "no", so an outage would look like a missing file.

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
            raise _error(errno.EISDIR, path)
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
        """All that lies below a directory, sorted by name. It takes one listing, however deep the tree is."""
        bucket, name = self._split(path)
        prefix = f"{name}/" if name else ""
        found = {}
        with _os_errors(path):
            for blob in bucket.list(prefix):
                parts = blob.name.removeprefix(prefix).split("/")
                if withdirs:
                    for depth in range(1, len(parts))[:maxdepth]:
                        directory = f"{bucket.name}/{prefix}{'/'.join(parts[:depth])}"
                        found[directory] = _directory_info(directory)

                # Other programs may store a name that ends with a slash. No path can name it.
                if parts[-1] and (maxdepth is None or len(parts) <= maxdepth):
                    found[f"{bucket.name}/{blob.name}"] = _file_info(bucket, blob)
        return dict(sorted(found.items()))

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        if (start or 0) < 0 or (end or 0) < 0:
            with self.open(path, "rb", cache_type="none") as file:
                start, end, _step = slice(start, end).indices(file.size)
                file.seek(start)
                return bytes(file.read(max(end - start, 0)))

        with _os_errors(path):
            return self._download(path, start or 0, end).readall()

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **_: Any) -> None:
        bucket, name = self._split(path)
        with _os_errors(path, conflict=errno.EEXIST):
            bucket.put(name, value, if_absent=mode == "create")

    def cp_file(self, path1: str, path2: str, **_: Any) -> None:
        if self.isdir(path1):
            return
        bucket, name = self._split(path2)
        with _os_errors(path2), self._download(path1) as download:
            bucket.put(name, download)

    def rm_file(self, path: str) -> None:
        bucket, name = self._split(path)
        with _os_errors(path):
            has_existed = bool(name) and bucket.delete(name)
        if not has_existed:
            raise _error(errno.EISDIR if self.isdir(path) else errno.ENOENT, path)

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        # A directory goes with its last file.
        paths = self.expand_path(path, recursive=recursive, maxdepth=maxdepth)
        for file in [one for one in paths if not (recursive and self.isdir(one))]:
            self.rm_file(file)

    def _open(self, path: str, mode: str = "rb", **options: Any) -> BlobFile:
        if mode not in ("rb", "wb", "xb"):
            raise NotImplementedError(f"a blob is written whole, so it has no mode {mode!r}; use 'w' or 'x'")
        if mode == "xb" and self.isfile(path):
            raise _error(errno.EEXIST, path)
        return BlobFile(self, path, mode, **options)

    def _download(self, path: str, start: int = 0, end: int | None = None) -> Download:
        bucket, name = self._split(path)
        download = bucket.get(name, start=start, end=end) if name else None
        if download is None:
            raise _error(errno.ENOENT, path)
        return download

    def _split(self, path: str) -> tuple[Bucket, str]:
        bucket, _, name = self._strip_protocol(path).partition("/")
        if not bucket:
            raise ValueError(f"the path {path!r} names no bucket; write kvblob://BUCKET/NAME")
        return self._kv.blobs(bucket), name


class BlobFile(AbstractBufferedFile):
    """A blob that is read or written. A reader keeps to the revision that it has opened."""

    def __init__(self, fs: BlobFileSystem, path: str, mode: str, **options: Any) -> None:
        self._upload: Upload | None = None
        if mode == "rb":
            self.details = fs.info(path)
            if self.details["type"] != "file":
                raise _error(errno.EISDIR, path)
        super().__init__(fs, path, mode, **options)

    def _fetch_range(self, start: int, end: int) -> bytes:
        with _os_errors(self.path), self.fs._download(self.path, start, end) as download:
            if download.blob.revision != self.details["revision"]:
                raise OSError(errno.ESTALE, "the blob was replaced since it was opened; open it again", self.path)
            return bytes(download.readall())

    def _initiate_upload(self) -> None:
        bucket, name = self.fs._split(self.path)
        self._upload = bucket.upload(name, if_absent=self.mode == "xb")

    def _upload_chunk(self, final: bool = False) -> None:
        assert self._upload is not None
        with _os_errors(self.path, conflict=errno.EEXIST):
            self._upload.write(self.buffer.getvalue())
        if final and self.autocommit:
            self.commit()

    def commit(self) -> None:
        # A transaction of fsspec may commit a file that is still open.
        if not self.forced:
            self.close()
        if self._upload is not None:
            with _os_errors(self.path, conflict=errno.EEXIST):
                self._upload.commit()

    def discard(self) -> None:
        self.closed = True
        if self._upload is not None:
            self._upload.abort()
            self._upload = None

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None and self.writable():
            self.discard()
        self.close()

    def __del__(self) -> None:
        # fsspec would close the file, and so commit what a writer has left half done.
        self.discard()


@contextmanager
def _os_errors(path: str, conflict: int = errno.ESTALE) -> Iterator[None]:
    """Raises the errors that fsspec expects. All others stay as they are, so that nobody retries an unknown outcome."""
    try:
        yield
    except Denied as error:
        raise OSError(errno.EACCES, str(error), path) from error
    except Conflict as error:
        raise OSError(conflict, str(error), path) from error


def _error(number: int, path: str) -> OSError:
    # Python chooses the subclass by the number.
    return OSError(number, os.strerror(number), path)


def _file_info(bucket: Bucket, blob: Blob) -> Info:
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
