"""Schemathesis makes valid and invalid requests from the description, and a real node answers as described.

The variable EXAMPLES is the number of random requests for each operation. Boundary cases come on top.
"""

import os
import re
from collections.abc import Iterator
from typing import Any

import pytest
import requests
import schemathesis
from hypothesis import HealthCheck, settings, strategies
from launcher import ROOT, Cluster
from schemathesis.specs.openapi.checks import (
    allow_header_conformance,
    negative_data_rejection,
    positive_data_acceptance,
)

schemathesis.openapi.format("kv-duration", strategies.sampled_from(["30s", "45000ms", "1m"]))
DESCRIPTION = schemathesis.openapi.from_path(ROOT / "kv-server/src/api/http/openapi.json")
# Schemathesis waits for the end of each response.
STREAMS = ["watch", "subscribe", "pageEvents"]
# The keys of a topic that its timers write: all but its settings and messages.
TIMED_KEY = re.compile(r"topics/[^/]+/\{[^}]+\}(?!m/)")


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with Cluster(1, "--shards 2 --http-data --ui") as cluster:
        cluster.until(lambda: cluster.kv("node list")["level"] >= 6)
        assert requests.get(f"{cluster.url(1)}/v1/openapi.json").json() == DESCRIPTION.raw_schema, "build the server"
        yield cluster.url(1)


@pytest.fixture
def statuses(url: str) -> Iterator[set[int]]:
    """Makes the key and the topic of the description's examples. A test must then see its operation succeed."""
    requests.put(f"{url}/v1/keys/greeting", "1").raise_for_status()
    for topic in requests.get(f"{url}/v1/topics").json()["topics"]:
        requests.delete(f"{url}/v1/topics/{topic}").raise_for_status()
    requests.put(f"{url}/v1/topics/jobs?groups=workers").raise_for_status()
    requests.post(f"{url}/v1/topics/jobs", "job").raise_for_status()

    seen: set[int] = set()
    yield seen
    assert min(seen) < 300, "every request was refused, so no answer was compared with its schema"


@pytest.fixture
def delivery(url: str, statuses: set[int]) -> str:
    """The id of a delivery, which no generator can guess."""
    requests.post(f"{url}/v1/topics/jobs", "another").raise_for_status()
    return str(requests.post(f"{url}/v1/topics/jobs/claim?group=workers").json()["deliveries"][0]["id"])


def stored(url: str) -> set[tuple[str, int, bool]]:
    """Each key with its revision, and whether it can expire."""
    found = set()
    page: Any = {"next": "/v1/keys?keys_only"}
    while page["next"]:
        page = requests.get(url + page["next"]).json()
        for entry in page["entries"]:
            key = entry.get("key") or entry["key64"]
            if not TIMED_KEY.match(key):
                found.add((key, entry["revision"], "ttl_ms" in entry))
    return found


def names_an_input(detail: str, case: schemathesis.Case[Any]) -> bool:
    names = [parameter.name for parameter in case.operation.iter_parameters()]
    # A stored value that can't take an increment is no fault of any parameter.
    names += ["body", "counter"]
    if case.path == "/v1/transact":
        names += [
            "the field",
            "transaction",
            *DESCRIPTION.raw_schema["components"]["schemas"]["Transaction"]["properties"],
        ]
    return "parameter `" in detail or any(re.search(rf"\b{name}\b", detail) for name in names)


def has_bare_switch(case: schemathesis.Case[Any]) -> bool:
    switches = ["reverse", "keys_only", "with_ttl", "keep_ttl", "queue", "ordered", "dead"]
    return any((case.query or {}).get(name) in ("", [""]) for name in switches)


def adapt(case: schemathesis.Case[Any], delivery: str) -> None:
    """Fits a request to the node's state, without changing whether it fits the schema."""
    # The id of the description's example.
    if case.body == ["0-1-5c0e"]:
        case.body = [delivery]

    # A long poll would hold the test up, and a message that comes due would look like the write of a later request.
    query = case.query or {}
    for name, time in [("wait", "1ms"), ("delay", "1h")]:
        if re.search(r"\d", str(query.get(name))) and not isinstance(query[name], list | dict):
            query[name] = time

    # Boundary cases set all parameters at once. With both forms of one, the node would look at no other.
    for name in list(query):
        if query.get(f"{name}64") == "":
            del query[f"{name}64"]


@DESCRIPTION.exclude(operation_id=STREAMS).parametrize()
@settings(
    max_examples=int(os.environ.get("EXAMPLES", "20")),
    deadline=None,
    database=None,
    suppress_health_check=list(HealthCheck),
)
def test_operation(case: schemathesis.Case[Any], url: str, statuses: set[int], delivery: str) -> None:
    adapt(case, delivery)
    before = stored(url)
    response = case.call(base_url=url, timeout=90)
    statuses.add(response.status_code)

    # OpenAPI can't say that two parameters exclude each other, so the node may refuse a request that fits the schema.
    excluded: list[schemathesis.CheckFunction] = [positive_data_acceptance]
    if case.path == "/v1/keys":
        # Its methods depend on whether the query names a key.
        excluded.append(allow_header_conformance)
    if response.status_code == 413 or has_bare_switch(case):
        # Schemathesis does not count 413 as a refusal, nor `?reverse=` as true.
        excluded.append(negative_data_rejection)
    case.validate_response(response, excluded_checks=excluded)

    if response.status_code == 400:
        assert names_an_input(response.json()["detail"], case), response.text
    if response.status_code >= 400 and response.status_code != 424:
        after = stored(url)
        assert not after - before, f"{response.text} has written {after - before}"
        assert all(can_expire for _, _, can_expire in before - after), "a refused request has deleted"
