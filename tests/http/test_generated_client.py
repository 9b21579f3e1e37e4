"""A client that the manual's command generates from the served description works with a real node."""

import io
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from launcher import ROOT, Cluster


class Generated:
    """The generated package. It exists only at run time, so its types can't be checked."""

    def __init__(self, url: str) -> None:
        self.client = import_module("kv_http").Client(url)
        self.models = import_module("kv_http.models")

    def call(self, operation: str, *path: str, body: Any = None, **parameters: Any) -> Any:
        if isinstance(body, bytes):
            body = import_module("kv_http.types").File(io.BytesIO(body))
        if body is not None:
            parameters["body"] = body
        return import_module(f"kv_http.api.{operation}").sync_detailed(*path, client=self.client, **parameters).parsed


@pytest.fixture(scope="module")
def kv(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Generated]:
    directory = tmp_path_factory.mktemp("client")
    (command,) = re.findall(r"^\$ (openapi-python-client .*)", (ROOT / "docs/http.md").read_text(), re.MULTILINE)

    with Cluster(1, "--shards 2 --http-data") as cluster, pytest.MonkeyPatch.context() as patch:
        cluster.until(lambda: cluster.kv("node list")["level"] >= 6)
        patch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
        words = command.replace("http://localhost:7301", cluster.url(1)).split()
        subprocess.run([*words, "--fail-on-warning"], cwd=directory, check=True)

        patch.syspath_prepend(directory)
        yield Generated(cluster.url(1))


@pytest.mark.parametrize("key", ["plain", "{a}/b c?d%#ä"])
def test_it_puts_gets_and_deletes(kv: Generated, key: str) -> None:
    value = bytes(range(256))
    revision = kv.call("keys.put_key", key, body=value, ttl="1h").revision
    assert kv.call("keys.get_key", key).payload.read() == value
    assert kv.call("keys.put_key", key, body=b"other", if_none_match="*").current == revision

    kv.call("keys.delete_key", key, if_match=f'"{revision}"')
    assert kv.call("keys.get_key", key).status == 404


def test_it_scans(kv: Generated) -> None:
    entries = [(f"scan//{number}", str(number)) for number in range(7)]
    for key, value in entries:
        kv.call("keys.put_key_by_query", key=key, body=value.encode())

    pages = [kv.call("keys.list_keys", prefix="scan/", limit=3)]
    while pages[-1].next_:
        pages.append(kv.call("keys.list_keys", prefix="scan/", limit=3, after=pages[-1].entries[-1].key))
    assert len(pages) == 3
    assert [(entry.key, entry.value) for page in pages for entry in page.entries] == entries


def test_it_reports_a_violated_bound(kv: Generated) -> None:
    assert kv.call("keys.increment_key", "seats", increment=2, at_most=2).value == 2
    assert kv.call("keys.increment_key", "seats", increment=-3, at_least=0).status == 412

    booking = kv.models.Transaction(increment=[kv.models.IncrementStep(key="seats", by=-3, at_least=0)])
    problem = kv.call("keys.transact", body=booking)
    assert problem.key == "seats"
    assert problem.value == 2


def test_it_transacts_and_consumes(kv: Generated) -> None:
    models = kv.models
    kv.call("topics.create_topic", "orders", groups="workers")
    kv.call("keys.increment_key", "stock", increment=5)
    order = models.Transaction(
        require=[models.RequireStep(key="order", revision="0")],
        get=[models.KeyStep(key="stock"), models.KeyStep(key="order")],
        put=[models.PutStep(key="order", value="lamp")],
        increment=[models.IncrementStep(key="stock", by="-1")],
        publish=[models.PublishStep(topic="orders", value="lamp")],
    )

    stock, absent = kv.call("keys.transact", body=order).reads
    assert stock.value == "5"
    assert absent is None
    assert kv.call("keys.transact", body=order).key == "order"

    (delivery,) = kv.call("topics.claim", "orders", group="workers", count=9).deliveries
    assert delivery.value == "lamp"
    assert kv.call("topics.acknowledge", "orders", group="workers", body=[delivery.id]).late == []
