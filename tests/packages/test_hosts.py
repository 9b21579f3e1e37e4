"""The package and the tarball, on hosts that are containers of Debian with systemd."""

import json
import os
import re
import shlex
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from shell import PACKAGES, RELEASED, ROOT, attempt, documented, run, succeeds, until

HOSTS = {f"host{number}": f"10.77.0.1{number}" for number in (1, 2, 3)}
HOURLY, NIGHTLY = ["*-*-* *:00:00"], ["*-*-* 02:00:00 UTC"]
RUST_HOMES = shlex.join(
    ["env", *(f"{name}={os.environ[name]}" for name in ["HOME", "CARGO_HOME", "RUSTUP_HOME"] if name in os.environ)]
)


def on(host: str, command: str, user: str = "root") -> str:
    return run(f"podman exec {host} su - {user} -c {shlex.quote(command)}")


def follow(heading: str) -> None:
    for where, command in documented(heading):
        for host in HOSTS if where == "each" else [where]:
            on(host, command)


def unit(host: str, key: str, name: str = "kv") -> str:
    return on(host, f"systemctl show {name} --value -p {key}")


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
    assert "For Zstandard software" in licences
    on("host1", "test -e /etc/kv/backup.env -a ! -r /etc/kv/backup.env", "ada")


def check_backups_of_a_new_installation() -> None:
    assert on("host1", "stat -c '%U:%G %a' /var/lib/kv-backup") == "kv:kv 700"
    assert schedule() == HOURLY


def schedule() -> list[str]:
    return re.findall("OnCalendar=(.*?) ;", unit("host1", "TimersCalendar", "kv-backup.timer"))


def set_for_backups(line: str) -> None:
    on("host1", f"echo {shlex.quote(line)} >> /etc/kv/backup.env; systemctl daemon-reload")


def test_lintian_accepts_the_package() -> None:
    run(f"lintian --fail-on error,warning {PACKAGES}/*.deb")


def test_the_package_depends_on_the_authorities_of_object_stores() -> None:
    assert "ca-certificates" in run(f"dpkg-deb --field {PACKAGES}/*.deb Depends").split(", ")


def test_the_build_refuses_dynamic_programs() -> None:
    refused = attempt("cp /bin/true bin/kv; packaging/build --programs bin --out out")
    assert refused.returncode == 2 and "bin/kv is not static" in refused.stderr


def test_the_build_takes_programs_without_kv_test() -> None:
    # The test's own home has neither a toolchain nor the crates, whose licences the build collects.
    built = attempt(f"rm -f bin/kv-test; {RUST_HOMES} packaging/build --programs bin --out out --no-wheels --no-npm")
    assert built.returncode == 0, built.stderr
    assert "kv-test is left out" in built.stderr
    for listing in [run("tar -tzf out/*.tar.gz"), run("dpkg-deb --contents out/*.deb")]:
        assert sorted(re.findall(r"/bin/(.+)", listing)) == ["kv", "kv-server"]


def test_the_tarball_makes_a_cluster(hosts: None) -> None:
    follow("Install from the tarball")
    on(*documented("Install")[1])
    check_as_ordinary_user()
    check_backups_of_a_new_installation()
    start_cluster()


def finished_backups() -> int:
    return on("host1", "journalctl --sync; journalctl -u kv-backup").count("Finished kv-")


def test_a_scheduled_backup_brings_deleted_keys_back(hosts: None) -> None:
    follow("Install")
    start_cluster()
    assert "exit 7" in on("host2", "kv --endpoints 'host1:7101?tls=/etc/kv/ca.pem' get hello; echo exit $?")
    follow("Schedule backups")

    # Only the timer's backup has these keys. The timer makes up for a run that it seems to have missed.
    on("host1", "systemctl stop kv-backup.timer kv-backup")
    earlier = finished_backups()
    on("host1", "kv bench --fill --keys 2000 --count 1")
    before = on("host1", "kv scan bench/ -o raw | sha256sum")
    on("host1", "touch -d '2 days ago' /var/lib/systemd/timers/stamp-kv-backup.timer")
    on("host1", "systemctl start kv-backup.timer")
    until("the timer has made a backup", lambda: finished_backups() > earlier)

    follow("Try a restore")
    assert on("host1", "kv scan bench/ -o raw | sha256sum") == before
    assert on("host1", "kv scan bench/ -o json | wc -l") == "2000"


def test_frequent_backups_take_the_place_of_the_timer(hosts: None) -> None:
    follow("Install")
    start_cluster()
    follow("Schedule backups")
    follow("Back up every ten seconds")

    for value in ("first", "second"):
        on("host1", f"kv put latest {value}")
        read = f"podman exec host1 kv backup get /var/lib/kv-backup latest | grep -q {value}"
        until("a backup has the value", partial(succeeds, read))

    earlier = finished_backups()
    on("host1", "! systemctl start kv-backup")
    on("host1", "systemctl stop kv-backup")
    assert finished_backups() == earlier

    on("host1", "systemctl stop kv-backup-frequent")
    assert unit("host1", "Result", "kv-backup-frequent") == "success"


def attempts_of_a_backup(*exit_codes: int) -> tuple[int, str]:
    """Starts the unit with a `kv` that ends with these codes. Returns the count of its runs, and the unit's state."""
    on("host1", f"cd /var/lib/kv-backup; rm -f runs; printf '%s\\n' {' '.join(map(str, exit_codes))} > codes")
    on("host1", "systemctl start kv-backup || true")
    until("the unit rests", lambda: unit("host1", "ActiveState", "kv-backup") in ("inactive", "failed"))
    return int(on("host1", "wc -l < /var/lib/kv-backup/runs")), unit("host1", "ActiveState", "kv-backup")


def test_a_failed_backup_is_retried_a_few_times(hosts: None) -> None:
    follow("Install")
    script = '#!/bin/sh\ncd /var/lib/kv-backup; echo >> runs; exit $(sed -n "$(wc -l < runs)p" codes)\n'
    Path("/run/host1/usr/bin/kv").write_text(script)
    drop_in = "/run/systemd/system/kv-backup.service.d"
    on("host1", f"mkdir -p /var/lib/kv-backup {drop_in}; printf '[Service]\nRestartSec=1' > {drop_in}/short.conf")
    # As on a real host, the timer keeps the unit and its count of starts in memory. This one never fires.
    Path("/run/host1/etc/systemd/system/kv-backup.timer").write_text("[Timer]\nOnActiveSec=1y\n")
    on("host1", "systemctl daemon-reload; systemctl start kv-backup.timer")

    assert attempts_of_a_backup(5, 1, 0) == (3, "inactive")
    for _ in range(6):
        assert attempts_of_a_backup(0) == (1, "inactive"), "only failures count towards the limit"
    for code in (2, 9):
        assert attempts_of_a_backup(code, 0) == (1, "failed")
        on("host1", "systemctl reset-failed kv-backup")
    assert attempts_of_a_backup(5, 5, 5, 5, 0) == (4, "failed")


def test_an_upgrade_keeps_seven_backups_seven_days(hosts: None) -> None:
    # A package with the configuration file of release 0.1.2, which its owner then changes.
    control = "Package: kv\nVersion: 0.1.1\nArchitecture: all\nMaintainer: kv\nDescription: kv\n"
    run(f"install -Dm600 -t old/etc/kv {RELEASED}/backup.env; mkdir -m755 old/DEBIAN")
    run("cat > old/DEBIAN/control; echo /etc/kv/backup.env > old/DEBIAN/conffiles", control)
    run("dpkg-deb --build old /run/host1/root/old.deb")
    on("host1", "dpkg -i old.deb && echo KV_TOKEN=mine >> /etc/kv/backup.env")
    before = on("host1", "cat /etc/kv/backup.env")

    # A question about that file would fail here, since nobody answers.
    on("host1", "apt-get install -y ./kv_*.deb")
    assert on("host1", "cat /etc/kv/backup.env") == before
    assert schedule() == NIGHTLY

    for line, expected in (
        ("# BACKUP_OPTIONS=--keep-hourly=24", NIGHTLY),
        ('BACKUP_OPTIONS="--keep-daily 7 \\\n  --keep-hourly 24"', HOURLY),
        ("BACKUP_OPTIONS='--keep 7'", NIGHTLY),
    ):
        set_for_backups(line)
        assert schedule() == expected, line

    # The file may lie on a disk that is mounted only after the generators have run.
    on("host1", "mv /etc/kv/backup.env /root; systemctl daemon-reload; mv /root/backup.env /etc/kv")
    assert schedule() == NIGHTLY
    set_for_backups("BACKUP_OPTIONS=--keep-hourly=24")

    # The operator's own schedule wins, in both forms of `systemctl edit`.
    timer, weekly = Path("/run/host1/etc/systemd/system/kv-backup.timer"), ["Sun *-*-* 03:00:00"]
    for file, reset in ((Path(f"{timer}.d/override.conf"), "OnCalendar=\n"), (timer, "")):
        file.parent.mkdir(exist_ok=True)
        file.write_text(f"[Timer]\n{reset}OnCalendar=Sun 03:00\n")
        on("host1", "systemctl daemon-reload")
        assert schedule() == weekly
        file.unlink()


def test_no_backup_runs_without_the_disk_of_its_directory(hosts: None) -> None:
    follow("Install")
    Path("/run/host1/usr/bin/kv").write_text("#!/bin/sh\n")
    mount = "[Mount]\nWhat=/missing\nWhere=/mnt/disk\nType=ext4\n"
    Path("/run/host1/etc/systemd/system/mnt-disk.mount").write_text(mount)

    for url in ("/mnt/disk/kv", '"/mnt/disk/100% of kv"', "'file:///mnt/disk/kv'"):
        set_for_backups(f"BACKUP_URL={url}")
        assert "dependency" in on("host1", "! systemctl start kv-backup 2>&1"), url
    for url in ("/mnt/other", "s3://mnt/disk"):
        set_for_backups(f"BACKUP_URL={url}")
        on("host1", "systemctl start kv-backup")


def test_the_package_from_installation_to_purge(hosts: None) -> None:
    follow("Install")
    assert (unit("host1", "ActiveState"), unit("host1", "UnitFileState")) == ("inactive", "disabled")
    assert on("host1", "systemd-analyze verify /lib/systemd/system/kv* 2>&1") == ""
    check_as_ordinary_user()
    check_backups_of_a_new_installation()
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
    on("host1", "test ! -e /etc/kv/backup.env")
