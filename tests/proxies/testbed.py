"""Three hosts with TLS and users, and the manual's proxies. This process's network routes between the hosts."""

import ast
import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
ADDRESSES = {node: f"10.0.{node}.2" for node in (1, 2, 3)}
PROXY = "127.0.0.1:7100"


def manual_block(page: str, language: str) -> str:
    """The page's only block of this language."""
    (block,) = re.findall(rf"^```{language}\n(.*?)^```", (ROOT / "docs" / page).read_text(), re.S | re.M)
    return str(block)


def manual_options() -> dict[str, Any]:
    (options,) = re.findall(r"^options = (\[.*?^\])", (ROOT / "docs/other-languages.md").read_text(), re.S | re.M)
    service_config = repr(manual_block("other-languages.md", "json"))
    return dict(ast.literal_eval(options.replace("SERVICE_CONFIG", service_config)))


def until(what: str, holds: Callable[[], object]) -> None:
    end = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < end, f"waited a minute for {what}"
        time.sleep(0.2)


def shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def build_network() -> None:
    assert os.getpid() == 1, "start this with tests/proxies/run, or it would change the machine's own network"
    shell("mount -t tmpfs tmpfs /run; ip link set lo up; echo 1 >/proc/sys/net/ipv4/ip_forward")
    for node, address in ADDRESSES.items():
        shell(f"""
            ip netns add host{node}
            ip link add link{node} up type veth peer name eth0 netns host{node}
            ip address add 10.0.{node}.1/24 dev link{node}
            ip -n host{node} address add {address}/24 dev eth0
            ip -n host{node} link set eth0 up
            ip -n host{node} link set lo up
            ip -n host{node} route add default via 10.0.{node}.1
            echo {address} host{node} >>/run/hosts
        """)
    shell("mount --bind /run/hosts /etc/hosts")


class Testbed:
    def __init__(self, programs: Path, directory: Path) -> None:
        self.programs = programs
        self.directory = directory
        self.environment = {"PATH": os.environ["PATH"], "KV_CONTEXTS": "contexts.toml", "TZ": "UTC"}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.token = ""

    def found_cluster(self) -> None:
        hosts = "--host host1 --host host2 --host host3 --host proxy"
        self._run("kv-server", f"certificates certs {hosts}")
        for node in ADDRESSES:
            self.start_node(node)
        self.kv("init")
        self.kv("status --wait 60s")

        self.kv("auth enable")
        self.token = self.kv("user add app --write go/ --write topics/go-jobs/ --write crowd/").strip()

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()

    def launch(self, name: str, command: list[str], **environment: str) -> None:
        """Linux shares CPU time between sessions, so a process with its own is not starved by the callers."""
        with (self.directory / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                command,
                cwd=self.directory,
                env=self.environment | environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def _run(self, program: str, arguments: str) -> str:
        command = [str(self.programs / program), *arguments.split()]
        done = subprocess.run(command, cwd=self.directory, env=self.environment, capture_output=True, text=True)
        assert done.returncode == 0, f"{program} {arguments}: {done.stderr}"
        return done.stdout

    def kv(self, arguments: str) -> str:
        tls = "tls=certs/ca.pem&cert=certs/user-admin.pem&key=certs/user-admin.key"
        return self._run("kv", f"--endpoints host1:7101,host2:7101,host3:7101?{tls} --timeout 30s {arguments}")

    def start_node(self, node: int) -> None:
        host = f"host{node}"
        flags = f"""
            --peers host1:7201,host2:7201,host3:7201 --peer {host}:7201 --client {host}:7101 --http {host}:7301
            --tls-ca certs/ca.pem --tls-cert certs/node-{host}.pem --tls-key certs/node-{host}.key
            --data data/{node} --shards 3 --memory-bytes 1GiB
        """
        server = str(self.programs / "kv-server")
        self.launch(host, ["nsenter", f"--net=/run/netns/{host}", server, "serve", *flags.split()])

    def start_proxy(self, name: str) -> None:
        parts = [(self.directory / f"certs/node-proxy.{kind}").read_text() for kind in ("pem", "key")]
        (self.directory / "proxy.pem").write_text("".join(parts))

        configuration = manual_block("other-languages.md", name)
        file = self.directory / f"{name}.conf"
        if name == "haproxy":
            file.write_text(configuration)
            self.launch(name, ["haproxy", "-f", str(file)])
            return

        # Keeps nginx out of the system's directories.
        paths = "".join(
            f"{kind}_temp_path /run/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        )
        file.write_text(configuration.replace("http {", "http { access_log off; " + paths))
        directives = "daemon off; master_process off; pid /run/nginx.pid; error_log stderr info;"
        self.launch(name, ["nginx", "-e", "stderr", "-c", str(file), "-g", directives])

    def leaders(self) -> list[int]:
        shards = json.loads(self.kv("shard list -o json"))["shards"]
        return [shard["leader"] for shard in shards if shard["leader"] and shard["shard"] != 0]

    def cut_off(self, node: int, seconds: float) -> None:
        """Drops the packets between a node and the others. Callers and proxies still reach it."""
        own = ADDRESSES[node]
        others = [address for address in ADDRESSES.values() if address != own]
        rules = [rule for other in others for rule in (f"from {own} to {other}", f"from {other} to {own}")]

        shell("\n".join(f"ip rule add {rule} blackhole" for rule in rules))
        time.sleep(seconds)
        shell("\n".join(f"ip rule delete {rule} blackhole" for rule in rules))

    def freeze(self, node: int, seconds: float) -> None:
        self.processes[f"host{node}"].send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        self.processes[f"host{node}"].send_signal(signal.SIGCONT)

    def restart_all(self) -> None:
        """The rolling restart of docs/running.md."""
        for node in ADDRESSES:
            self.kv(f"node can-stop {node} --wait 60s")
            self.processes[f"host{node}"].terminate()
            self.processes[f"host{node}"].wait(60)
            # Long enough for a proxy to find the port closed.
            time.sleep(0.3)
            self.start_node(node)
            time.sleep(10)
