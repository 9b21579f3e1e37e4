import posixpath

import fsspec
import pytest
from fsspec.tests import abstract

from kv_client.testing import Cluster


@pytest.fixture(scope="module")
def one_node():
    """The suite writes thousands of small files, one after the other. One node takes half the time of three."""
    with Cluster(1, shards=1) as cluster:
        yield cluster


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self, one_node):
        return fsspec.filesystem("kvblob", url=one_node.url)

    @pytest.fixture
    def fs_path(self, name):
        return name

    @pytest.fixture
    def fs_join(self):
        return posixpath.join

    @pytest.fixture
    def supports_empty_directories(self):
        return False


class TestCopy(abstract.AbstractCopyTests, Fixtures):
    pass


class TestGet(abstract.AbstractGetTests, Fixtures):
    pass


class TestPut(abstract.AbstractPutTests, Fixtures):
    pass


class TestPipe(abstract.AbstractPipeTests, Fixtures):
    pass


class TestOpen(abstract.AbstractOpenTests, Fixtures):
    pass
