import collections
import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from celery_app import make_app
from support import until


class Site:
    """An application of Celery with its workers."""

    def __init__(self, folder, url, options):
        self.app = make_app(url, options)
        self.workers = {}
        self._folder = folder
        self._runs = folder / "runs"
        self._runs.touch()
        self._variables = {"KV_ENDPOINTS": url, "KV_OPTIONS": json.dumps(options), "KV_RUNS": str(self._runs)}

    def start(self, *names, pool="prefork"):
        for name in names:
            flags = [f"--hostname={name}@test", f"--pool={pool}", "--concurrency=2", "--loglevel=INFO"]
            with open(self._folder / f"{name}.log", "w") as log:
                self.workers[name] = self.command("worker", *flags, stdout=log, stderr=log)
        for name in names:
            until(lambda name=name: " ready." in self.log(name) or self.workers[name].poll() is not None)
            assert self.workers[name].poll() is None, self.log(name)

    def command(self, *arguments, **streams):
        return subprocess.Popen(
            [sys.executable, "-m", "celery", "--app=celery_app", *arguments],
            cwd=Path(__file__).parent,
            env={**os.environ, **self._variables},
            start_new_session=True,
            text=True,
            **streams,
        )

    def kill(self, name):
        """Kills a worker with its pool."""
        with suppress(ProcessLookupError):
            os.killpg(self.workers[name].pid, signal.SIGKILL)
        self.workers.pop(name).wait()

    def log(self, name):
        return (self._folder / f"{name}.log").read_text()

    def runs(self):
        """For each task, the worker and the time of each run."""
        runs = collections.defaultdict(list)
        for line in self._runs.read_text().split("\n")[:-1]:
            task, worker, time = json.loads(line)
            runs[task].append((worker.partition("@")[0], time))
        return dict(runs)


@pytest.fixture
def make_site(tmp_path, name):
    """Makes a site in a namespace of its own."""
    sites = []

    def make(url, **options):
        sites.append(Site(tmp_path, url, {"namespace": name, **options}))
        return sites[-1]

    yield make
    for site in sites:
        for worker in list(site.workers):
            print(site.log(worker)[-2_000:])
            site.kill(worker)
        site.app.close()


@pytest.fixture
def app_kv(kv_memory, monkeypatch):
    """The client of a store in memory, which all of Celery's connections in the test use."""
    client = kv_memory.client()
    monkeypatch.setattr("kv_client.celery.clients.client_for", lambda *_: client)
    monkeypatch.setattr("kv_client.celery.declarations._owned", set())
    return client


@pytest.fixture
def app(app_kv, name, monkeypatch):
    # kombu keeps a pool of connections for each URL, and Celery sends some signatures through its current application.
    with make_app(f"kv://{name}:1", {}) as app:
        monkeypatch.setattr("celery._state._tls.current_app", app)
        yield app


@pytest.fixture
def producer(app):
    with app.connection() as connection:
        yield connection.Producer()


@pytest.fixture
def in_worker(app, monkeypatch):
    """Lets the test act as the main process of a worker."""
    monkeypatch.setattr("kv_client.celery.clients._worker_app", app, raising=False)
