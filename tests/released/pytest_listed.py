"""A plugin of pytest that ends listed tests early. Most of them wait for minutes for something that never comes."""

import os

import pytest

LISTED_TEST_SECS_MAX = 30


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    listed = os.environ["KV_LISTED_TESTS"].splitlines()
    for item in items:
        name = item.nodeid.removeprefix("tests/")
        if name in listed or name.partition("[")[0] in listed:
            item.add_marker(pytest.mark.timeout(LISTED_TEST_SECS_MAX, func_only=True))
