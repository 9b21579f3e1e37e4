"""The tests that take too long for `.ci/run`. `.ci/long python` runs them."""

from left_out import pytest_collection_modifyitems

__all__ = ["pytest_collection_modifyitems"]
