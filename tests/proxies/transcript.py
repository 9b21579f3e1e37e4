"""Reads and judges the log of the Go example."""

import re
from datetime import UTC, datetime
from itertools import pairwise


class Transcript:
    def __init__(self, log: str) -> None:
        self.events = re.findall(r"^(\S+ \S+) (\w+) (\d+)\n", log, re.M)

    def numbers(self, verb: str) -> list[int]:
        return [int(number) for _, said, number in self.events if said == verb]

    def longest_pause(self, verbs: list[str], began: float, ended: float) -> float:
        """The longest part of this period in which none of these steps succeeded."""
        stamps = [stamp.replace("/", "-") for stamp, verb, _ in self.events if verb in verbs]
        times = [datetime.fromisoformat(stamp).replace(tzinfo=UTC).timestamp() for stamp in stamps]
        inside = sorted(time for time in times if began < time < ended)
        return max(later - earlier for earlier, later in pairwise([began, *inside, ended]))

    def violations(self, stored_count: int, stored_jobs: int) -> list[str]:
        """Compares the log of a program that has ended with what the cluster holds."""
        found = []
        if self.numbers("counted") != list(range(1, stored_count + 1)):
            found.append(f"the increments did not count from 1 to the stored {stored_count}")

        # The watch begins with the value of its time.
        seen = self.numbers("saw")
        if not seen or seen != list(range(seen[0], seen[0] + len(seen))):
            found.append("the watch skipped or repeated a change")

        published = self.numbers("published")
        if len(published) != stored_jobs:
            found.append(f"{len(published)} jobs were published, but {stored_jobs} were stored")
        if not set(self.numbers("worked")) <= set(published):
            found.append("the worker got a job that was never published")

        if any(later <= earlier for earlier, later in pairwise(self.numbers("locked"))):
            found.append("a fencing token did not grow")
        return found
