"""Today's programs and libraries, from the build of `cargo test --workspace`."""

import dataclasses
import json
import shutil
import subprocess
from pathlib import Path

from commands import ROOT

# With today's test, cargo also reports the libraries that only tests use.
TARGETS = ["--lib", "--bin=kv", "--bin=kv-server", "--bin=check", "--test=client"]


@dataclasses.dataclass(frozen=True)
class Build:
    directory: Path
    """Has hard links to all programs and libraries, so that another build can go on while the tests run."""
    crates: dict[str, Path]
    """The libraries that the tests may name."""
    features: list[str]
    """Those of kv-client."""


def output_of(*command: str) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True).strip()


def direct_dependencies() -> set[str]:
    """The ids of the client's packages and of their dependencies. A name alone can stand for several versions."""
    host = output_of("rustc", "--print=host-tuple")
    metadata = json.loads(output_of("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={host}"))
    ours = {one["id"] for one in metadata["packages"] if one["name"] in ["kv-client", "kv-core", "kv-proto"]}
    return ours.union(*(node["dependencies"] for node in metadata["resolve"]["nodes"] if node["id"] in ours))


def link(file: Path, directory: Path) -> None:
    try:
        (directory / file.name).hardlink_to(file)
    except OSError:
        # Cargo's target directory may be on another file system.
        shutil.copy2(file, directory)


def build_into(directory: Path) -> Build:
    direct = direct_dependencies()
    report = output_of(
        "cargo", "build", "--locked", "--workspace", "--message-format=json-render-diagnostics", *TARGETS
    )

    directory.mkdir()
    crates = {}
    features = []
    for artifact in map(json.loads, report.splitlines()):
        if artifact["reason"] != "compiler-artifact" or artifact["target"]["kind"] == ["custom-build"]:
            continue

        # Of the workspace's libraries, cargo reports only the metadata under the name that has the hash.
        files = [Path(name) for name in artifact["filenames"]]
        for metadata in [file for file in files if file.suffix == ".rmeta"]:
            files = [metadata.with_suffix(".rlib"), metadata]
        for file in files:
            link(file, directory)

        # Some libraries are built a second time for macros, in a profile without assertions.
        name = artifact["target"]["name"]
        if files[0].suffix == ".rlib" and artifact["package_id"] in direct and artifact["profile"]["debug_assertions"]:
            crates[name] = directory / files[0].name
        if name == "kv_client":
            features = artifact["features"]
    return Build(directory, crates, features)
