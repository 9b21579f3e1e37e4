"""The suites of other projects, on our adapters. `KV_SUITES` names the directory that fetch.py has filled."""

from left_out import pytest_collection_modifyitems

__all__ = ["pytest_collection_modifyitems"]
