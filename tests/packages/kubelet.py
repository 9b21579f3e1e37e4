"""Plays the kubelet and the cluster's DNS: runs the scheduled pods in Podman, as their specifications say."""

import base64
import re
import shlex
import signal
import ssl
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from urllib.request import urlopen

from control_plane import CORE, Json, api
from shell import attempt, background, run

GATEWAY = "10.78.0.1"
IPV6_PREFIX = "fd78::"
NETWORK = f"--network pods --dns {GATEWAY} --dns-search cluster.local --dns-opt ndots:5"
# The kubelet's probes neither show nor check a certificate.
UNCHECKED = ssl._create_unverified_context()


class Pod:
    """A pod of one container, with an address that no other pod has had."""

    def __init__(self, pod: Json, number: int, ipv6: bool) -> None:
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        (self.container,) = self.spec["containers"]
        self.name: str = self.metadata["name"]
        self.number = number
        self.ipv6 = ipv6
        self.address = f"{IPV6_PREFIX}{number}" if ipv6 else f"10.78.0.{number}"
        self.deleted = Event()
        self.ready = False
        # For the tests to judge.
        self.exit_codes: list[int] = []
        self.hook_exit_code: int | None = None
        self.seconds_unready_before_exit = 0.0

    def environment(self) -> dict[str, str]:
        fields = {f"metadata.labels['{key}']": value for key, value in self.metadata["labels"].items()}
        fields["metadata.name"] = self.name
        values: dict[str, str] = {}
        for entry in self.container["env"]:
            if "valueFrom" in entry:
                values[entry["name"]] = fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
            else:
                values[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda name: values[name[1]], entry["value"])
        return values

    def volume(self, mount: Json) -> Path:
        name = mount["name"]
        (volume,) = (volume for volume in self.spec["volumes"] if volume["name"] == name)
        if secret := volume.get("secret"):
            path = Path(f"secrets/{self.number}/{name}")
            path.mkdir(parents=True)
            for file, text in api(f"{CORE}/secrets/{secret['secretName']}")["data"].items():
                (path / file).write_bytes(base64.b64decode(text))
                (path / file).chmod(secret["defaultMode"])
        elif "emptyDir" in volume:
            path = Path(f"empty/{self.number}/{name}")
            path.mkdir(parents=True)
            path.chmod(0o2777)
        else:
            claim = api(f"{CORE}/persistentvolumeclaims/{volume['persistentVolumeClaim']['claimName']}")
            path = Path(claim["spec"]["volumeName"])
            path.chmod(0o2775)
        if "subPath" in mount:
            run(f"mkdir -p {path}/{mount['subPath']}; chmod --reference {path} {path}/{mount['subPath']}")
            path /= mount["subPath"]
        run(f"chgrp -R {self.spec['securityContext']['fsGroup']} {path}")
        return path.resolve()

    def create(self) -> None:
        memory = self.container["resources"]["limits"]["memory"].removesuffix("i")
        words = [f"--env={name}={value}" for name, value in self.environment().items()]
        for mount in self.container.get("volumeMounts", []):
            mode = "ro" if mount.get("readOnly") else "rw"
            words += ["--volume", f"{self.volume(mount)}:{mount['mountPath']}:{mode}"]
        words += [self.container["image"], *self.container["command"]]
        address = f"--ip6 {self.address}" if self.ipv6 else f"--ip {self.address}"
        run(
            f"podman create --name {self.name} {NETWORK} {address} --memory {memory}"
            f" --read-only --read-only-tmpfs=false --cap-drop all --security-opt no-new-privileges {shlex.join(words)}"
        )

    def probe(self, kind: str) -> bool:
        probe = self.container[f"{kind}Probe"]
        get = probe["httpGet"]
        (port,) = (port["containerPort"] for port in self.container["ports"] if port["name"] == get["port"])
        host = f"[{self.address}]" if self.ipv6 else self.address
        url = f"{get['scheme']}://{host}:{port}{get['path']}"
        try:
            urlopen(url, timeout=probe["timeoutSeconds"], context=UNCHECKED).close()
        except OSError:
            return False
        return True

    def report(self, ready: bool, exit_code: int | None = None) -> None:
        conditions = [{"type": "Ready", "status": str(ready)}]
        status: Json = {"phase": "Running", "podIP": self.address, "conditions": conditions}
        if exit_code is not None:
            ended = {"terminated": {"exitCode": exit_code}}
            status["phase"] = "Failed" if exit_code else "Succeeded"
            status["containerStatuses"] = [{"name": self.container["name"], "state": ended}]
        api(f"{CORE}/pods/{self.name}/status", "PATCH", {"status": status})
        self.ready = ready

    def watch(self, process: subprocess.Popen[bytes]) -> None:
        """Probes until the container ends or the pod is deleted. Fails where a kubelet would kill."""
        kind, passed = "startup", time.monotonic()
        while not self.deleted.wait(1) and process.poll() is None:
            if self.probe(kind):
                kind, passed = "liveness", time.monotonic()
            probe = self.container[f"{kind}Probe"]
            assert time.monotonic() - passed < probe["periodSeconds"] * probe["failureThreshold"], (self.name, kind)
            if self.ready != (kind == "liveness" and self.probe("readiness")):
                self.report(not self.ready)

    def stop(self, process: subprocess.Popen[bytes]) -> None:
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        hook = shlex.join(self.container["lifecycle"]["preStop"]["exec"]["command"])
        self.hook_exit_code = attempt(f"podman exec {self.name} {hook} &>> {self.name}.log").returncode
        attempt(f"podman kill --signal TERM {self.name}")
        unready_since = None
        while process.poll() is None:
            assert time.monotonic() < deadline, f"{self.name} outlives its grace period"
            if not self.probe("readiness") and self.probe("liveness"):
                unready_since = unready_since or time.monotonic()
                self.seconds_unready_before_exit = time.monotonic() - unready_since
            time.sleep(0.2)

    def live(self, ending: Event) -> None:
        self.create()
        self.report(ready=False)
        # The pause before a restart grows.
        while not self.deleted.wait(10 * len(self.exit_codes)):
            with background(f"podman start --attach {self.name} &>> {self.name}.log") as process:
                if self.spec["restartPolicy"] == "Never":
                    while process.poll() is None and not self.deleted.wait(0.5):
                        pass
                    if not self.deleted.is_set():
                        self.report(ready=False, exit_code=process.returncode)
                    return
                self.watch(process)
                if ending.is_set():
                    return
                if process.poll() is None:
                    self.stop(process)
                self.exit_codes.append(process.returncode)
            self.report(ready=False)
        run(f"podman rm {self.name}")
        api(f"{CORE}/pods/{self.name}", "DELETE", {"gracePeriodSeconds": 0})


def dns_records() -> str:
    """The endpoints that Kubernetes publishes, as a hosts file. A service's name leads straight to its pods."""
    lines = []
    for part in api("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices")["items"]:
        service = part["metadata"]["labels"]["kubernetes.io/service-name"] + ".default.svc.cluster.local"
        for endpoint in part["endpoints"] or []:
            if endpoint["conditions"]["ready"]:
                own = f"{endpoint['hostname']}.{service}" if "hostname" in endpoint else ""
                lines.append(f"{endpoint['addresses'][0]} {service} {own}\n")
    return "".join(lines)


def supervise(pods: list[Pod], ending: Event, ipv6: bool) -> None:
    lives: dict[str, tuple[Pod, Future[None]]] = {}
    names = Path("names").resolve()
    dnsmasq = f"dnsmasq --no-daemon -C /dev/null --no-resolv --no-hosts --local=/#/ --addn-hosts {names}"
    with background(dnsmasq) as dns, ThreadPoolExecutor(16) as threads:
        # Like a cache, DNS lags: a pod starts before its name leads to it.
        records = [""] * 5
        try:
            while not ending.wait(1):
                for found in api(f"{CORE}/pods?fieldSelector=spec.nodeName!=")["items"]:
                    uid = found["metadata"]["uid"]
                    if uid not in lives:
                        pod = Pod(found, 100 + len(lives), ipv6)
                        lives[uid] = pod, threads.submit(pod.live, ending)
                        if pod.metadata["labels"].get("app.kubernetes.io/component") == "node":
                            pods.append(pod)
                    if "deletionTimestamp" in found["metadata"]:
                        lives[uid][0].deleted.set()
                records.append(dns_records())
                names.write_text(records.pop(0))
                dns.send_signal(signal.SIGHUP)
        finally:
            for pod, _ in lives.values():
                pod.deleted.set()
    for _, life in lives.values():
        life.result()


@contextmanager
def kubelet(ipv6: bool = False) -> Iterator[list[Pod]]:
    """Yields the growing list of the nodes' pods. Raises the failures of all pods when the block ends.

    With `ipv6`, names and probes lead only to IPv6 addresses. Pods still ask the name server by IPv4.
    """
    subnets = f"--subnet 10.78.0.0/24 --gateway {GATEWAY}"
    if ipv6:
        subnets += f" --subnet {IPV6_PREFIX}/64 --gateway {IPV6_PREFIX}1"
    run(f"podman network create --internal --disable-dns {subnets} pods")
    pods: list[Pod] = []
    ending = Event()
    with ThreadPoolExecutor() as threads:
        supervisor = threads.submit(supervise, pods, ending, ipv6)
        try:
            yield pods
        finally:
            ending.set()
            supervisor.result()
