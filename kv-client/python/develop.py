"""Installs this directory into the running environment, with a native module that cargo has built.

    python develop.py target/debug/libkv_python.so

Unlike maturin, this compiles nothing, so the tests can share their build with the rest of the workspace.
"""

import shutil
import sys
import sysconfig
import tomllib
from pathlib import Path

HERE = Path(__file__).resolve().parent


def install(library: Path) -> None:
    module = HERE / "kv_client" / "_native.abi3.so"
    module.unlink(missing_ok=True)
    shutil.copy(library, module)

    packages = Path(sysconfig.get_path("purelib"))
    (packages / "kv_client.pth").write_text(f"{HERE}\n")

    # Celery, fsspec and pytest find the package by its entry points.
    groups = tomllib.loads((HERE / "pyproject.toml").read_text())["project"]["entry-points"]
    lines = []
    for group, entries in groups.items():
        lines.append(f"[{group}]")
        lines.extend(f"{name} = {target}" for name, target in entries.items())

    metadata = packages / "kv_client-0.dist-info"
    metadata.mkdir(exist_ok=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: kv-client\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text("\n".join(lines))


if __name__ == "__main__":
    install(Path(sys.argv[1]))
