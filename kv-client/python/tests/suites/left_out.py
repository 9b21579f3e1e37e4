"""A plugin of pytest that applies `left_out.toml`. A test that it lists must fail, so the list can't go stale."""

import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

LEFT_OUT = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())


def pytest_collection_modifyitems(items):
    for item in items:
        for entry in LEFT_OUT["test"]:
            if any(fnmatchcase(item.nodeid, f"*{name}") for name in entry["names"]):
                item.add_marker(pytest.mark.xfail(reason=entry["reason"], strict=entry.get("strict", True)))
