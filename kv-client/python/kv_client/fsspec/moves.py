"""Plans the source and destination of each file in a move.

fsspec implements a move by copying, and then deleting whatever the source argument matches at that point. That can
include the copy, or a file that was never copied. Moves are therefore planned and validated first.
"""

from __future__ import annotations

import errno
from typing import Any

from fsspec.spec import AbstractFileSystem


class _DryRun:
    """A file system proxy that only records copies, so that a move can resolve paths exactly as a copy does."""

    def __init__(self, files: AbstractFileSystem) -> None:
        self._files = files
        self.copies: list[tuple[str, str]] = []

    def cp_file(self, source: str, target: str) -> None:
        self._files._check_copy_source(source)
        if not self._files.isdir(source):
            self.copies.append((self._files._strip_protocol(source), self._files._strip_protocol(target)))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)


def refuse_ambiguous(files: AbstractFileSystem, given: str | list[str]) -> None:
    """Raises `ValueError` if an existing path is ambiguous, because as a glob pattern it matches different files.

    For example, fsspec treats the name `a[1]` as a pattern, and would delete or move `a1` instead.
    """
    paths = {files._strip_protocol(path) for path in ([given] if isinstance(given, str) else given)}
    for path in paths:
        # If `*` is the only special character, assume that the caller means a pattern.
        if ("[" in path or "?" in path) and files.exists(path):
            matches = set(files.glob(path))
            if path not in matches or matches - paths:
                raise ValueError(
                    f"{path!r} exists and is also a pattern, so nothing was changed; "
                    "use rm(glob.escape(path)), or mv([source], [target]) for each file"
                )


def plan_move(
    files: AbstractFileSystem, origin: str | list[str], goal: str | list[str], recursive: bool, maxdepth: int | None
) -> list[tuple[str, str]]:
    """Returns a `(source, target)` pair for each file that is not already at its destination."""
    if files._strip_protocol(origin) == files._strip_protocol(goal):
        return []

    are_pairs = isinstance(origin, list) and isinstance(goal, list)
    if are_pairs and len(origin) != len(goal):
        raise ValueError("the lists differ in length, so nothing was moved; give a target for each source")
    if not are_pairs:
        refuse_ambiguous(files, origin)

    # A copy would silently skip these directories.
    if are_pairs or not recursive:
        for path in origin if isinstance(origin, list) else [origin]:
            if files.isdir(path):
                raise OSError(errno.EISDIR, "nothing was moved; move a directory alone, with recursive=True", path)

    run = _DryRun(files)
    AbstractFileSystem.copy(run, origin, goal, recursive=recursive, maxdepth=maxdepth, on_error="raise")
    moves = [(source, target) for source, target in dict.fromkeys(run.copies) if source != target]

    taken = {source for source, _ in run.copies}
    for _, target in moves:
        if target in taken:
            raise ValueError(
                f"two files of this move need the path {target!r}, so nothing was moved; move them one at a time"
            )
        taken.add(target)
    return moves
