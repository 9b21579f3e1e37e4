import pytest
from support import add_user, run_script

from kv_client import Denied, Timeout, Unavailable
from kv_client.testing import Cluster


def test_a_healthy_store_is_ready(kv):
    assert kv.ready() is None


def test_ready_names_a_shard_without_a_quorum(in_way):
    with Cluster(shards=2) as cluster, in_way(cluster.url) as kv:
        kv.ready()
        cluster.kill(2)
        cluster.kill(3)
        with pytest.raises((Unavailable, Timeout), match=r"shard [12] is not ready"):
            kv.ready(timeout=0.5)


def test_a_restricted_user_names_its_prefix(in_way, secure_cluster, name):
    kv = in_way(add_user(secure_cluster, name, "--read", "shop/"))
    kv.ready("shop/")
    with pytest.raises(Denied, match="needs a prefix"):
        kv.ready()


@pytest.mark.parametrize("level", ["DEBUG", "INFO"])
def test_debug_events_reach_the_logger_without_keys_or_values(level):
    script = f"""
import logging, sys
import kv_client.testing
logging.basicConfig(level=logging.{level}, stream=sys.stdout)
with kv_client.testing.Cluster(1, shards=1) as cluster, kv_client.Client(cluster.url, timeout=60) as kv:
    kv.put("hidden", "hidden")
    cluster.kill(1)
    try:
        kv.put("hidden", "hidden", timeout=0.5)
    except kv_client.KvError:
        pass
"""
    log = run_script(script, "")
    for line in (
        "connected to a node; node: 1",
        "an attempt failed; shard: 1; node: 1",
        "a call failed; operation: put",
    ):
        assert (f"DEBUG:kv_client:{line}" in log) == (level == "DEBUG"), log
    assert "hidden" not in log
