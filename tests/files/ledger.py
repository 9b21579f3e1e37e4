"""Rule 2: each acknowledged write is there, unless an act could have destroyed it and kv has named the loss."""

import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from journal import Rule, Violation


@dataclass
class Write:
    # The checksum of the value, or None for a delete.
    value: int | None
    # None if the outcome is unknown. Such a write may take effect at any later time.
    acknowledged_at: float | None


class Ledger:
    """The writes of one client, which sends one at a time."""

    def __init__(self) -> None:
        self.writes: defaultdict[str, list[Write]] = defaultdict(list)
        self.acknowledged = 0
        self.lost_since = math.inf

    def add(self, key: str, write: Write) -> None:
        self.writes[key].append(write)
        self.acknowledged += write.acknowledged_at is not None

    def accept_loss(self, since: float, *, has_cause: bool) -> None:
        """kv has said that the writes since that time may be lost. That holds for the next check."""
        if not has_cause:
            raise Violation(Rule.WRITES, "kv names a loss, although no act could have destroyed a majority's data")
        self.lost_since = min(self.lost_since, since)

    def allowed(self, key: str, lost_since: float) -> set[int | None]:
        last = None
        possible = set()
        for write in self.writes[key]:
            if write.acknowledged_at is not None and write.acknowledged_at < lost_since:
                last = write.value
            else:
                possible.add(write.value)
        return possible | {last}

    def check(self, served: Mapping[str, int]) -> int:
        """Checks all that the cluster serves. Returns the number of keys that a named loss has really cost."""
        keys = sorted({*self.writes, *served})
        wrong = [key for key in keys if served.get(key) not in self.allowed(key, self.lost_since)]
        if wrong:
            raise Violation(Rule.WRITES, f"{len(wrong)} of {len(keys)} keys are silently lost or wrong: {wrong[:5]}")

        # What has survived the loss must stay from now on.
        lost = [key for key in keys if served.get(key) not in self.allowed(key, math.inf)]
        for key in lost:
            self.writes[key].append(Write(served.get(key), acknowledged_at=0))
        self.lost_since = math.inf
        return len(lost)
