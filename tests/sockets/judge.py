"""Compares the history of clients.mjs with the contents of the cluster, which `kv` has read from the nodes.

A room may have dropped old messages. For these, all acknowledgements and transcripts must agree with each other.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

Event = dict[str, Any]
# A partition and an offset.
Place = tuple[int, int]

# The errors that a fault may cause.
TEMPORARY = {"Unavailable", "Timeout", "Overloaded"}


class Message(NamedTuple):
    key: str
    value: str


class Violation(NamedTuple):
    rule: str
    detail: str


@dataclass
class Room:
    # The next offset of each partition.
    ends: list[int]
    stored: dict[Place, Message]
    # The number of messages that each partition keeps, if that is limited.
    max_messages: int | None = None


def grouped(events: Iterable[Event], field: str) -> defaultdict[Any, list[Event]]:
    """The events that have the field, by its value."""
    groups = defaultdict(list)
    for event in events:
        if field in event:
            groups[event[field]].append(event)
    return groups


def place_of(event: Event) -> Place:
    return event["partition"], event["offset"]


def check_count(name: str, count: int, writes: list[Event]) -> Iterator[Violation]:
    outcomes = Counter(write["outcome"] for write in writes)
    if not outcomes["Ok"] <= count <= outcomes["Ok"] + outcomes["Unknown"]:
        yield Violation("count", f"{name} has {count} after the outcomes {dict(outcomes)}")


def check_retention(name: str, room: Room) -> Iterator[Violation]:
    for partition, end in enumerate(room.ends):
        first = max(0, end - room.max_messages) if room.max_messages else 0
        for offset in range(first, end):
            if (partition, offset) not in room.stored:
                yield Violation("lost", f"{name} lacks offset {offset} of partition {partition}")


def check_contents(room: Room, publishes: list[Event], deliveries: list[Event]) -> Iterator[Violation]:
    """Each place has one message, each message has one place, and a publish that may have happened explains it."""
    known = dict(room.stored)
    for event in grouped(publishes, "outcome")["Ok"] + deliveries:
        place = place_of(event)
        message = Message(event.get("user") or event.get("key", ""), event["value"])
        if event["offset"] >= room.ends[event["partition"]]:
            yield Violation("lost", f"the room ends before {event}")
        elif known.setdefault(place, message) != message:
            yield Violation("differs", f"{known[place]} is at the place of {event}")

    outcomes = {Message(publish["user"], publish["value"]): publish["outcome"] for publish in publishes}
    for message, count in Counter(known.values()).items():
        if count > 1:
            yield Violation("stored twice", f"{message} is stored {count} times")
        if message not in outcomes:
            yield Violation("invented", f"nobody has published {message}")
        elif outcomes[message] == "NotApplied":
            yield Violation("not applied", f"{message} is stored")


def check_order(publishes: list[Event]) -> Iterator[Violation]:
    """A publish with an unknown outcome may still arrive after later ones, so only the others have an order."""
    for own in grouped(grouped(publishes, "outcome")["Ok"], "user").values():
        for earlier, later in pairwise(sorted(own, key=lambda publish: publish["number"])):
            if later["partition"] != earlier["partition"] or later["offset"] <= earlier["offset"]:
                yield Violation("order", f"{later} does not follow {earlier}")


def check_transcript(room: Room, events: list[Event]) -> Iterator[Violation]:
    """Messages and counts of dropped messages cover each offset once, in order."""
    cursors = [0] * len(room.ends)
    for partition, own in grouped(events, "partition").items():
        for event in own:
            cursor = cursors[partition]
            if event["type"] == "message":
                if event["offset"] != cursor:
                    yield Violation("gap" if event["offset"] > cursor else "repeat", f"{event} instead of {cursor}")
                cursors[partition] = event["offset"] + 1
                continue

            cursors[partition] += event["count"]
            last = cursors[partition] - 1
            if last < cursor or last >= room.ends[partition] or (partition, last) in room.stored:
                yield Violation("false drop", f"{event} at offset {cursor}")

    if any(cursor < end for cursor, end in zip(cursors, room.ends, strict=True)):
        yield Violation("behind", f"{events[0]['reader']} is at {cursors} of {room.ends} in {events[0]['room']}")


def check_room(name: str, room: Room, events: list[Event]) -> Iterator[Violation]:
    by_type = grouped(events, "type")
    yield from check_retention(name, room)
    yield from check_contents(room, by_type["publish"], by_type["message"])
    yield from check_order(by_type["publish"])
    yield from check_count(name, sum(room.ends), by_type["publish"])
    for transcript in grouped(events, "reader").values():
        yield from check_transcript(room, transcript)


def check_counter(key: str, stored: int, increments: list[Event]) -> Iterator[Violation]:
    """A counter has one writer, who adds 1. The increments are in the order of their calls."""
    last = 0
    most = 0
    for increment in increments:
        most += increment["outcome"] != "NotApplied"
        if increment["outcome"] == "Ok":
            if not last < increment["value"] <= min(most, stored):
                yield Violation("counter", f"{increment} after {last}, with at most {most}, and {stored} at the end")
            last = increment["value"]

    yield from check_count(key, stored, increments)


def check_watch(counters: dict[str, int], events: list[Event]) -> Iterator[Violation]:
    """A watch shows every value of every counter, unless it reports a loss and lists the counters anew."""
    seen: Counter[str] = Counter()
    is_listing = False
    for event in events:
        if event["type"] in ("watching", "history_lost", "synced"):
            is_listing = event["type"] == "history_lost"
            continue
        if event["type"] not in ("put", "exists"):
            yield Violation("watch", f"nobody has caused {event}")
            continue

        key = event["key"]
        step = event["value"] - seen[key]
        follows = step == 1 if event["type"] == "put" else is_listing and step >= 0
        if not follows or event["value"] > counters.get(key, 0):
            yield Violation("watch", f"{event} after {seen[key]}")
        seen[key] = event["value"]

    if lag := Counter(counters) - seen:
        yield Violation("behind", f"the watch of {events[0]['watcher']} lacks {dict(lag)}")


def is_oversized_resend(failure: Event, rooms: dict[str, Room]) -> bool:
    """A resent batch that exceeds a topic's limits isn't split, because its first attempt may still be stored."""
    is_rejected_resend = (failure["type"], failure["kind"], failure["outcome"]) == ("publish", "Invalid", "Unknown")
    return is_rejected_resend and rooms[failure["room"]].max_messages is not None


def judge(history: list[Event], rooms: dict[str, Room], counters: dict[str, int], may_fail: bool) -> list[Violation]:
    """All writes must have ended. Only the violation `behind` can pass as the history grows."""
    found: list[Violation] = []
    by_room = grouped(history, "room")
    for name, room in rooms.items():
        found += check_room(name, room, by_room[name])

    for key, increments in grouped(grouped(history, "type")["increment"], "key").items():
        found += check_counter(key, counters.get(key, 0), increments)
    for events in grouped(history, "watcher").values():
        found += check_watch(counters, events)

    for kind, failures in grouped(history, "kind").items():
        if not may_fail or kind not in TEMPORARY:
            unexpected = (failure for failure in failures if not (may_fail and is_oversized_resend(failure, rooms)))
            found += (Violation("failed call", str(failure)) for failure in unexpected)
    return found
