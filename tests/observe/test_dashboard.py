"""The queries of the Grafana dashboard, against a Prometheus that scrapes real nodes."""

import json
import math
import re
import time
from string import Template
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
from launcher import ROOT, Cluster, Failure, free_address


@pytest.mark.parametrize("members", [1, 2])
def test_each_query_has_data_and_the_first_row_follows_an_outage(members: int) -> None:
    dashboard = json.loads((ROOT / "docs/grafana/kv.json").read_text())
    targets = {panel["title"]: panel.get("targets", []) for panel in dashboard["panels"]}

    def values(query: str, labels: list[str]) -> list[float]:
        query = Template(query).substitute({"job": "kv", "instance": ".*", "__rate_interval": "1m"})
        series = json.load(urlopen(f"http://{address}/api/v1/query?{urlencode({'query': query})}"))["data"]["result"]
        assert all(label in one["metric"] for one in series for label in labels), query
        return [float(one["value"][1]) for one in series]

    def first_row() -> list[list[float]]:
        return [values(panel[0]["expr"], []) for panel in list(targets.values())[:4]]

    with Cluster("abc", "--shards-per-node 0", members=members) as cluster:
        nodes = [node.http for node in cluster.nodes]
        job = {"job_name": "kv", "scrape_interval": "1s", "static_configs": [{"targets": nodes}]}
        configuration = cluster.directory / "prometheus.yml"
        configuration.write_text(json.dumps({"scrape_configs": [job]}))

        address = free_address()
        paths = [f"--config.file={configuration}", f"--storage.tsdb.path={cluster.directory}/prometheus"]
        prometheus = cluster.spawn("prometheus", ["prometheus", *paths, f"--web.listen-address={address}"])
        cluster.keep_busy(100, "load/")
        cluster.until(lambda: any("ready to receive web requests" in line for line in prometheus.log()))

        cluster.until(lambda: first_row() == [[0], [0], [1], [0]])
        cluster.kv("put", "taken", "")
        with pytest.raises(Failure):
            cluster.kv("put", "taken", "", "--if-absent")
        time.sleep(3)
        for target in (target for panel in targets.values() for target in panel):
            found = values(target["expr"], re.findall(r"{{(\w+)}}", target.get("legendFormat", "")))
            assert found and all(map(math.isfinite, found)), target
        for variable in dashboard["templating"]["list"][1:]:
            query, label = variable["query"].removeprefix("label_values(")[:-1].rsplit(", ", 1)
            assert len(values(query, [label])) == 3 * members
        cluster.kill(2, 3)
        # Without any leader the last node is not ready either.
        cluster.until(lambda: first_row() == [[3], [13], [0], [13]])
