"""What the acts may have done to one node. Only that excuses a refusal or a named loss."""

from dataclasses import dataclass
from pathlib import Path

# A start needs none of these, nor the `owner-` files in `log` and `checkpoints`.
DISPENSABLE = {"index", "runs", "limits", "lock"}


@dataclass
class Exposure:
    # Data may be gone for good.
    is_harmed: bool = False
    # Data may be left only in the process.
    needs_repair: bool = False
    # An older copy stands in for a file. No start can tell that, so the operator must wait for the repair.
    has_stale_file: bool = False
    is_disk_full: bool = False
    # At any time since the last start.
    was_disk_full: bool = False

    def lose_name(self, name: Path, *, is_running: bool) -> None:
        """A path within the data directory is deleted, renamed or replaced."""
        if DISPENSABLE.isdisjoint(name.parts[:1]) and not name.name.startswith("owner-"):
            self.needs_repair |= is_running
            self.is_harmed |= not is_running

    def lose_content(self, name: Path, *, is_running: bool) -> None:
        """A file is changed in place. A running node has all but its checkpoints in memory too."""
        self.lose_name(name, is_running=is_running and name.parts[0] != "checkpoints")

    def repaired(self) -> None:
        self.needs_repair = False
        self.has_stale_file = False

    def ended(self, status: int) -> None:
        """With status 0 a node says that its directory is whole."""
        self.is_harmed |= self.needs_repair and status != 0
        self.needs_repair = False
