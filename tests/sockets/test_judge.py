"""The judge accepts right histories, and names the rule that each wrong history breaks."""

import pytest
from judge import Event, Message, Room, judge

SUBSCRIBED = {"type": "subscribed", "room": "r", "reader": "bob"}
WATCHING = {"type": "watching", "watcher": "bob"}
HISTORY_LOST = WATCHING | {"type": "history_lost"}
SYNCED = WATCHING | {"type": "synced"}


def room(*partitions: str, max_messages: int | None = None) -> Room:
    """Each letter is a message of ada, and a dash is a message that is gone."""
    stored = {
        (partition, offset): Message("ada", value)
        for partition, values in enumerate(partitions)
        for offset, value in enumerate(values)
        if value != "-"
    }
    return Room([len(values) for values in partitions], stored, max_messages)


def failed(value: str, outcome: str) -> Event:
    return {"type": "publish", "room": "r", "user": "ada", "number": ord(value), "value": value, "outcome": outcome}


def acked(value: str, offset: int, partition: int = 0) -> Event:
    return failed(value, "Ok") | {"partition": partition, "offset": offset}


def got(value: str, offset: int, key: str = "ada") -> Event:
    return SUBSCRIBED | {"type": "message", "partition": 0, "offset": offset, "key": key, "value": value}


def dropped(count: int) -> Event:
    return SUBSCRIBED | {"type": "dropped", "partition": 0, "count": count}


def added(value: int, outcome: str = "Ok") -> Event:
    return {"type": "increment", "key": "n", "value": value, "outcome": outcome}


def saw(value: int, kind: str = "put") -> Event:
    return WATCHING | {"type": kind, "key": "n", "value": value}


AB = [acked("a", 0), acked("b", 1)]
ABC = [*AB, acked("c", 2)]
SHORT = room("--c", max_messages=1)

ROOMS: dict[str, tuple[Room, list[Event], set[str]]] = {
    "all is delivered": (room("ab"), [*AB, got("a", 0), got("b", 1)], set()),
    "an unknown publish comes late": (room("ba"), [failed("a", "Unknown"), acked("b", 0)], set()),
    "failed publishes are absent": (room(""), [failed("a", "Unknown"), failed("b", "NotApplied")], set()),
    "a drop is counted": (SHORT, [*ABC, got("a", 0), dropped(1), got("c", 2)], set()),
    "an acknowledged publish is absent": (room("a"), AB, {"lost", "count"}),
    "a room without a limit drops": (room("-b"), AB, {"lost"}),
    "a room drops too much": (room("--c", max_messages=2), ABC, {"lost"}),
    "a resend is stored": (room("aa"), [acked("a", 1), failed("b", "Unknown")], {"stored twice"}),
    "a resend is stored and dropped unseen": (SHORT, [acked("a", 1), acked("c", 2)], {"count"}),
    "a refused publish is stored": (room("a"), [failed("a", "NotApplied")], {"not applied", "count"}),
    "a message has no publisher": (room("x"), [failed("a", "Unknown")], {"invented"}),
    "acknowledgements have wrong offsets": (room("ba"), AB, {"differs"}),
    "a publish overtakes": (room("ba"), [acked("b", 0), acked("a", 1)], {"order"}),
    "a publisher changes partition": (room("a", "cb"), [AB[0], acked("b", 1, 1), failed("c", "Unknown")], {"order"}),
    "a reader skips": (room("ab"), [*AB, got("b", 1)], {"gap"}),
    "a reader repeats": (room("ab"), [*AB, got("a", 0), got("a", 0), got("b", 1)], {"repeat"}),
    "a reader gets nothing": (room("ab"), [*AB, SUBSCRIBED], {"behind"}),
    "a reader misses a partition": (room("a", "b"), [AB[0], failed("b", "Unknown"), got("a", 0)], {"behind"}),
    "a reader gets an uncommitted message": (room(""), [failed("a", "Unknown"), got("a", 0)], {"lost"}),
    "a reader gets another sender": (room("a"), [AB[0], got("a", 0, "eve")], {"differs"}),
    "a dropped message had another value": (SHORT, [*ABC, got("b", 0), dropped(1), got("c", 2)], {"differs"}),
    "a drop is too small": (SHORT, [*ABC, dropped(1), got("c", 2)], {"gap"}),
    "a drop covers a stored message": (SHORT, [*ABC, dropped(3)], {"false drop"}),
    "a drop passes the end": (SHORT, [*ABC, dropped(4)], {"false drop"}),
    "a drop is empty": (SHORT, [*ABC, dropped(0), dropped(2), got("c", 2)], {"false drop"}),
}

COUNTERS: dict[str, tuple[int, list[Event], set[str]]] = {
    "all is seen": (2, [added(1), added(2), saw(1), saw(2)], set()),
    "an unknown increment comes late": (3, [added(0, "Unknown"), added(1), added(3)], set()),
    "a loss is reported": (4, [saw(1), HISTORY_LOST, saw(3, "exists"), SYNCED, saw(4)], set()),
    "an increment counts twice": (2, [added(2), added(0, "Unknown")], {"counter"}),
    "an increment is lost": (1, [added(1), added(1)], {"counter", "count"}),
    "a counter falls back": (1, [added(0, "Unknown"), added(2)], {"counter"}),
    "a refused increment counts": (1, [added(0, "NotApplied")], {"count"}),
    "a watch skips": (2, [saw(2)], {"watch"}),
    "a watch repeats": (1, [saw(1), saw(1)], {"watch"}),
    "a watch shows an uncommitted value": (0, [saw(1)], {"watch"}),
    "a watch lists without a loss": (2, [saw(2, "exists")], {"watch"}),
    "a listing is older than an event": (2, [saw(1), saw(2), HISTORY_LOST, saw(1, "exists"), saw(2)], {"watch"}),
    "a watch invents a delete": (0, [saw(0, "delete")], {"watch"}),
    "a watch gets nothing": (1, [WATCHING], {"behind"}),
}


@pytest.mark.parametrize("case", ROOMS)
def test_rooms(case: str) -> None:
    stored, history, rules = ROOMS[case]
    assert {violation.rule for violation in judge(history, {"r": stored}, {}, may_fail=True)} == rules


@pytest.mark.parametrize("case", COUNTERS)
def test_counters(case: str) -> None:
    stored, history, rules = COUNTERS[case]
    assert {violation.rule for violation in judge(history, {}, {"n": stored}, may_fail=True)} == rules


@pytest.mark.parametrize(
    ("kind", "may_fail", "rules"),
    [("Timeout", True, []), ("Timeout", False, ["failed call"]), ("Denied", True, ["failed call"])],
)
def test_failed_calls(kind: str, may_fail: bool, rules: list[str]) -> None:
    history = [failed("a", "NotApplied") | {"kind": kind}]
    assert [violation.rule for violation in judge(history, {"r": room("")}, {}, may_fail)] == rules


@pytest.mark.parametrize(
    ("outcome", "max_messages", "may_fail", "rules"),
    [
        ("Unknown", 1, True, []),
        ("Unknown", 1, False, ["failed call"]),
        ("Unknown", None, True, ["failed call"]),
        ("NotApplied", 1, True, ["failed call"]),
    ],
)
def test_only_a_resend_to_a_limited_room_may_be_invalid(
    outcome: str, max_messages: int | None, may_fail: bool, rules: list[str]
) -> None:
    history = [failed("a", outcome) | {"kind": "Invalid"}]
    rooms = {"r": room("", max_messages=max_messages)}
    assert [violation.rule for violation in judge(history, rooms, {}, may_fail)] == rules
