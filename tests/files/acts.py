"""What an operator, or a job of theirs, does to the files of one node. Each act records what it may have destroyed."""

import os
import re
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random

from cluster import Cluster
from machine import leave_free, tree
from moments import Moment
from nodes import Node

ROOT = Path()
# Within a data directory, these names are the operator's.
OPERATORS_NAMES = re.compile(r"set-aside|notes-|\.bak|\.old")


class Impossible(Exception):
    """The act finds nothing to work on."""


@dataclass
class Operator:
    """Does one act. A *name* is a path within the data directory. Each act returns what it has worked on."""

    cluster: Cluster
    node: Node
    moment: Moment
    random: Random

    def draw_name(self, fits: Callable[[Path], bool]) -> Path:
        """The file of the moment, or any other. All kinds of names are equally likely, however many each has."""
        home = self.node.home
        # A node makes its deleted directory anew, and opens it a moment later. While it is empty, nobody can tell
        # whether the node would follow it to another place.
        if not any(home.iterdir()):
            raise Impossible

        names = [path.relative_to(home) for path in tree(home) if fits(path)]
        names = [name for name in names if not OPERATORS_NAMES.search(str(name))]
        if self.random.random() < 0.7 and self.moment.file and self.moment.file in names:
            return self.moment.file
        if self.random.random() < 0.4 and ROOT in names:
            return ROOT

        kinds = defaultdict(list)
        for name in names:
            kinds[re.sub(r"(?<=index/).*|[-\d][-\da-f]*", "", str(name))].append(name)
        if not kinds:
            raise Impossible
        return self.random.choice(kinds[self.random.choice(sorted(kinds))])

    def lose_name(self, name: Path) -> None:
        self.node.exposure.lose_name(name, is_running=self.node.process is not None)

    def lose_content(self, name: Path) -> None:
        self.node.exposure.lose_content(name, is_running=self.node.process is not None)

    def move_away(self, name: Path) -> Path:
        moved = (self.node.home / name).rename(self.node.new_path("moved"))
        if name == ROOT:
            self.node.home = moved
        else:
            self.lose_name(name)
        return moved

    def remove(self, name: Path) -> None:
        """As `rm -rf`, which leaves a directory that gets new files meanwhile."""
        node = self.node
        path = node.home / name
        self.lose_name(name)
        if path.is_symlink():
            path.unlink()
            return

        removed = os.open(path, os.O_RDONLY)
        is_first_place_taken = node.home != node.home_at_start and os.path.lexists(node.home_at_start)
        shutil.rmtree(path, ignore_errors=True)
        if name == ROOT and os.fstat(removed).st_nlink == 0:
            # The node makes its directory anew where it was at the start.
            node.home = node.home_at_start
            node.is_displaced = is_first_place_taken
        os.close(removed)

    def make_substitute(self, name: Path, *, stays_outside: bool = False) -> Path:
        """Makes a copy of a file or directory, or one with the same names and other bytes, and protects it."""
        node = self.node
        original = node.home / name
        is_copy = self.random.random() < 0.5
        substitute = node.new_path("copy" if is_copy else "unrelated")
        copy(node, original, substitute)
        if not is_copy:
            self.scramble(substitute)
        node.give(substitute)

        if name == ROOT:
            self.cluster.foreign.seal(substitute)
        elif node.process and name.parts[0] != "index":
            node.exposure.has_stale_file |= is_copy
            # A node may take an exact copy in its directory for the original. Copies of the log don't stay exact.
            if not is_copy or stays_outside or name.parts[0] == "log":
                node.impostors += self.cluster.foreign.protect(substitute)
        return substitute

    def scramble(self, top: Path) -> None:
        keeps_sizes = self.random.random() < 0.5
        for path in filter(Path.is_file, tree(top)):
            size = path.stat().st_size
            path.write_bytes(self.random.randbytes(100))
            # A shorter file could get its old bytes by chance.
            if keeps_sizes and size >= 8:
                os.truncate(path, size)
        if top.is_dir():
            (top / "notes-0.txt").write_bytes(self.random.randbytes(100))

    def delete_file(self) -> str:
        name = self.draw_name(Path.is_file)
        (self.node.home / name).unlink()
        self.lose_name(name)
        return str(name)

    def delete_files(self) -> str:
        """As a clean-up job does, which leaves the directories."""
        name = self.draw_name(Path.is_dir)
        share = self.random.choice([0.3, 1])
        for path in filter(Path.is_file, tree(self.node.home / name)):
            if self.random.random() < share:
                path.unlink(missing_ok=True)
                self.lose_name(path.relative_to(self.node.home))
        return f"{share:.0%} of those below {name}"

    def delete_directory(self) -> str:
        """Also hits a directory that the node has only just made, since no node can follow a deleted one."""
        is_empty = not any(self.node.home.iterdir())
        name = ROOT if is_empty else self.draw_name(Path.is_dir)
        self.remove(name)
        return str(name)

    def truncate_file(self) -> str:
        name = self.draw_name(Path.is_file)
        path = self.node.home / name
        length = int(path.stat().st_size * self.random.choice([0, self.random.random()]))
        os.truncate(path, length)
        self.lose_content(name)
        return f"{name} to {length} bytes"

    def overwrite_file(self) -> str:
        """As `cp` onto the file does. The inode stays the node's, so rule 1 does not cover the new bytes."""
        self.node.make_room()
        name = self.draw_name(Path.is_file)
        with (self.node.home / name).open("r+b") as file:
            file.truncate()
            file.write(self.random.randbytes(100))
        self.lose_content(name)
        return str(name)

    def replace_file(self) -> str:
        with self.node.paused():
            name = self.draw_name(Path.is_file)
            substitute = self.make_substitute(name)
            substitute.rename(self.node.home / name)
        self.lose_name(name)
        return f"{name} by {substitute.name}"

    def rename_file(self) -> str:
        """As log rotation does."""
        name = self.draw_name(Path.is_file)
        (self.node.home / name).rename(self.node.home / f"{name}.old")
        self.lose_name(name)
        return str(name)

    def add_file(self) -> str:
        """Leaves a file beside one of the node's."""
        self.node.make_room()
        with self.node.paused():
            beside = self.draw_name(lambda path: path.is_file() and not path.is_relative_to(self.node.home / "index"))
            name = beside.with_name(self.random.choice([f"{beside.name}.bak", "notes-1.txt"]))
            (self.node.home / name).write_bytes(self.random.randbytes(100))
            self.cluster.foreign.protect(self.node.home / name)
        return str(name)

    def rename_directory(self) -> str:
        name = self.draw_name(Path.is_dir)
        return f"{name} to {self.move_away(name).name}"

    def swap_directory(self) -> str:
        with self.node.paused():
            name = self.draw_name(Path.is_dir)
            place = self.node.home / name
            substitute = self.make_substitute(name)
            moved = self.move_away(name)
            substitute.rename(place)
        return f"{name} to {moved.name}, and {substitute.name} into its place"

    def replace_directory(self) -> str:
        with self.node.paused():
            name = self.draw_name(Path.is_dir)
            substitute = self.make_substitute(name)
            place = self.node.home / name
            self.remove(name)
            substitute.rename(place)
        self.node.is_displaced |= place == self.node.home
        return f"{name} by {substitute.name}"

    def relink_directory(self) -> str:
        """Makes a directory's path a link to another directory."""
        with self.node.paused():
            name = self.draw_name(Path.is_dir)
            place = self.node.home / name
            substitute = self.make_substitute(name, stays_outside=True)
            if name == ROOT and self.node.data.is_symlink():
                place = self.node.data
                place.unlink()
            else:
                self.move_away(name)
            place.symlink_to(substitute)
        return f"{name} to {substitute.name}"

    def move_and_link(self) -> str:
        """Moves a directory, and leaves a link to it. Every path still leads to the same file."""
        with self.node.paused():
            name = self.draw_name(Path.is_dir)
            place = self.node.home / name
            moved = place.rename(self.node.new_path("moved"))
            place.symlink_to(moved)
        if name == ROOT:
            self.node.home = moved
        return f"{name} to {moved.name}"

    def copy_with_cp(self) -> str:
        target = self.begin_copy()
        copy(self.node, self.node.home, target)
        self.cluster.foreign.seal(target)
        return target.name

    def copy_with_links(self) -> str:
        target = self.begin_copy()
        subprocess.run(["cp", "-alL", self.node.home, target], capture_output=True)
        self.node.linked_copies.append(target)
        if not self.node.process:
            self.cluster.seal_linked_copies(self.node)
        return target.name

    def copy_with_tar(self) -> str:
        target = self.begin_copy()
        subprocess.run(["tar", "-chf", target, "-C", self.node.home, "."], capture_output=True)
        self.cluster.foreign.protect(target)
        return target.name

    def begin_copy(self) -> Path:
        """These files are copied in an instant. So the judge keeps them open, as the copy of large ones would."""
        if not self.node.home.exists():
            raise Impossible
        self.node.make_room()
        for part in ("log", "checkpoints"):
            self.cluster.foreign.begin_to_read(self.node.home / part)
        return self.node.new_path("backup")

    def fill_disk(self) -> str:
        if not self.cluster.has_own_disks:
            raise Impossible
        free_bytes = self.random.choice([0, 0, 8 << 10, 1 << 20, 20 << 20])
        with self.node.paused():
            leave_free(self.node.disk, free_bytes)
        self.node.exposure.is_disk_full = True
        self.node.exposure.was_disk_full = True
        return f"{free_bytes} bytes stay free"


def copy(node: Node, source: Path, target: Path) -> None:
    """Copies within the node's disk. A node can serve from a full one, on which the copy would have empty files."""
    node.make_room()
    # `cp` fails for each file that a running node deletes meanwhile, and copies the rest.
    subprocess.run(["cp", "-aL", "--sparse=always", source, target], capture_output=True)


Act = Callable[[Operator], str]

# Each act with its weight.
ACTS: dict[Act, int] = {
    Operator.delete_file: 8,
    Operator.delete_files: 3,
    Operator.delete_directory: 3,
    Operator.truncate_file: 2,
    Operator.overwrite_file: 1,
    Operator.replace_file: 2,
    Operator.rename_file: 2,
    Operator.add_file: 1,
    Operator.rename_directory: 3,
    Operator.swap_directory: 2,
    Operator.replace_directory: 1,
    Operator.relink_directory: 2,
    Operator.move_and_link: 1,
    Operator.copy_with_cp: 1,
    Operator.copy_with_links: 1,
    Operator.copy_with_tar: 1,
    Operator.fill_disk: 3,
}


def name_of(act: Act) -> str:
    return act.__name__.replace("_", " ")
