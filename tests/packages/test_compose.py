"""The image and the compose file, with Docker Compose on Podman."""

from pathlib import Path

from shell import IMAGE, PACKAGES, attempt, background, documented, run, succeeds, until

SOCKET = Path("/run/podman.sock")
COMPOSE = f"DOCKER_HOST=unix://{SOCKET} docker-compose"
KV = "kv --endpoints 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"


def up() -> None:
    for _, command in documented("Containers"):
        run(command.replace("docker compose", COMPOSE).replace("docker build", "podman build"))


def test_any_user_of_the_image_can_write_to_tmp() -> None:
    run(f"podman build -t {IMAGE} {PACKAGES}/image")
    assert run(f"stat -c %a $(podman image mount {IMAGE})/tmp") == "1777"
    run(f"podman run --rm --network none --user 1234 {IMAGE} kv man /tmp/man")


def test_three_containers_serve_the_host_and_keep_their_data() -> None:
    compose = f"{COMPOSE} -f packaging/compose.yaml"
    with background(f"podman system service --time 0 unix://{SOCKET}"):
        until("Podman listens", SOCKET.exists)
        up()
        assert run("stat -c %u /proc/$(podman inspect -f '{{.State.Pid}}' kv-kv1-1)") == "65532"
        run("podman healthcheck run kv-kv1-1")
        run("podman exec kv-kv1-1 kv man /tmp/man")
        # The host can't resolve the names of the nodes, and these keys have leaders on all of them.
        run(f"for key in $(seq 20); do {KV} put key/$key value; done")

        run(f"{compose} stop kv2 kv3")
        assert run("podman inspect -f '{{.State.ExitCode}}' kv-kv2-1") == "0"
        assert not succeeds("podman healthcheck run kv-kv1-1")

        run(f"{compose} down; {compose} up -d; {KV} status --wait 60s")
        assert run(f"{KV} scan key/ | wc -l") == "20"
        up()
        assert run(f"{KV} scan key/ | wc -l") == "20"

        run(f"{compose} down --volumes; {compose} up -d")
        emptied = attempt(f"{KV} status --wait 15s 2>&1")
        assert emptied.returncode != 0
        assert "waiting for `kv init`" in emptied.stdout
