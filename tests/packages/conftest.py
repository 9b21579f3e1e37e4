"""Each test gets a directory of its own, the tarball's programs, and an empty Podman."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from shell import PACKAGES, ROOT, run

# These need neither systemd nor the right to raise limits, so they also work inside a container.
CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=1024:1024"]
log_driver = "k8s-file"
base_hosts_file = "none"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
"""
STORAGE_CONF = """
[storage]
driver = "vfs"
runroot = "/run/containers"
graphroot = "{home}/storage"
"""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    path = f"{tmp_path}/bin:{os.environ['PATH']}"
    # No context, proxy or credential of the caller applies.
    for name in os.environ.keys() - {"PYTEST_CURRENT_TEST"}:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for name, text in {"CONTAINERS_CONF": CONTAINERS_CONF, "CONTAINERS_STORAGE_CONF": STORAGE_CONF}.items():
        Path(name).write_text(text.format(home=tmp_path))
        monkeypatch.setenv(name, str(tmp_path / name))
    run(f"tar -xzf {PACKAGES}/*.tar.gz --strip-components 1")
    run(f"mkdir target; ln -s {PACKAGES} target; ln -s {ROOT}/packaging")
    yield
    run("podman rm --all --force --time 0; podman system prune --all --force --volumes")
