"""Fetches the tests of other projects from their source archives.

    python fetch.py DIRECTORY PROJECT...

It takes the versions that are installed, and unpacks the tests of each into `DIRECTORY/PROJECT-VERSION`.
"""

import shutil
import subprocess
import sys
import tarfile
import tempfile
from importlib.metadata import version
from pathlib import Path

# The folders with the tests that are used.
TESTS = {
    "kombu": ["t/integration"],
    "django": ["tests/cache", "tests/sessions_tests"],
    "celery": ["t"],
    "limits": ["tests"],
}


def folder_of(directory, project):
    return Path(directory) / f"{project}-{version(project)}"


def fetch(directory, project):
    folder = folder_of(directory, project)
    if all((folder / tests).exists() for tests in TESTS[project]):
        return

    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        download = ["download", "--quiet", "--no-deps", "--no-binary", project, "--dest", scratch]
        subprocess.run([sys.executable, "-m", "pip", *download, f"{project}=={version(project)}"], check=True)

        with tarfile.open(next(Path(scratch).glob("*.tar.gz"))) as archive:
            prefixes = tuple(f"{folder.name}/{tests}/" for tests in TESTS[project])
            wanted = [member for member in archive if member.name.startswith(prefixes)]
            # Python has this filter from 3.11.4 on, and Debian 12 has an older one.
            archive.extraction_filter = getattr(tarfile, "data_filter", None)
            archive.extractall(scratch, wanted)
        shutil.rmtree(folder, ignore_errors=True)
        (Path(scratch) / folder.name).rename(folder)


if __name__ == "__main__":
    directory, *projects = sys.argv[1:]
    Path(directory).mkdir(parents=True, exist_ok=True)
    for project in projects:
        fetch(directory, project)
