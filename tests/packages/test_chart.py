"""The Helm chart: its variants before an API server, and the life of a cluster by the commands of the manual."""

import base64
import json
import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path

from control_plane import CORE, Json, api, api_server, control_plane
from kubelet import NETWORK, Pod, kubelet
from shell import IMAGE, PACKAGES, attempt, documented, run, succeeds, until

NODES = "-l app.kubernetes.io/component=node"
VARIANTS = [
    "replicas=3",
    "tls.enabled=false,onePerMachine=false,backup.url=s3://bucket/kv,backup.envSecret=s3,backup.options={--keep,3}",
    "replicas=5,clusterId=1234,storage.className=fast,env[0].name=KV_AUDIT,env[0].value=writes,nodeSelector.disk=ssd,"
    "imagePullSecrets[0].name=pull,tolerations[0].operator=Exists,podAnnotations.team=a,members=3,"
    "backup.url=/backup,backup.claim=b,backup.identitySecret=key,backup.restoreOptions=null",
    "ipv6=true,serviceAccount.create=true,backup.url=gs://bucket,backup.podLabels.identity=true,"
    "backup.serviceAccount.create=true,backup.serviceAccount.annotations.role=1,env[0].name=KV_WEIGHT,env[0].value=2",
]


def test_helm_and_the_api_server_accept_each_variant() -> None:
    validate = "kubectl create --dry-run=server --validate=strict --warnings-as-errors -f -"
    with api_server():
        for variant in VARIANTS:
            chart = f"packaging/chart --set 'image={IMAGE},{variant}'"
            run(f"helm lint --strict {chart}")
            manifests = run(f"helm template other {chart}")
            run(validate, manifests)
            run(validate, run(f"helm template {'k' * 52} {chart}"))
        assert "unknown field" in attempt(validate, manifests.replace("preStop", "beforeStop")).stderr
        assert "PodSecurity" in attempt(validate, manifests.replace("[ALL]", "[]")).stderr
    assert "set image" in attempt("helm template packaging/chart").stderr
    assert "at least 3" in attempt("helm template packaging/chart --set image=kv,replicas=2").stderr


def follow(heading: str, values: str = "") -> None:
    for _, command in documented(heading):
        command = command.replace("image=$IMAGE", f"image=$IMAGE{values}")
        # These two commands need a real kubelet.
        command = command.replace("kubectl logs -f", "kubectl wait --for condition=complete --timeout 1m")
        run(f"IMAGE={IMAGE}; " + re.sub(r"kubectl exec (\S+) --", r"podman exec \1", command))


def kv(arguments: str) -> str:
    return run(f"podman exec kv-0 kv {arguments}")


def members() -> dict[str, Json]:
    """The nodes by the names of their pods, once nothing moves any more."""
    kv("status --wait 4m --settled")
    nodes = json.loads(kv("node list -o json"))["nodes"]
    by_pod = {node["peer_address"].split(".")[0]: node for node in nodes}
    assert len(by_pod) == len(nodes) and all(node["replicas"] for node in nodes), nodes
    return by_pod


def may_evict(pod: str) -> bool:
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    return succeeds(f"kubectl create --raw '{CORE}/pods/{pod}/eviction?dryRun=All' -f - <<< '{eviction}'")


@contextmanager
def application() -> Iterator[None]:
    """A client of the service, whose calls must all succeed."""
    run(
        f"podman run -d --replace --name app {NETWORK} --user 0 --volume $PWD/certs:/c {IMAGE}"
        " kv --endpoints 'kv.default.svc:7101?tls=/c/ca.pem&cert=/c/user-admin.pem&key=/c/user-admin.key'"
        " bench --rate 20 --warm-up 0s --duration 1h -o json"
    )
    yield
    report = json.loads(run("podman kill --signal INT app >&2; podman wait app >&2; podman logs app"))
    assert report["errors"] == {} and report["operations"] > 0, report
    print(report["operations"], "calls; latency of puts in µs:", report["put"]["latency_micros"])


def rolling_restart(pods: list[Pod]) -> None:
    follow("Change settings")
    assert len(pods) == 6
    for pod in pods[:3]:
        assert (pod.hook_exit_code, pod.exit_codes) == (0, [0]), pod.name
        assert pod.seconds_unready_before_exit > 3, pod.name


def lost_volume(pods: list[Pod]) -> None:
    old, count = members()["kv-1"], len(pods)
    until("the budget allows an eviction", lambda: may_evict("kv-2"))
    follow("Replace a lost volume")
    assert not may_evict("kv-2")
    until("the new pod is ready", lambda: len(pods) > count and pods[-1].ready, 300)
    # Kubernetes may now take the next pod.
    run("podman exec kv-2 kv node can-stop")
    assert members()["kv-1"]["node"] != old["node"]


def stop_while_another_is_down(pods: list[Pod]) -> None:
    second = next(pod for pod in reversed(pods) if pod.name == "kv-2")
    run("kubectl cordon -l kubernetes.io/hostname; kubectl delete pod kv-1")
    assert "timed out" in attempt("kubectl delete pod kv-2 --timeout 15s").stderr
    run("kubectl uncordon -l kubernetes.io/hostname")
    until("the second pod has stopped", lambda: second.exit_codes)
    assert second.hook_exit_code == 0
    assert len(members()) == 3


def grow_and_shrink(pods: list[Pod]) -> None:
    count = len(pods)
    follow("Grow")
    assert len(members()) == 5
    follow("Shrink")
    assert sorted(members()) == ["kv-0", "kv-1", "kv-2"]
    assert len(pods) == count + 2, "scaling has restarted a pod"


def test_volumes_grow_without_a_restart() -> None:
    """No kubelet or resizer runs, so this checks only what the control plane is asked to do."""

    def field(objects: str, path: str) -> list[str]:
        return run(f"kubectl get {objects} -o jsonpath='{{..{path}}}'").split()

    def create_volume(name: str) -> None:
        spec = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "growing"}
        body = {"metadata": {"name": name}, "spec": spec | {"hostPath": {"path": str(Path(name).resolve())}}}
        api("/api/v1/persistentvolumes", "POST", body)

    # The garbage collector carries out `--cascade=orphan`.
    with control_plane("garbagecollector"):
        storage_class = {"metadata": {"name": "growing"}, "provisioner": "none", "allowVolumeExpansion": True}
        api("/apis/storage.k8s.io/v1/storageclasses", "POST", storage_class)
        for number in range(3):
            create_volume(f"growing{number}")
        run(f"helm install kv packaging/chart --set image={IMAGE},storage.className=growing")
        until("the claims are bound", lambda: field("pvc", "phase") == ["Bound"] * 3)
        until("the pods exist", lambda: field("statefulset kv", "updatedReplicas") == ["3"])
        pods = field(f"pods {NODES}", "metadata.uid")

        follow("Grow the volumes")
        assert field("pvc", "requests.storage") == ["40Gi"] * 3
        assert field("statefulset kv", "requests.storage") == ["40Gi"]
        until("the pods are adopted and up to date", lambda: field("statefulset kv", "updatedReplicas") == ["3"])
        assert field(f"pods {NODES}", "metadata.uid") == pods
        assert "Forbidden" in attempt("helm rollback kv").stderr


def claim_backups() -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    api(f"{CORE}/persistentvolumeclaims", "POST", {"metadata": {"name": "backups"}, "spec": spec})


def test_jobs_bring_deleted_keys_back() -> None:
    run(f"podman build -t {IMAGE} {PACKAGES}/image")
    with control_plane(), kubelet():
        follow("Install the chart")
        kv("put hello world")
        claim_backups()
        follow("Back up with a CronJob")
        kv("del --all-keys --yes")
        follow("Restore with a job")
        assert kv("get hello") == "world"


def test_the_manual_clears_values_that_an_upgrade_reuses() -> None:
    upgrade = "helm upgrade kv packaging/chart --reuse-values"
    (clear_options,) = (command for _, command in documented("Restore with a job") if command.startswith(upgrade))
    with api_server():
        run(f"helm install kv packaging/chart --set image={IMAGE},backup.url=s3://bucket/kv,init=false")
        plain = run("helm get manifest kv")
        run(f"{upgrade} --set 'clusterId=5d1c,backup.restoreOptions={{--at,5d1c}}'")
        assert run("helm get manifest kv").count("5d1c") == 2

        run(clear_options)
        run(f"{upgrade} --set clusterId=")
        assert run("helm get manifest kv") == plain


def failed_pods(job: str) -> int:
    return int(run(f"kubectl get job {job} -o jsonpath={{.status.failed}}") or 0)


def test_a_failed_backup_is_retried_unless_its_options_are_wrong() -> None:
    run(f"podman build -t {IMAGE} {PACKAGES}/image")
    values = f"image={IMAGE},tls.enabled=false,backup.url=/backup/kv,backup.claim=backups"
    with control_plane(), kubelet():
        claim_backups()
        # No node can be scheduled.
        run(f"helm install kv packaging/chart --set {values},resources.requests.cpu=100,init=false")
        run("kubectl create job early --from cronjob/kv-backup")
        until("the backup has failed twice", lambda: failed_pods("early") >= 2)
        run("helm upgrade kv packaging/chart --reuse-values --set resources.requests.cpu=1")
        run(f"kubectl delete pod {NODES}")
        until("the cluster is created", lambda: succeeds("podman exec kv-0 kv init"))
        run("kubectl wait --for condition=complete --timeout 4m job/early")

        run("helm upgrade kv packaging/chart --reuse-values --set 'backup.options={--kep,7}'")
        run("kubectl create job wrong --from cronjob/kv-backup")
        run("kubectl wait --for condition=failed --timeout 1m job/wrong")
        assert failed_pods("wrong") == 1


def scrape(pod: Pod, endpoint: Json) -> str:
    """Does what an endpoint of a PodMonitor asks of Prometheus."""

    def file(selector: Json) -> str:
        secret = api(f"{CORE}/secrets/{selector['name']}")
        Path(selector["key"]).write_bytes(base64.b64decode(secret["data"][selector["key"]]))
        return str(selector["key"])

    assert endpoint["scheme"] == "https"
    tls = endpoint["tlsConfig"]
    context = ssl.create_default_context(cafile=file(tls["ca"]["secret"]))
    context.load_cert_chain(file(tls["cert"]["secret"]), file(tls["keySecret"]))

    (port,) = (port["containerPort"] for port in pod.container["ports"] if port["name"] == endpoint["port"])
    connection = HTTPConnection(pod.address, port)
    with socket.create_connection((pod.address, port), timeout=10) as plain:
        connection.sock = context.wrap_socket(plain, server_hostname=tls["serverName"])
        connection.request("GET", endpoint["path"])
        return connection.getresponse().read().decode()


def test_a_cluster_on_ipv6_is_scraped_with_tls() -> None:
    run(f"podman build -t {IMAGE} {PACKAGES}/image")
    # This stands in for the definition that the Prometheus Operator installs, and checks no field.
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": "monitoring.coreos.com",
        "scope": "Namespaced",
        "names": {"kind": "PodMonitor", "plural": "podmonitors"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    definition = {"metadata": {"name": "podmonitors.monitoring.coreos.com"}, "spec": spec}
    with control_plane(), kubelet(ipv6=True) as pods:
        api("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "POST", definition)
        follow("Install the chart", values=",ipv6=true,serviceAccount.create=true")
        assert len(members()) == 3
        # The root of a pod is read-only.
        kv("man /tmp/man")

        follow("Scrape metrics")
        monitor = json.loads(run("kubectl get podmonitor kv -o json"))["spec"]
        (endpoint,) = monitor["podMetricsEndpoints"]
        assert len(pods) == 3
        for pod in pods:
            assert monitor["selector"]["matchLabels"].items() <= pod.metadata["labels"].items()
            assert "\nkv_ready 1\n" in scrape(pod, endpoint)


def waits_for_init(pod: str) -> bool:
    status = attempt(f"podman exec {pod} kv status")
    return "waiting for `kv init`" in status.stdout + status.stderr


def test_only_the_first_installation_creates_a_cluster() -> None:
    run(f"podman build -t {IMAGE} {PACKAGES}/image")
    install = f"helm install kv packaging/chart --set image={IMAGE},tls.enabled=false"
    install += ",stop.waitSeconds=1,stop.delaySeconds=0"
    with control_plane("garbagecollector"), kubelet():
        assert "kv init" not in run(f"{install} --wait --wait-for-jobs")
        assert len(members()) == 3
        kv("put hello world")
        run("helm upgrade kv packaging/chart --reuse-values")
        assert run("kubectl get jobs -o name") == ""

        # The claims outlive the release, and then lose their data.
        run("helm uninstall kv")
        until("the pods are gone", lambda: run("kubectl get pods -o name") == "")
        run("rm -r volume*/data")
        notes = run(install)
        assert run("kubectl get jobs -o name") == ""
        until("the nodes wait", lambda: all(waits_for_init(f"kv-{number}") for number in range(3)))

        (command,) = re.findall(r"kubectl exec -n default kv-0 -- kv (.+)", notes)
        kv(command)
        assert len(members()) == 3
        assert kv("scan") == ""


def test_the_life_of_a_cluster() -> None:
    run(f"podman build -t {IMAGE} {PACKAGES}/image")
    with control_plane(), kubelet() as pods:
        follow("Install the chart")
        assert {node["zone"] for node in members().values()} == {"a", "b", "c"}
        kv("bench --fill --prefix kept/ --keys 2000 --count 1")
        kept = kv("scan kept/ -o raw | sha256sum")
        assert kv("scan kept/ -o json | wc -l") == "2000"
        until("the service has its name", lambda: succeeds("grep ' kv.default' names"))

        with application():
            rolling_restart(pods)
        with application():
            lost_volume(pods)
        with application():
            stop_while_another_is_down(pods)
        with application():
            grow_and_shrink(pods)

        # All addresses change at once.
        run("kubectl delete pod --all; kubectl rollout status statefulset kv")
        assert len(members()) == 3
        assert kv("scan kept/ -o raw | sha256sum") == kept
        assert all(pod.exit_codes in ([], [0]) for pod in pods if pod.name < "kv-3"), "a node has crashed"
