"""The manual's scrape configuration, the labels of the alert rules, and what `kv audit` lists."""

import json
import re
import shutil
from urllib.parse import urlencode

from launcher import ROOT, Cluster, fetch, free_address, output

RULES = ROOT / "docs/alerts/alerts.yml"


def test_prometheus_scrapes_a_node_with_authentication_and_loads_the_rules() -> None:
    manual = (ROOT / "docs/observing.md").read_text()
    (configuration,) = re.findall(r"```yaml\n(.*?)```", manual, re.DOTALL)
    (certificate_options,) = re.findall(r"^\$ kv-server certificates certs (.*)", manual, re.MULTILINE)
    (add_user,) = re.findall(r"^\$ kv (user add .*)", manual, re.MULTILINE)

    with Cluster(1, "--shards 1", secure=True) as cluster:
        cluster.kv("auth enable")
        output(cluster.server, "certificates", cluster.directory, *certificate_options.split())
        cluster.kv(add_user)

        shutil.copy(RULES, cluster.directory)
        file = cluster.directory / "prometheus.yml"
        file.write_text(re.sub(r"targets: .*", f'targets: ["{cluster.node(1).http}"]', configuration))
        address = free_address()
        paths = [f"--config.file={file}", f"--storage.tsdb.path={cluster.directory}/prometheus"]
        cluster.spawn("prometheus", ["prometheus", *paths, f"--web.listen-address={address}"])

        query = urlencode({"query": 'kv_ready{job="kv",cluster="prod"}'})
        cluster.until(lambda: "kv_ready" in fetch(address, f"/api/v1/query?{query}"))
        (group,) = json.loads(fetch(address, "/api/v1/rules"))["data"]["groups"]
        assert len(group["rules"]) == RULES.read_text().count("- alert:")


def test_each_rule_keeps_the_labels_that_identify_a_cluster() -> None:
    expressions = re.findall(r"expr: (.*?)\n +(?:for|labels):", RULES.read_text(), re.DOTALL)
    assert len(expressions) == RULES.read_text().count("- alert:")
    for expression in expressions:
        assert not re.search(r"\b(sum|min|max|avg|count|group) ?\(", expression), expression
        for labels in re.findall(r"\b(?:by|on) ?\((.*?)\)", expression):
            assert labels.startswith("job, namespace, cluster"), expression


def test_kv_audit_lists_settings_only_with_authentication() -> None:
    assert "## Audit\n\nWith authentication on, `kv audit`" in (ROOT / "docs/security.md").read_text()

    cluster = Cluster(1, "--shards 1", secure=True)
    log = cluster.directory / "audit.jsonl"
    cluster.flags += f" --audit-log {log}"
    with cluster:
        cluster.until(lambda: cluster.kv("node list")["level"] >= 5)
        cluster.kv("user add early --monitor")
        cluster.kv("config set repair-minutes 21")
        cluster.kv("auth enable")
        cluster.kv("config set repair-minutes 22")

        events = json.dumps(cluster.kv("audit"))
        assert "early" in events
        assert "repair-minutes to 21" not in events
        assert "repair-minutes to 22" in events
        cluster.until(lambda: "repair-minutes to 21" in log.read_text())
