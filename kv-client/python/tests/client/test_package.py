import inspect
import runpy
import tomllib

import pytest
from support import REPOSITORY

import kv_client
from kv_client.testing import Cluster


def test_the_blocking_classes_are_up_to_date():
    sources = runpy.run_path(REPOSITORY / "kv-client/python/generate.py")["blocking_sources"]()
    folder = next(iter(sources)).parent
    assert {path: path.read_text() for path in folder.glob("*.py")} == sources, "run generate.py"


def test_the_extra_for_the_server_names_a_version_that_pypi_refuses():
    project = tomllib.loads((REPOSITORY / "kv-client/python/pyproject.toml").read_text())["project"]
    assert project["optional-dependencies"]["server"] == [f"kv-server=={kv_client.__version__}+kv"]


def test_all_public_classes_and_methods_have_docstrings():
    classes = [getattr(kv_client, name) for name in kv_client.__all__] + [Cluster, kv_client.testing.MemoryKv]
    for one in filter(inspect.isclass, classes):
        assert one.__doc__, one
        for name, member in vars(one).items():
            if not name.startswith("_") and (inspect.isfunction(member) or isinstance(member, property)):
                assert member.__doc__, f"{one.__name__}.{name}"


def test_a_cluster_says_why_it_refuses_a_fault(kv_cluster):
    with pytest.raises(RuntimeError, match="there is no node 9"):
        kv_cluster.kill(9)
    kv_cluster.close()
    with pytest.raises(RuntimeError, match="closed"):
        kv_cluster.heal()


def test_a_cluster_that_does_not_start_says_so():
    with pytest.raises(RuntimeError, match="ended with status 2"):
        Cluster(nodes=0)
