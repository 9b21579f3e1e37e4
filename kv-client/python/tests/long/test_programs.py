"""Programs that know nothing of kv but their settings."""

import os
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import flask
import flask_limiter
import pandas as pd
from support import PATIENCE, run_script

import kv_client.limits  # noqa: F401


def test_a_login_under_gunicorn_survives_the_loss_of_each_node(kv_cluster, tmp_path):
    listener = socket.create_server(("127.0.0.1", 0))
    flags = ["--preload", "--workers=4", f"--bind=fd://{listener.fileno()}", "--no-control-socket", "shop:application"]
    variables = {"KV_ENDPOINTS": kv_cluster.url, "SHOP_DATABASE": str(tmp_path / "database")}
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())

    def get(page=""):
        with browser.open(f"http://127.0.0.1:{listener.getsockname()[1]}/{page}", timeout=PATIENCE) as response:
            return response.read().decode()

    command = [sys.executable, "-m", "gunicorn", *flags]
    folder = Path(__file__).parent
    with (
        listener,
        subprocess.Popen(command, cwd=folder, env=os.environ | variables, pass_fds=[listener.fileno()]) as server,
    ):
        try:
            get("login")
            pages = []
            for node in (1, 2, 3):
                kv_cluster.kill(node)
                with ThreadPoolExecutor(8) as threads:
                    pages += threads.map(get, [""] * 100)
                kv_cluster.restart(node)
        finally:
            server.terminate()

    assert set(pages) == {f"ada {visits}" for visits in range(1, 301)}
    assert server.returncode == 0


def test_a_daemon_that_closes_its_descriptors_keeps_its_client_and_its_files(shared_cluster, tmp_path, name):
    """Only a build for a wheel can do this; kv-client/Cargo.toml says why."""
    script = """
        import os, sys, kv_client

        kv = kv_client.Client(timeout=60)
        kv.put(sys.argv[1], "before")
        if os.fork() == 0:
            os.closerange(3, 1_024)
            files = [open(f"{sys.argv[2]}/{number}", "w") for number in range(32)]
            print(kv.get(sys.argv[1]).text())
            for file in files:
                file.close()
            sys.exit()
        os.wait()
    """
    assert run_script(script, shared_cluster.url, name, tmp_path) == "before\n"


def test_flask_limiter(shared_cluster, name):
    app = flask.Flask(name)
    app.get("/")(lambda: "welcome")
    limiter = flask_limiter.Limiter(lambda: name, default_limits=["2/hour"], storage_uri=shared_cluster.url)
    limiter.init_app(app)
    assert [app.test_client().get("/").status_code for _ in range(3)] == [200, 200, 429]


def test_pandas_writes_and_reads_a_table(shared_cluster, name):
    frame = pd.DataFrame({"number": range(1_000_000), "text": "café"})
    options = {"endpoints": shared_cluster.url}
    for file in ("table.csv", "table.csv.gz"):
        frame.to_csv(f"kvblob://{name}/{file}", index=False, storage_options=options)
        assert pd.read_csv(f"kvblob://{name}/{file}", storage_options=options).equals(frame)
