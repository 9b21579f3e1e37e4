"""Rule 1: no byte that the node did not write is changed or removed.

The judge holds each foreign file open. So a node may move one out of its way, as long as the file keeps some name.
"""

import os
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from journal import Rule, Violation
from machine import tree


class Held:
    """An open file or directory."""

    def __init__(self, path: Path) -> None:
        self.descriptor = os.open(path, os.O_RDONLY)
        self.handle = Path(f"/proc/self/fd/{self.descriptor}")
        self.path = path
        self.first = os.fstat(self.descriptor)

    def damage(self) -> str | None:
        raise NotImplementedError


class ForeignFile(Held):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.checksum = self.read_checksum()

    def read_checksum(self) -> int:
        checksum = 0
        with self.handle.open("rb") as file:
            while piece := file.read(1 << 16):
                checksum = zlib.crc32(piece, checksum)
        return checksum

    def damage(self) -> str | None:
        now = self.handle.stat()
        if now.st_nlink == 0:
            return "was removed or replaced"

        # Copies of the log are too large to read at each check.
        is_unwritten = (now.st_size, now.st_mtime_ns) == (self.first.st_size, self.first.st_mtime_ns)
        if is_unwritten and now.st_size > 1 << 16:
            return None
        return None if self.read_checksum() == self.checksum else "was changed"


class ForeignDirectory(Held):
    """A directory outside the node's own, in which no name may come or go."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.names = set(tree(self.handle))

    def damage(self) -> str | None:
        different = self.names ^ set(tree(self.handle))
        return f"has gained or lost {min(different).relative_to(self.handle)}" if different else None


class FileBeingRead(Held):
    """A file of the node that a slow copy has opened. The node may delete it."""

    def damage(self) -> str | None:
        return "was cut short under its reader" if self.handle.stat().st_size < self.first.st_size else None


class Foreign:
    """All that the nodes must leave alone."""

    def __init__(self) -> None:
        self.held: list[Held] = []

    def protect(self, top: Path) -> list[Held]:
        """Protects the files at or below a path, except for the cache `index`."""
        paths = [path for path in tree(top) if path.is_file() and "index" not in path.relative_to(top).parts]
        files: list[Held] = [ForeignFile(path) for path in paths]
        self.held += files
        return files

    def seal(self, directory: Path) -> None:
        self.protect(directory)
        self.held.append(ForeignDirectory(directory))

    def begin_to_read(self, top: Path) -> None:
        for path in filter(Path.is_file, tree(top)):
            with suppress(FileNotFoundError):
                self.held.append(FileBeingRead(path))

    def release(self, released: list[Held]) -> None:
        for held in set(released) & set(self.held):
            self.held.remove(held)
            os.close(held.descriptor)

    def check(self) -> None:
        for held in self.held:
            if damage := held.damage():
                raise Violation(Rule.FOREIGN, f"{held.path} {damage}")

    @contextmanager
    def operator_at_work(self) -> Iterator[None]:
        """What the operator destroys within this block is not the node's fault."""
        self.check()
        earlier = list(self.held)
        try:
            yield
        finally:
            self.release([held for held in earlier if held in self.held and held.damage()])
