"""The package and the tarball, on hosts that are containers of Debian with systemd."""

import json
import shlex
from collections.abc import Iterator

import pytest
from shell import PACKAGES, ROOT, attempt, documented, run, succeeds, until

HOSTS = {f"host{number}": f"10.77.0.1{number}" for number in (1, 2, 3)}


def on(host: str, command: str, user: str = "root") -> str:
    return run(f"podman exec {host} su - {user} -c {shlex.quote(command)}")


def follow(heading: str) -> None:
    for where, command in documented(heading):
        for host in HOSTS if where == "each" else [where]:
            on(host, command)


def unit(host: str, key: str) -> str:
    return on(host, f"systemctl show kv --value -p {key}")


def wait_for_boot(host: str) -> None:
    until(f"{host} has booted", lambda: succeeds(f"podman exec {host} systemctl is-system-running"))


@pytest.fixture
def hosts() -> Iterator[None]:
    run("podman network create --internal --disable-dns --subnet 10.77.0.0/24 hosts")
    for host, address in HOSTS.items():
        # Debian maps a host's own name to loopback.
        names = " ".join(f"--add-host {name}:{at}" for name, at in (HOSTS | {host: "127.0.1.1"}).items())
        run(f"cp -a {ROOT}/target/tools/debian /run/{host}; cp {PACKAGES}/kv[-_]* /run/{host}/root")
        # Without SYS_ADMIN, systemd would skip the sandbox of the units.
        run(
            f"podman run -d --name {host} --hostname {host} --network hosts --ip {address} {names} --dns 127.0.0.1"
            f" --systemd always --cap-add SYS_ADMIN --rootfs /run/{host} /sbin/init"
        )
        wait_for_boot(host)
    yield
    for host in HOSTS:
        run(f"podman exec {host} journalctl > {host}.log; podman rm --force --time 0 {host}; rm -r /run/{host}")


def start_cluster() -> None:
    for host in ("host2", "host3"):
        run(f"install -D -t /run/{host}/root/certs /run/host1/root/certs/{{ca.pem,node-{host}.*}}")
    follow("Start")


def check_as_ordinary_user() -> None:
    on("host1", "useradd -m -s /bin/bash ada")
    assert "world" in on("host1", "kv-server playground --execute 'put hello world; get hello'", "ada")
    for program, command in (("kv", "watch"), ("kv-server", "recover")):
        assert command in on("host1", f"man {program}", "ada")
        load = f". /usr/share/bash-completion/bash_completion; __load_completion {program}"
        function = f"$(complete -p {program} | grep -oP -- '-F \\K\\S+')"
        tab = f"COMP_WORDS=({program} {command[:3]}) COMP_CWORD=1; {function} {program} {command[:3]} {program}"
        assert on("host1", f"{load}; {tab}; echo $COMPREPLY", "ada") == command
    licences = on("host1", "zcat $(dirname $(command -v kv))/../share/doc/kv/CRATES.gz", "ada")
    assert "==== tokio " in licences and "Permission is hereby granted" in licences
    on("host1", "test -e /etc/kv/backup.env -a ! -r /etc/kv/backup.env", "ada")


def test_lintian_accepts_the_package() -> None:
    run(f"lintian --fail-on error,warning {PACKAGES}/*.deb")


def test_the_build_refuses_dynamic_programs() -> None:
    refused = attempt("cp /bin/true bin/kv; packaging/build --programs bin --out out")
    assert refused.returncode == 2 and "bin/kv is not static" in refused.stderr


def test_the_tarball_makes_a_cluster(hosts: None) -> None:
    follow("Install from the tarball")
    on(*documented("Install")[1])
    check_as_ordinary_user()
    start_cluster()


def test_a_scheduled_backup_brings_deleted_keys_back(hosts: None) -> None:
    follow("Install")
    start_cluster()
    assert "exit 7" in on("host2", "kv --endpoints 'host1:7101?tls=/etc/kv/ca.pem' get hello; echo exit $?")
    follow("Schedule backups")

    # Only the timer's backup has these keys. The timer makes up for a night that it seems to have missed.
    on("host1", "kv bench --fill --keys 2000 --count 1")
    before = on("host1", "kv scan bench/ | sha256sum")
    on("host1", "systemctl stop kv-backup.timer; touch -d '2 days ago' /var/lib/systemd/timers/stamp-kv-backup.timer")
    on("host1", "systemctl start kv-backup.timer")
    until("the timer has made a backup", lambda: on("host1", "journalctl -u kv-backup").count("Finished kv-") == 2)

    follow("Try a restore")
    assert on("host1", "kv scan bench/ | sha256sum") == before
    assert on("host1", "kv scan bench/ -o json | wc -l") == "2000"


def test_the_package_from_installation_to_purge(hosts: None) -> None:
    follow("Install")
    assert (unit("host1", "ActiveState"), unit("host1", "UnitFileState")) == ("inactive", "disabled")
    assert on("host1", "systemd-analyze verify /lib/systemd/system/kv* 2>&1") == ""
    check_as_ordinary_user()
    # Without packaging/resolver.c, this module crashes a static program.
    on("host1", "echo 'hosts: files myhostname dns' > /etc/nsswitch.conf")
    assert on("host1", "kv --endpoints unknown.localhost:7101 get hello; echo $?") == "5"

    # A node without settings is not restarted.
    on("host1", "! systemctl start kv")
    assert (unit("host1", "ExecMainStatus"), unit("host1", "SubState")) == ("2", "failed")

    drop_in = "/run/systemd/system/kv.service.d"
    for host in HOSTS:
        on(host, f"mkdir {drop_in}; printf '[Service]\nWatchdogSec=8' > {drop_in}/short.conf; systemctl daemon-reload")
    start_cluster()
    first = unit("host1", "MainPID")
    assert on("host1", f"stat -c %U /proc/{first}") == "kv"
    cluster = json.loads(on("host1", "kv status -o json"))["cluster"]
    on("host2", f"echo \"cluster_id = '{cluster}'\" >> /etc/kv/kv.toml")

    on("host2", "systemctl kill -s KILL kv")
    on("host3", "systemctl kill -s STOP kv")
    until("systemd has restarted both", lambda: unit("host2", "NRestarts") == unit("host3", "NRestarts") == "1")
    run("podman restart host3")
    wait_for_boot("host3")
    follow("Upgrade")

    # Neither an installation nor the watchdog restarts a healthy node.
    on("host1", "dpkg -i kv_*.deb && grep ^peers /etc/kv/kv.toml")
    assert unit("host1", "MainPID") == first
    assert on("host1", "kv get hello") == "world"

    on("host1", f"apt-get purge -y kv && test ! -e /proc/{first} -a -e /var/lib/kv/data/identity")
    assert on("host1", "find /etc/systemd -name 'kv*'") == ""
