import pytest
from support import run_script, until

from kv_client import Invalid, Transaction, Unavailable


def test_the_key_exists_inside_the_block(kv, name):
    registration = kv.register(name, "address", ttl=600)
    for _ in range(2):
        with registration:
            assert kv.get(name).value == b"address"
            assert 15 < kv.ttl(name).ttl <= 600
            with pytest.raises(Invalid, match="already active"):
                registration.start()
        assert kv.get(name) is None
    registration.end()


def test_a_deleted_key_returns_and_a_successor_is_left_alone(kv, name):
    with kv.register(name, "old", ttl=0.6):
        kv.delete(name)
        assert until(lambda: kv.get(name)).value == b"old"
        successor = kv.register(name, "new", ttl=600).start()
    assert kv.get(name).value == b"new"
    successor.end()


def test_a_registration_is_not_a_fence(kv, name):
    with kv.register(name, "address") as registration:
        with pytest.raises(TypeError):
            Transaction().fence(registration)
        with pytest.raises(TypeError):
            kv.put(f"{name}/a", "1", fence=registration)


def test_closing_the_client_deletes_the_key(kv, connect, name):
    with connect() as other:
        registration = other.register(name, "address", ttl=600).start()
    assert kv.get(name) is None
    registration.end()


def test_a_registration_that_is_never_started_warns(kv_memory):
    with pytest.warns(RuntimeWarning, match="never registered"):
        kv_memory.client().register("a", "address")


def test_errors_are_raised_but_do_not_hide_that_of_the_block(faulty, kv_memory):
    kv_memory.fail(Unavailable, only="puts")
    with pytest.raises(Unavailable):
        faulty.register("a", "address").start()

    kv_memory.fail(Unavailable, only="deletes", times=None)
    with pytest.raises(Unavailable), faulty.register("a", "address"):
        pass
    with pytest.raises(ZeroDivisionError), faulty.register("a", "address"):
        raise ZeroDivisionError


def test_a_forked_child_leaves_the_key_alone_and_the_exit_deletes_it(shared_cluster, name):
    script = """
        import os, sys, warnings, kv_client

        warnings.simplefilter("ignore", DeprecationWarning)
        kv = kv_client.Client(timeout=60)
        with kv.register(sys.argv[1], "address", ttl=600):
            before = kv.get(sys.argv[1])
            if os.fork() == 0:
                sys.exit()
            assert os.wait()[1] == 0
            assert kv.get(sys.argv[1]) == before

        until_the_exit = kv.register(sys.argv[1], "address", ttl=600).start()
    """
    run_script(script, shared_cluster.url, name)
    script = "import sys, kv_client; print(kv_client.Client(timeout=60).get(sys.argv[1]))"
    assert run_script(script, shared_cluster.url, name) == "None\n"
