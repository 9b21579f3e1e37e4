"""Notifies a worker when one of its running jobs is settled through a `Group`, which may only have the job's id."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from weakref import WeakValueDictionary

# Keyed by `((topic, group), job id)`. An entry is removed when its job is garbage collected.
settlements: WeakValueDictionary[tuple[tuple[str, str], str], threading.Event] = WeakValueDictionary()


def note_settled(names: tuple[str, str], ids: Iterable[str]) -> None:
    for name in ids:
        if settlement := settlements.get((names, name)):
            settlement.set()
