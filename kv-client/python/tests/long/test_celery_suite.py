"""Celery's integration suite, with kv as broker and backend. Its tasks keep their notes in a Valkey."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from fetch import folder_of
from support import until

FILES = [f"t/integration/test_{name}.py" for name in ("tasks", "canvas", "inspect")]


@pytest.fixture
def valkey_port(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    flags = ["--bind", "127.0.0.1", "--port", str(port), "--save", "", "--logfile", "log"]
    with subprocess.Popen(["valkey-server", *flags], cwd=tmp_path) as server:
        try:
            until(lambda: (tmp_path / "log").exists() and "Ready to accept" in (tmp_path / "log").read_text())
            yield port
        finally:
            server.kill()


@pytest.mark.timeout(3_600)
def test_the_suite_of_celery(kv_cluster, valkey_port):
    variables = {
        "TEST_BROKER": kv_cluster.url,
        "TEST_BACKEND": kv_cluster.url,
        "WORKER_LOGLEVEL": "INFO",
        "REDIS_HOST": "127.0.0.1",
        "REDIS_PORT": str(valkey_port),
        "PYTHONPATH": str(Path(__file__).parents[1] / "suites"),
    }
    plugins = ["-p", "celery.contrib.pytest", "-p", "kv_client.celery", "-p", "left_out", "-p", "no:cacheprovider"]
    plugins += ["-p", "no:asyncio"]
    options = ["--config-file", os.devnull, "--rootdir", ".", "-o", "python_classes=test_*", "--timeout", "120"]
    report = ["--quiet", "--tb", "short", "--disable-warnings", "--show-capture", "no", "-rfE"]

    command = [sys.executable, "-m", "pytest", *plugins, *options, *report, *FILES]
    subprocess.run(command, cwd=folder_of(os.environ["KV_SUITES"], "celery"), env=os.environ | variables, check=True)
