"""Waits, child processes and users, for all tests."""

import os
import shutil
import subprocess
import sys
import textwrap
import time
from pathlib import Path

from kv_client.testing.cluster import _find_server

REPOSITORY = Path(__file__).parents[3]

# Only a test that fails waits so long.
PATIENCE = 90

# `.ci/long` sets the percentage of the sizes that it wants.
LONG_PERCENT = int(os.environ.get("KV_LONG", "0"))


def sized(quick, long):
    return max(quick, long * LONG_PERCENT // 100)


def until(poll, patience=PATIENCE):
    """Polls until the result is true, and returns it."""
    end = time.monotonic() + patience
    while not (result := poll()):
        assert time.monotonic() < end, "the condition did not come true"
        time.sleep(0.05)
    return result


def program(name):
    """A program beside the server, unless a variable such as `KV_CHECK` names it."""
    return os.environ.get(f"KV_{name.upper()}") or shutil.which(name, path=os.path.dirname(_find_server()))


def start_script(text, url, *arguments):
    """Starts Python on a script, with `KV_ENDPOINTS` set."""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", textwrap.dedent(text), *map(str, arguments)]
    environment = {**os.environ, "KV_ENDPOINTS": url}
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def finish(process, status=0):
    """Waits for a script, and returns its output. One that succeeds must have written no error."""
    try:
        output, errors = process.communicate(timeout=PATIENCE)
    finally:
        process.kill()
    assert process.returncode == status, errors
    assert status != 0 or errors == ""
    return output


def run_script(text, url, *arguments):
    return finish(start_script(text, url, *arguments))


def add_user(cluster, user, *rights):
    """Adds a user to a secure cluster, and returns the URL with its token."""
    command = [program("kv"), "--endpoints", cluster.url, "user", "add", user, *rights]
    token = subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()
    return cluster.url.partition("&cert=")[0].replace("kv://", f"kv://{user}:{token}@")
