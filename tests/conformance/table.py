"""Reads `cases.toml`, whose header describes the format."""

import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

HOUR_MS = 3_600_000


@dataclass(frozen=True)
class Row:
    """A request and its expected effect."""

    name: str
    operation: str
    parameters: dict[str, Any]
    given: list[dict[str, Any]]
    user: str = "root"
    result: Any = None
    error: str | None = None
    says: str = ""
    changes: dict[str, Any] = field(default_factory=dict)
    covers: list[str] = field(default_factory=list)
    cannot: dict[str, str] = field(default_factory=dict)
    differs: dict[str, dict[str, Any]] = field(default_factory=dict)

    def features(self) -> set[str]:
        """Returns what an interface must support to run this row, in the notation of the table's `unsupported`."""
        parameters = {f"{self.operation}.{name}" for name in self.parameters}
        return {self.operation, *parameters, *(["user"] if self.user != "root" else [])}

    def obstacle(self, interface: str) -> str | None:
        """Returns the table's reason why `interface` can't express this row, or `None` if it must run the row."""
        reasons = [reason for feature, reason in UNSUPPORTED[interface].items() if feature in self.features()]
        return reasons[0] if reasons else self.cannot.get(interface)


def expand(value: Any) -> Any:
    """Expands the table's abbreviations for long strings and lists."""
    match value:
        case str():
            return re.sub(r"<(\d+) bytes>", lambda size: "x" * int(size[1]), value)
        case dict():
            return {expand(name): expand(inner) for name, inner in value.items()}
        case list():
            return [expand(copy) for item in value for copy in copies(item)]
    return value


def copies(item: Any) -> list[Any]:
    """Repeats a list item that has `times`, and appends a different number to the key of each copy."""
    if not isinstance(item, dict) or "times" not in item:
        return [item]
    fields = {name: value for name, value in item.items() if name != "times"}
    return [{**fields, "key": f"{item['key']}{number}"} for number in range(item["times"])]


def milliseconds(duration: str) -> int:
    return int(duration.removesuffix("ms")) if duration.endswith("ms") else int(duration.removesuffix("h")) * HOUR_MS


def hours(ttl_ms: int) -> str:
    """Rounds a remaining TTL up to whole hours, so that it doesn't depend on the speed of the test."""
    return f"{-(-ttl_ms // HOUR_MS)}h" if ttl_ms else "none"


def read_rows(sections: dict[str, Any]) -> Iterator[Row]:
    for section, rows in sections.items():
        given = rows.pop("given", [])
        for name, fields in rows.items():
            [operation] = fields.keys() - Row.__dataclass_fields__.keys()
            parameters = fields.pop(operation)
            yield Row(f"{section}: {name}", operation, parameters, given, **fields)


_table = expand(tomllib.loads(Path(__file__).with_name("cases.toml").read_text(encoding="utf-8")))
UNSUPPORTED: dict[str, dict[str, str]] = _table.pop("unsupported")
USERS: dict[str, dict[str, list[str]]] = _table.pop("users")
ROWS = list(read_rows(_table))
