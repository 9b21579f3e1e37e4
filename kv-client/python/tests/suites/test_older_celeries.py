"""Runs the tests of the Celery adapter on the older versions of Celery, each with its own kombu."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from support import LONG_PERCENT

TESTS = Path(__file__).parents[1]

# These depend most on the version: the end of a worker, and the calls that Celery makes to a backend or a channel.
QUICK = ["adapters", "-k", "test_celery_queues or test_celery_results or worker_that_stops or worker_discards"]
ALL = ["adapters", "suites/test_kombu.py", "-k", "test_celery or test_transport or test_kombu"]


def install(celery, kombu):
    """A directory with these two packages, which take their dependencies from the environment."""
    folder = Path(os.environ["KV_SUITES"]) / f"packages-celery-{celery}-kombu-{kombu}"
    if not folder.exists():
        with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
            pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile"]
            subprocess.run([*pip, "--target", f"{scratch}/new", f"celery=={celery}", f"kombu=={kombu}"], check=True)
            Path(scratch, "new").rename(folder)
    return folder


@pytest.mark.timeout(3_600)
@pytest.mark.parametrize(("celery", "kombu"), [("5.5.3", "5.5.4"), ("5.6.3", "5.6.2")])
def test_an_older_celery(celery, kombu):
    variables = {"PYTHONPATH": str(install(celery, kombu)), "KV_LONG": "0"}

    def python(*arguments):
        subprocess.run([sys.executable, *arguments], cwd=TESTS, env=os.environ | variables, check=True)

    python("-c", f"import celery, kombu; assert (celery.__version__, kombu.__version__) == {(celery, kombu)}")
    if LONG_PERCENT:
        python("suites/fetch.py", os.environ["KV_SUITES"], "kombu")
    python("-m", "pytest", "--quiet", "--tb", "short", *(ALL if LONG_PERCENT else QUICK))
