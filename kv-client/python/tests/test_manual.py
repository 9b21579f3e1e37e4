"""The Python examples of the README and the manual run as they are written, but for the address."""

import os
import re
import subprocess
import sys

import pytest
from support import PATIENCE, REPOSITORY, run_script

URL = "kv://host1:7101,host2:7101"


@pytest.fixture
def examples(shared_cluster):
    """Gives the blocks of Python in a page, or in one of its sections."""

    def examples(page, heading=None):
        text = (REPOSITORY / "docs" / page).read_text()
        if heading is not None:
            text = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
        blocks = re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
        assert blocks
        return [block.replace(URL, shared_cluster.url) for block in blocks]

    return examples


def test_the_readme(examples):
    [script] = examples("../README.md")
    assert run_script(script, "") == "hello\n"


def test_the_types_take_the_page_of_the_client_and_refuse_a_missing_revision(examples, tmp_path):
    # With `--strict`, a comment that has no error to ignore is an error.
    mistakes = """
kv.put("a", "b", if_revision=kv.put("a", "b").revision)  # type: ignore[arg-type]
kv.delete("a", if_revision=kv_client.Conflict().current)  # type: ignore[arg-type]
exported: tuple[kv_client.Data, kv_client.Time, kv_client.Event]
"""
    pytest.importorskip("mypy")
    page = tmp_path / "page.py"
    page.write_text("\n".join([*examples("python.md"), mistakes]))
    command = [sys.executable, "-m", "mypy", page]
    ran = subprocess.run(command, cwd=REPOSITORY / "kv-client/python", capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout


def test_the_page_of_the_client(examples, tmp_path):
    # pytest runs the examples when it imports them, and then the tests among them.
    (tmp_path / "test_page.py").write_text("\n".join(examples("python.md")))
    ran = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True)
    assert "2 passed" in ran.stdout, ran.stdout


def test_the_page_on_websockets(examples):
    [script] = examples("websockets.md")
    assert run_script(script + "print(json.loads(kv.get(key).value)['user'])", "") == "ada\n"


def test_the_section_on_celery(examples, tmp_path, monkeypatch):
    tasks, caller = examples("python-frameworks.md", "Celery")
    (tmp_path / "tasks.py").write_text(tasks)
    monkeypatch.chdir(tmp_path)

    command = [sys.executable, "-m", "celery", "-A", "tasks", "worker", "--concurrency=1"]
    with subprocess.Popen(command, env={**os.environ, "C_FORCE_ROOT": "1"}) as worker:
        try:
            assert run_script(caller, "") == "5\n"
        finally:
            worker.terminate()
        assert worker.wait(PATIENCE) == 0


def test_the_section_on_django(examples):
    [settings] = examples("python-frameworks.md", "Django")
    use = """
import django.conf, importlib
django.conf.settings.configure(CACHES=CACHES, SESSION_ENGINE=SESSION_ENGINE, SECRET_KEY="only for tests")
store = importlib.import_module(SESSION_ENGINE).SessionStore
session = store()
session["user"] = "ada"
session.save()
print(store(session.session_key)["user"])
"""
    assert run_script(settings + use, "") == "ada\n"


@pytest.mark.parametrize(("heading", "output"), [("limits", "[True, True, False]\n"), ("fsspec", "tea,3\n")])
def test_a_short_section(examples, heading, output):
    assert run_script("\n".join(examples("python-frameworks.md", heading)), "") == output
