"""fsspec loses no file: in moves, in transactions, and if nobody closes it."""

import gzip
import pickle
import warnings

import fsspec
import pytest
from support import PATIENCE, start_script

from kv_client import DiskFull

TREE = {"b/d/one": b"1", "b/d/two": b"2", "b/d/sub/one": b"3"}


@pytest.fixture
def files(kv_memory, monkeypatch):
    monkeypatch.setattr("kv_client.fsspec.client_for", lambda *_: kv_memory.client())
    files = fsspec.filesystem("kvblob", skip_instance_cache=True)
    files.pipe(TREE)
    return files


def tree_of(files, bucket="b"):
    return {path: files.cat_file(path) for path in files.find(bucket)}


@pytest.mark.parametrize("recursive", [False, True])
@pytest.mark.parametrize(
    ("source", "target"),
    [
        ("kvblob://b/d/one", "b/d/one"),
        ("b/d/one", "b/d/one/"),
        ("b/d/one", "kvblob://b/d"),
        ("b/d/*", "b/d/"),
        ("b/d", "kvblob://b/d/"),
        (["b/d/one", "b/d/two"], "b/d"),
        (["b/d/one"], ["kvblob://b/d/one"]),
    ],
)
def test_a_move_onto_itself_changes_nothing(files, source, target, recursive):
    files.mv(source, target, recursive=recursive)
    assert tree_of(files) == TREE


@pytest.mark.parametrize(
    ("source", "target"),
    [
        (["b/d/one", "b/d/two"], ["b/d/two", "b/d/one"]),
        (["b/d/one", "b/d/sub/one"], "b/new/"),
        (["b/d/one", "b/d/sub/one"], "b/d/"),
        (["b/d/one", "b/d/two"], ["b/new"]),
        (["b/d"], ["b/new"]),
    ],
)
def test_a_move_that_would_lose_a_file_is_refused(files, source, target):
    with pytest.raises((ValueError, IsADirectoryError), match="nothing was moved"):
        files.mv(source, target, recursive=True)
    assert tree_of(files) == TREE


@pytest.mark.parametrize(
    ("target", "maxdepth", "paths"),
    [
        ("b/new", None, ["b/new/one", "b/new/two", "b/new/sub/one"]),
        ("b/new", 1, ["b/new/one", "b/new/two", "b/d/sub/one"]),
        ("b/d/old", None, ["b/d/old/one", "b/d/old/two", "b/d/old/sub/one"]),
        ("b", None, list(TREE)),
    ],
)
def test_a_move_deletes_only_what_it_has_copied(files, target, maxdepth, paths):
    files.mv("b/d", target, recursive=True, maxdepth=maxdepth)
    assert tree_of(files) == dict(zip(paths, TREE.values(), strict=True))


def test_a_move_keeps_a_source_that_was_replaced_meanwhile(files, kv_memory):
    with pytest.raises(OSError, match="replaced"), files.transaction:
        files.mv("b/d/one", "b/new")
        kv_memory.client().blobs("b").put("d/one", b"newer")
    assert tree_of(files) == {**TREE, "b/new": b"1", "b/d/one": b"newer"}


def test_every_change_waits_for_its_transaction(files):
    def change():
        files.rm("b/d/sub", recursive=True)
        files.pipe("b/d/sub/one", "text")
        files.get_mapper("b")["mapped"] = b"4"
        files.copy("b/d/one", "b/copied")
        files.mv("b/d/two", "b/moved")
        files.rm_file("b/d/one")
        assert tree_of(files) == TREE

    with pytest.raises(ZeroDivisionError), files.transaction:
        change()
        raise ZeroDivisionError
    assert tree_of(files) == TREE

    with files.transaction:
        change()
    assert tree_of(files) == {"b/d/sub/one": b"text", "b/mapped": b"4", "b/copied": b"1", "b/moved": b"2"}


def test_a_transaction_never_copies_what_it_is_replacing(files):
    with pytest.raises(OSError, match="afterwards"), files.transaction:
        files.pipe("b/d/one", b"newer")
        files.copy("b/d/one", "b/new")
    assert tree_of(files) == TREE


@pytest.mark.parametrize("compression", [None, "gzip"])
def test_a_transaction_commits_all_text_of_an_open_file(files, compression):
    with files.transaction:
        file = files.open("b/new", "w", compression=compression)
        file.write("tea")
    assert files.read_text("b/new", compression=compression) == "tea"


@pytest.mark.parametrize("compression", [None, "infer", "gzip", "bz2", "zip"])
@pytest.mark.parametrize(("mode", "content"), [("wb", b"tea"), ("w", "tea")])
def test_a_block_stores_its_file_unless_it_fails(files, compression, mode, content):
    with warnings.catch_warnings(record=True, action="always", category=RuntimeWarning) as caught:
        with files.open("b/d/one", mode, compression=compression) as file:
            file.write(content)
        with pytest.raises(ZeroDivisionError), files.open("b/d/one", mode, compression=compression) as file:
            file.write(content[:1])
            raise ZeroDivisionError
        del file

    assert files.read_text("b/d/one", compression=compression) == "tea"
    assert not caught


@pytest.mark.parametrize("options", [{}, {"block_size": 1}, {"compression": "gzip"}])
def test_a_new_file_that_nobody_closes_is_stored(files, options):
    with pytest.warns(RuntimeWarning, match="b/new was not closed.*is stored"):
        files.open("b/new", "wb", **options).write(b"tea")
    assert files.read_text("b/new", **options) == "tea"


def test_a_failure_to_store_a_forgotten_file_is_told(files, kv_memory):
    kv_memory.fail(DiskFull, times=None)
    with pytest.warns(RuntimeWarning, match="DiskFull"):
        files.open("b/new", "wb").write(b"tea")


@pytest.mark.parametrize("fails", [False, True])
def test_only_a_normal_exit_of_their_process_stores_open_files(shared_cluster, name, fails):
    script = """
        import os, sys, fsspec
        files = fsspec.filesystem("kvblob")
        files.pipe(f"{sys.argv[1]}/text", b"old")
        binary = files.open(f"{sys.argv[1]}/binary", "wb")
        text = fsspec.open(f"kvblob://{sys.argv[1]}/text", "w").open()
        packed = files.open(f"{sys.argv[1]}/packed", "w", compression="gzip")
        if os.fork() == 0:
            sys.exit()
        os.wait()

        binary.write(b"tea")
        text.write("tea")
        packed.write("tea")
        assert sys.argv[2] == "False"
    """
    _, errors = start_script(script, shared_cluster.url, name, fails).communicate(timeout=PATIENCE)
    assert errors.count("was not closed") == 3, errors

    stored = tree_of(fsspec.filesystem("kvblob", url=shared_cluster.url), name)
    contents = [gzip.decompress(data) if path.endswith("packed") else data for path, data in stored.items()]
    assert contents == ([b"old"] if fails else [b"tea"] * 3)


def test_the_option_endpoints_passes_through_the_functions_of_fsspec(shared_cluster, name):
    fsspec.get_mapper(f"kvblob://{name}", endpoints=shared_cluster.url)["a"] = b"tea"
    files, path = fsspec.url_to_fs(f"kvblob://{name}/a", endpoints=shared_cluster.url)
    assert pickle.loads(pickle.dumps(files)).cat(path) == b"tea"

    with pytest.raises(ValueError, match="only endpoints"):
        fsspec.filesystem("kvblob", url="kv://", endpoints=shared_cluster.url)
