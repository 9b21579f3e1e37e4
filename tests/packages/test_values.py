"""What the chart renders for given values, and which values it refuses. These tests need only helm and kubectl."""

import json
import subprocess
from pathlib import Path

import pytest
from control_plane import Json
from shell import RELEASED, ROOT, attempt, run

CHART = ROOT / "packaging/chart"
BUCKET = {"url": "s3://bucket/kv"}
NIGHTLY, HOURLY = "0 2 * * *", "0 * * * *"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replaces the fixture that needs the packages."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KUBECONFIG", "/dev/null")


def template(values: Json, release: str, chart: Path = CHART) -> subprocess.CompletedProcess[str]:
    # Unlike --set, a file gives Helm every number as a float.
    return attempt(f"helm template {release} {chart} -f -", json.dumps({"image": "kv"} | values))


def render(values: Json, release: str = "kv", chart: Path = CHART) -> dict[str, Json]:
    """The objects by KIND/NAME, as Kubernetes reads their YAML."""
    rendered = template(values, release, chart)
    assert rendered.returncode == 0, rendered.stderr
    lines = run("kubectl patch --local -f - --type merge -p {} -o jsonpath='{@}{\"\\n\"}'", rendered.stdout)
    objects = map(json.loads, lines.splitlines())
    return {f"{found['kind']}/{found['metadata']['name']}": found for found in objects}


def refusal(values: Json, release: str = "kv") -> str:
    rendered = template(values, release)
    assert rendered.returncode != 0, f"{values} is accepted"
    return rendered.stderr


def pod(workload: Json) -> Json:
    job = workload["spec"].get("jobTemplate", workload)
    return dict(job["spec"]["template"])


def container(workload: Json) -> Json:
    return dict(pod(workload)["spec"]["containers"][0])


def variables(workload: Json) -> Json:
    return {entry["name"]: entry.get("value") for entry in container(workload)["env"]}


def test_numbers_keep_their_digits() -> None:
    number, digits = 100_000_000, "100000000"
    objects = render(
        {
            "env": [{"name": "KV_SPLIT_BYTES", "value": number}, {"name": "KV_READ_LEASE", "value": True}],
            "stop": {"waitSeconds": number, "delaySeconds": number},
            "storage": {"size": number, "className": number},
            "tls": {"nodeSecret": number, "adminSecret": number, "backupSecret": number},
            "podAnnotations": {"a": number},
            "nodeSelector": {"a": number},
            "backup": {
                "url": "/backup",
                "options": ["--bytes-per-second", number],
                "restoreOptions": ["--prefix", number],
                "claim": number,
                "envSecret": number,
                "identitySecret": number,
            },
        }
    )
    nodes = objects["StatefulSet/kv"]
    assert container(objects["CronJob/kv-backup"])["command"][-1] == digits
    assert digits in container(objects["CronJob/kv-restore"])["command"]
    assert container(nodes)["lifecycle"]["preStop"]["exec"]["command"][-1] == f"{digits}s"
    assert variables(nodes)["KV_SPLIT_BYTES"] == digits
    assert variables(nodes)["KV_READ_LEASE"] == "true"
    assert pod(nodes)["metadata"]["annotations"] == {"a": digits}
    assert pod(nodes)["spec"]["nodeSelector"] == {"a": digits}

    # Each of these is a text for Kubernetes.
    assert "e+" not in json.dumps(objects)
    assert f": {digits}" not in json.dumps(objects)


def test_the_job_that_creates_the_cluster_is_only_part_of_a_new_installation() -> None:
    job = render({"serviceAccount": {"name": "mine"}})["Job/kv-init"]
    assert "helm.sh/hook" not in json.dumps(job)
    assert pod(job)["spec"]["serviceAccountName"] == "mine"
    assert "app.kubernetes.io/component" not in pod(job)["metadata"]["labels"], "services would select it"

    assert "Job/kv-init" not in render({"init": False})
    assert "Job/kv-init" not in render({"clusterId": "5d1c"})
    assert "kind: Job" not in run(f"helm template kv {CHART} --set image=kv --is-upgrade")


def test_env_replaces_a_variable_of_the_chart() -> None:
    def entries(values: Json) -> list[Json]:
        return list(container(render({"clusterId": "5d1c", "ipv6": True} | values)["StatefulSet/kv"])["env"])

    pod_name, *own = entries({})
    overrides = [{"name": entry["name"], "value": "mine"} for entry in own]
    assert entries({"env": overrides}) == [pod_name, *overrides]
    assert entries({"env": overrides[:1]}) == [pod_name, *own[1:], overrides[0]]
    assert "remove POD from env" in refusal({"env": [pod_name]})


@pytest.mark.parametrize(
    "values", [{"clusterId": int("12" * 16)}, {"backup": BUCKET | {"restoreOptions": ["--at", int("98" * 8)]}}]
)
def test_an_id_that_has_lost_digits_as_a_number_is_refused(values: Json) -> None:
    assert "in quotes" in refusal(values)


@pytest.mark.parametrize("url", ["/backup/kv", "file:///backup/kv", "backup/kv"])
def test_a_directory_needs_a_claim(url: str) -> None:
    assert "set backup.claim" in refusal({"backup": {"url": url}})
    assert url in container(render({"backup": {"url": url, "claim": "b"}})["CronJob/kv-backup"])["command"]


@pytest.mark.parametrize("url", ["/backups", "/tmp/kv", "/backup/../kv", "file:///kv", "bucket/kv"])
def test_a_directory_lies_on_the_claim(url: str) -> None:
    assert "under /backup" in refusal({"backup": {"url": url, "claim": "b"}})


@pytest.mark.parametrize("length", [44, 45, 46, 52])
def test_the_names_of_a_long_release_fit(length: int) -> None:
    def cron_jobs(release: str) -> set[str]:
        objects = render({"backup": BUCKET}, release)
        return {found["metadata"]["name"] for found in objects.values() if found["kind"] == "CronJob"}

    release = "k" * length
    names = cron_jobs(release) | cron_jobs(release[:-1] + "2")
    assert len(names) == 6
    assert max(map(len, names)) <= 52
    assert (f"{release}-backup" in names) == (length <= 45), "a name that fits stays"


def test_a_release_whose_pods_or_services_can_have_no_name_is_refused() -> None:
    assert "52 characters" in refusal({}, "k" * 53)
    assert "dot" in refusal({}, "kv.prod")


def test_a_release_may_be_called_like_a_word_of_yaml() -> None:
    assert render({}, "no")["StatefulSet/no"]["metadata"]["labels"]["app.kubernetes.io/instance"] == "no"


@pytest.mark.parametrize(
    ("values", "key"),
    [
        ({"replica": 5}, "replica"),
        ({"members": 65}, "members"),
        ({"replicas": 3.5}, "replicas"),
        ({"stop": {"waitSeconds": "2m"}}, "waitSeconds"),
        ({"backup": BUCKET | {"option": ["--full"]}}, "option"),
        ({"backup": BUCKET | {"options": "--keep 7"}}, "options"),
        ({"env": {"KV_READ_LEASE": "true"}}, "env"),
    ],
)
def test_the_schema_names_a_wrong_value(values: Json, key: str) -> None:
    message = refusal(values)
    assert "schema" in message
    assert key in message


def test_the_schema_allows_what_other_charts_and_tools_add() -> None:
    render({"global": {"a": 1}, "enabled": True, "x-anchor": 1, "replicas": "5", "env": None, "resources": None})


def test_pods_keep_the_default_account_unless_they_are_given_one() -> None:
    def accounts(values: Json) -> tuple[list[str | None], Json]:
        objects = render({"backup": BUCKET} | values)
        workloads = ["StatefulSet/kv", "CronJob/kv-backup", "CronJob/kv-verify", "CronJob/kv-restore"]
        used = [pod(objects[name])["spec"].get("serviceAccountName") for name in workloads]
        created = [found["metadata"] for found in objects.values() if found["kind"] == "ServiceAccount"]
        return used, {account["name"]: account["annotations"] for account in created}

    role = {"create": True, "annotations": {"role": "backups"}}
    assert accounts({}) == ([None] * 4, {})
    assert accounts({"serviceAccount": {"name": "mine"}}) == (["mine"] * 4, {})
    assert accounts({"serviceAccount": role}) == (["kv"] * 4, {"kv": {"role": "backups"}})
    only_jobs = accounts({"backup": BUCKET | {"serviceAccount": role}})
    assert only_jobs == ([None] + ["kv-backup"] * 3, {"kv-backup": {"role": "backups"}})

    assert "create" in refusal({"serviceAccount": {"name": "mine", "annotations": {"role": "backups"}}})
    twice = {"serviceAccount": {"create": True, "name": "same"}}
    assert "same name" in refusal(twice | {"backup": BUCKET | twice})


def test_jobs_take_labels_but_never_those_of_nodes() -> None:
    job = render({"backup": BUCKET | {"podLabels": {"identity/use": True}}})["CronJob/kv-backup"]
    assert pod(job)["metadata"]["labels"]["identity/use"] == "true"
    assert "podLabels" in refusal({"backup": BUCKET | {"podLabels": {"app.kubernetes.io/component": "node"}}})


def test_a_monitor_without_tls_needs_no_secret() -> None:
    assert "PodMonitor/kv" not in render({})
    monitor = render({"tls": {"enabled": False}, "podMonitor": {"enabled": True}})["PodMonitor/kv"]
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    assert endpoint["scheme"] == "http"
    assert "tlsConfig" not in endpoint


@pytest.mark.parametrize(
    ("backup", "schedule"),
    [
        ({}, HOURLY),
        ({"options": ["--keep-hourly=48"]}, HOURLY),
        ({"options": ["--keep", 7]}, NIGHTLY),
        ({"options": []}, NIGHTLY),
        ({"options": None}, NIGHTLY),
        ({"schedule": "0 3 * * 0"}, "0 3 * * 0"),
    ],
)
def test_backups_are_hourly_only_if_they_are_kept_by_the_hour(backup: Json, schedule: str) -> None:
    assert render({"backup": BUCKET | backup})["CronJob/kv-backup"]["spec"]["schedule"] == schedule


def test_the_values_of_the_last_release_mean_what_they_meant() -> None:
    # `helm upgrade --reuse-values` puts the old defaults in place of the new ones, so all newer keys are missing.
    run(f"cp -r {CHART} chart; cp {RELEASED}/values.yaml chart")
    objects = render({"backup": BUCKET}, chart=Path("chart").resolve())
    assert objects["CronJob/kv-backup"]["spec"]["schedule"] == NIGHTLY
    assert container(objects["CronJob/kv-backup"])["command"][-2:] == ["--keep", "7"]
    assert objects["StatefulSet/kv"] == render({})["StatefulSet/kv"]


def test_probes_ask_only_the_node() -> None:
    # `kv status` fails while a restore keeps the cluster closed, and the restore has to reach the nodes.
    node = container(render({})["StatefulSet/kv"])
    paths = [node[f"{kind}Probe"]["httpGet"]["path"] for kind in ("startup", "liveness", "readiness")]
    assert paths == ["/health", "/health", "/ready"]
