"""A plugin of pytest that ends listed tests early. Most of them wait for minutes for something that never comes."""

import os

import pytest


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    listed = os.environ["KV_LISTED_TESTS"].splitlines()
    patience_secs = int(os.environ["KV_LISTED_SECS"])
    for item in items:
        name = item.nodeid.removeprefix("tests/")
        if name in listed or name.partition("[")[0] in listed:
            item.add_marker(pytest.mark.timeout(patience_secs, func_only=True))
