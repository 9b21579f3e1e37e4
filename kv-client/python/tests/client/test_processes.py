"""Fork, exit, Ctrl-C and gevent, each in a process of its own."""

import signal

import pytest
from support import PATIENCE, finish, run_script, sized, start_script

import kv_client


@pytest.fixture
def client(shared_cluster):
    with kv_client.Client(shared_cluster.url, timeout=PATIENCE) as client:
        yield client


def test_children_of_a_fork_have_their_own_sessions(shared_cluster, client, name):
    script = """
        import os, sys, threading
        import kv_client

        name = sys.argv[1]
        kv = kv_client.Client(timeout=60)
        guard = kv.lock(name + "/lock", ttl=60).acquire()
        watch = kv.watch(name + "/counter")
        topic = kv.topic(name)
        topic.create()
        is_done = threading.Event()

        def write():
            while not is_done.is_set():
                kv.increment(name + "/parent")
                kv_client.Client(timeout=60).get(name)

        def child(number):
            for _ in range(200):
                kv.increment(name + "/counter")
            with kv.lock(f"{name}/lock/{number}") as own:
                topic.publish(kv.get(own.name).value)
            for inherited in (guard.release, watch.next):
                try:
                    inherited()
                    os._exit(1)
                except kv_client.Invalid:
                    pass
            kv.close()

        writer = threading.Thread(target=write)
        writer.start()
        children = []
        for number in range(8):
            if (process := os.fork()) == 0:
                child(number)
                sys.exit()
            children.append(process)

        assert [os.waitpid(process, 0)[1] for process in children] == [0] * 8
        is_done.set()
        writer.join()
        kv.transact(kv_client.Transaction().fence(guard).put(name, "still held"))
        counts = (event.number() for event in watch if isinstance(event, kv_client.events.Put))
        assert [next(counts) for _ in range(1_600)] == list(range(1, 1_601))
    """
    run_script(script, shared_cluster.url.replace("127.0.0.1", "localhost"), name)

    assert client.get(f"{name}/counter").number() == 1_600
    subscriber = client.topic(name).subscribe("start")
    assert len({subscriber.next(PATIENCE).value for _ in range(8)}) == 8, "contenders must draw different values"


def test_a_fork_needs_no_hooks(shared_cluster, client, name):
    script = """
        import ctypes, os, sys, kv_client

        kv = kv_client.Client(timeout=60)
        kv.increment(sys.argv[1])
        is_child = ctypes.PyDLL(None).fork() == 0
        for _ in range(20):
            kv.increment(sys.argv[1])
        os._exit(0) if is_child else os.wait()
    """
    run_script(script, shared_cluster.url, name)
    assert client.get(name).number() == 41


def test_a_process_exits_quietly_and_releases_what_it_holds(shared_cluster, client, name):
    script = """
        import asyncio, sys, threading
        import kv_client

        name = sys.argv[1]
        kv = kv_client.Client(timeout=60)
        guard = kv.lock(name + "/lock", ttl=600, wait=0).acquire()
        [delivery] = kv.topic(name).consume("g", visibility=600).claim(1)
        assert delivery.attempts == 1
        upload = kv.blobs(name).upload("a")
        upload.write(b"half")

        def write():
            while True:
                kv.increment(name)

        async def read():
            other = kv_client.aio.Client(timeout=60)
            while True:
                await asyncio.gather(*(other.get(name) for _ in range(20)))

        watch = kv.watch(name)
        waits = [write, lambda: list(watch), kv.lock(guard.name).acquire, kv.topic(name).consume("g").next]
        for wait in [*waits, lambda: asyncio.run(read())]:
            threading.Thread(target=wait, daemon=True).start()
        kv.watch(name).next()
    """
    processes = []
    for number in range(sized(20, 1_000)):
        own = f"{name}-{number % 2}"
        if number < 2:
            client.topic(own).create(queue=True)
            client.topic(own).publish("job")
        else:
            finish(processes[number - 2])
        processes.append(start_script(script, shared_cluster.url, own))

    for process in processes[-2:]:
        finish(process)
    assert client.get(f"{name}-0/lock") is None
    assert client.blobs(f"{name}-0").head("a") is None


def test_a_message_that_crashes_its_consumer_uses_up_an_attempt(shared_cluster, client, name):
    topic = client.topic(name)
    topic.create(queue=True)
    topic.publish("poison")
    script = """
        import sys, kv_client
        for job in kv_client.Client(timeout=60).topic(sys.argv[1]).consume("g", visibility=1):
            job.number()
    """
    finish(start_script(script, shared_cluster.url, name), status=1)
    assert topic.consume("g").next(PATIENCE).attempts == 2


def test_exit_handlers_of_the_application_can_still_write(shared_cluster, client, name):
    script = """
        import atexit, sys
        atexit.register(lambda: kv.put(sys.argv[1], "goodbye"))
        import kv_client
        kv = kv_client.Client(timeout=60).connect()
    """
    run_script(script, shared_cluster.url, name)
    assert client.get(name).value == b"goodbye"


def test_ctrl_c_ends_each_kind_of_wait(shared_cluster, name):
    script = """
        import asyncio, os, signal, socket, sys, threading
        import kv_client

        signal.signal(signal.SIGINT, signal.default_int_handler)
        name = sys.argv[1]
        kv = kv_client.Client(timeout=60)
        kv.topic(name).create()
        guard = kv.lock(name, ttl=600).acquire()
        silent = socket.create_server(("127.0.0.1", 0))
        stuck = kv_client.Client(f"127.0.0.1:{silent.getsockname()[1]}", timeout=600)
        watch = kv.watch(name + "/quiet")

        waits = [
            lambda: stuck.get("a"),
            lambda: stuck.transaction(lambda txn: txn.get("a")),
            lambda: stuck.blobs("b").put("a", bytes(8 << 20)),
            lambda: list(watch),
            kv.lock(name).acquire,
            guard.wait_lost,
            kv.topic(name).subscribe().next,
            kv.topic(name).consume("g").next,
            kv.watched_map(name + "/quiet").changed,
            lambda: asyncio.run(kv_client.aio.Client().lock(name).acquire()),
        ]
        for wait in waits:
            try:
                threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()
                wait()
            except KeyboardInterrupt:
                print(kv.increment(name + "/interrupted"))
        print("ready", flush=True)
        guard.wait_lost()
    """
    process = start_script(script, shared_cluster.url, name)
    assert [process.stdout.readline().strip() for _ in range(11)] == [*map(str, range(1, 11)), "ready"]

    process.send_signal(signal.SIGINT)
    finish(process, status=-signal.SIGINT)
    assert kv_client.Client(shared_cluster.url).get(name) is None


def test_greenlets_run_while_one_waits(shared_cluster, name):
    script = """
        import sys
        import kv_client

        name = sys.argv[1]
        kv = kv_client.Client(timeout=60)
        kv.get(name)

        from gevent import monkey
        monkey.patch_all()
        import gevent

        def add():
            with kv.lock(name + "/lock"):
                kv.increment(name)

        watch = kv.watch(name)
        reader = gevent.spawn(lambda: next(event for event in watch if getattr(event, "value", None) == b"5"))
        gevent.joinall([reader, *(gevent.spawn(add) for _ in range(5))], raise_error=True)
    """
    run_script(script, shared_cluster.url, name)


def test_gevent_survives_a_fork_and_its_pool_of_threads(shared_cluster, name):
    script = """
        from gevent import monkey
        monkey.patch_all()
        import gevent, os, sys
        import kv_client

        name = sys.argv[1]
        kv = kv_client.Client(timeout=60)
        kv.get(name)
        gevent.get_hub().threadpool.apply(kv.get, (name,))
        watch = kv.watch(name)

        def read():
            try:
                return next(event.value for event in watch if isinstance(event, kv_client.events.Put))
            except kv_client.Invalid:
                os._exit(0)

        reader = gevent.spawn(read)
        gevent.sleep(0.1)
        if (child := os.fork()) == 0:
            kv.put(name, "of the child")
            gevent.sleep(60)

        # The reader of the child wakes first, since the parent runs no greenlet meanwhile.
        monkey.get_original("os", "waitpid")(child, 0)
        assert reader.get() == b"of the child"
    """
    run_script(script, shared_cluster.url, name)


def test_locks_and_deliveries_are_kept_while_python_holds_the_gil(shared_cluster, client, name):
    client.topic(name).create(queue=True)
    client.topic(name).publish("job")
    script = """
        import ctypes, sys, kv_client

        kv = kv_client.Client(timeout=60)
        with kv.lock(sys.argv[1], ttl=3):
            job = kv.topic(sys.argv[1]).consume("g", visibility=3).next()
            print("holding", flush=True)
            ctypes.PyDLL(None).sleep(5)
            job.ack()
    """
    process = start_script(script, shared_cluster.url, name)
    process.stdout.readline()
    assert client.topic(name).consume("g").claim(1, wait=5) == []
    finish(process)


def test_the_import_starts_no_thread_and_loads_no_framework(shared_cluster):
    script = """
        import os, sys, kv_client
        kv_client.Client()
        assert not {"asyncio", "subprocess", "celery", "django", "pytest"} & sys.modules.keys()
        assert sys.platform != "linux" or len(os.listdir("/proc/self/task")) == 1
    """
    run_script(script, shared_cluster.url)


def test_waiting_greenlets_take_no_files(shared_cluster):
    script = """
        from gevent import monkey
        monkey.patch_all()
        import gevent, kv_client, resource

        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
        with kv_client.testing.MemoryKv().client().lock("a", ttl=600) as guard:
            waits = [gevent.spawn(guard.wait_lost) for _ in range(200)]
            gevent.idle()
            waits.pop().kill()
        assert all(wait.get() for wait in waits)
        gevent.wait()
    """
    run_script(script, shared_cluster.url)


def test_a_watched_map_goes_on_in_the_child_of_a_fork(shared_cluster, name):
    script = """
        import os, sys, kv_client

        name = sys.argv[1]
        kv = kv_client.Client(timeout=60)
        kv.put(name, "red")
        flags = kv.watched_map(name)
        if os.fork() == 0:
            assert flags[name].text() == "red"
            kv.put(name, "green")
        else:
            assert os.wait()[1] == 0

        while flags[name].text() != "green":
            flags.changed()
    """
    run_script(script, shared_cluster.url, name)


@pytest.mark.parametrize("has_thread", [False, True])
def test_a_child_of_multiprocessing_releases_its_locks_after_its_threads(shared_cluster, client, name, has_thread):
    script = f"""
        import multiprocessing, sys, threading, kv_client

        lock = kv_client.Client(timeout=60).connect().lock(sys.argv[1], ttl=600)

        def outlive():
            threading.main_thread().join()
            assert lock.locked()

        def hold():
            global guard
            guard = lock.acquire()
            if {has_thread}:
                threading.Thread(target=outlive).start()

        multiprocessing.get_context("fork").Process(target=hold).start()
    """
    run_script(script, shared_cluster.url, name)
    assert client.get(name) is None
