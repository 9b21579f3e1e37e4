"""Tells a worker which of its running jobs a `Group` has settled, which may know only their ids."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from weakref import WeakValueDictionary

# By the names of the topic and the group, and the job's id. An entry goes with its job.
settlements: WeakValueDictionary[tuple[tuple[str, str], str], threading.Event] = WeakValueDictionary()


def note_settled(names: tuple[str, str], ids: Iterable[str]) -> None:
    for name in ids:
        if settlement := settlements.get((names, name)):
            settlement.set()
