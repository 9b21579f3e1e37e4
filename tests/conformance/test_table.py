"""Runs every row of `cases.toml` through every interface. All checks are here: the drivers only translate."""

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import cache
from typing import Any

import pytest
from drivers.base import Cluster, Driver, Failure
from drivers.commands import Cli, Playground
from drivers.grpc import Grpc
from drivers.http import Http
from drivers.python import Python
from drivers.remote import Rust, TypeScript
from store import Store
from table import ROWS, UNSUPPORTED, USERS, Row, hours

DRIVERS: dict[str, Callable[[Cluster, str], Driver]] = {
    "rust": lambda cluster, user: Rust(cluster.url(user)),
    "memory": lambda _cluster, _user: Rust("memory"),
    "python": Python,
    "typescript": TypeScript,
    "grpc": Grpc,
    "http": Http,
    "cli": Cli,
    "playground": Playground,
}

Connect = Callable[[str, str], tuple[Driver, Store]]


@pytest.fixture(scope="module")
def connect() -> Iterator[Connect]:
    """Starts the cluster. Yields a function that returns an interface's driver for a user, and the store behind it."""
    for variable in [name for name in os.environ if name.startswith("KV_")]:
        del os.environ[variable]

    drivers: list[Driver] = []
    with closing(Cluster(USERS)) as cluster:
        shared = Store(Rust(cluster.url("root")))

        @cache
        def driver_and_store(interface: str, user: str) -> tuple[Driver, Store]:
            driver = DRIVERS[interface](cluster, user)
            drivers.append(driver)
            return driver, Store(driver) if interface == "memory" else shared

        yield driver_and_store
        for driver in [*drivers, shared.driver]:
            driver.close()


@pytest.mark.parametrize("interface", DRIVERS)
@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_row(row: Row, interface: str, connect: Connect) -> None:
    if reason := row.obstacle(interface):
        pytest.skip(f"{interface}: {reason}")
    if difference := row.differs.get(interface):
        row = replace(
            row,
            result=difference.get("result"),
            error=difference.get("error"),
            changes=difference.get("changes", {}),
            says="",
        )

    driver, store = connect(interface, row.user)
    before = store.prepare(row.given)
    try:
        result = driver.call(row.operation, before.resolve(row.parameters))
    except Failure as failure:
        if row.error is None:
            raise
        assert (failure.kind, failure.outcome) == (row.error, "NotApplied"), failure.message
        assert row.says in failure.message
    else:
        assert row.error is None, f"the request succeeded with {result!r:.200}"
        assert as_in_table(row.operation, result) == row.result

    assert store.read().changes_since(before) == row.changes


def as_in_table(operation: str, result: Any) -> Any:
    """Converts a driver's result to the table's notation, which has `false` for something absent."""
    if operation in ("get", "ttl", "ack") and result is None:
        return False
    if operation == "transact":
        return [False if read is None else read for read in result] or None
    if operation == "watch":
        # A watch lists the keys of different shards in no particular order.
        return sorted(result)
    return hours(result) if operation == "ttl" else result


def test_rejected_requests_expect_no_changes() -> None:
    assert [row.name for row in ROWS if row.error and (row.changes or row.result is not None)] == []


@pytest.mark.parametrize("interface", DRIVERS)
def test_each_parameter_also_has_a_row_that_succeeds(interface: str) -> None:
    """Without such a row, a driver could pass because it misspells an option, which is `Invalid` too."""
    rows = [row for row in ROWS if not row.obstacle(interface)]
    used = {feature for row in rows for feature in row.features()}
    assert used - {feature for row in rows if not row.error for feature in row.features()} == set()


def test_each_exception_names_an_interface_and_a_reason() -> None:
    assert UNSUPPORTED.keys() == DRIVERS.keys()
    features = {feature for row in ROWS for feature in row.features()}
    assert {feature for missing in UNSUPPORTED.values() for feature in missing} - features == set()

    exceptions = [(interface, reason) for interface, missing in UNSUPPORTED.items() for reason in missing.values()]
    for row in ROWS:
        exceptions += row.cannot.items()
        exceptions += [(interface, difference["because"]) for interface, difference in row.differs.items()]
    assert [(interface, reason) for interface, reason in exceptions if interface not in DRIVERS or not reason] == []
