"""fsspec loses no file: in moves, in transactions, and if nobody closes it."""

import glob
import io
import pickle
import warnings
from contextlib import suppress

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


@pytest.fixture
def outsider(files):
    """The same files, without the transaction."""
    return fsspec.filesystem("kvblob", skip_instance_cache=True)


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


def test_every_change_waits_for_its_transaction(files, outsider):
    def change():
        files.rm("b/d/sub", recursive=True)
        files.pipe("b/d/sub/one", "text")
        files.get_mapper("b")["mapped"] = b"4"
        files.copy("b/d/one", "b/copied")
        files.mv("b/d/two", "b/moved")
        files.rm_file("b/d/one")
        assert tree_of(outsider) == TREE

    with pytest.raises(ZeroDivisionError), files.transaction:
        change()
        raise ZeroDivisionError
    assert tree_of(files) == TREE

    with files.transaction:
        change()
    assert tree_of(files) == {"b/d/sub/one": b"text", "b/mapped": b"4", "b/copied": b"1", "b/moved": b"2"}


@pytest.mark.parametrize(
    "change",
    [
        lambda fs, top: (fs.pipe(f"{top}/t", bytes(range(251)) * 3_000), fs.mv(f"{top}/t", f"{top}/d/one")),
        lambda fs, top: (fs.pipe(f"{top}/t", b"4"), fs.rm(f"{top}/t")),
        lambda fs, top: (fs.pipe(f"{top}/d/new", b"4"), fs.mv(f"{top}/d", f"{top}/e", recursive=True)),
        lambda fs, top: (fs.pipe(f"{top}/d/one", b"4"), fs.copy(f"{top}/d", f"{top}/e", recursive=True)),
        lambda fs, top: (fs.rm(f"{top}/d/sub", recursive=True), fs.mv(f"{top}/d/two", f"{top}/d/sub")),
        lambda fs, top: (fs.rm(f"{top}/d/one"), fs.pipe_file(f"{top}/d/one", b"4", mode="create")),
        lambda fs, top: (fs.rm(f"{top}/d/one"), fs.open(f"{top}/d/one", "xb").close()),
        lambda fs, top: (fs.pipe(f"{top}/t", b"tea"), fs.pipe(f"{top}/u", fs.cat_file(f"{top}/t", -2))),
        lambda fs, top: (fs.write_text(f"{top}/t", "4"), fs.pipe(f"{top}/t", b"5")),
        lambda fs, top: (fs.pipe(f"{top}/t", b"4"), fs.write_text(f"{top}/t", "5")),
        lambda fs, top: (fs.write_text(f"{top}/t", "4"), fs.copy(f"{top}/d/one", f"{top}/t")),
        lambda fs, top: (fs.write_text(f"{top}/t", "4"), fs.mv(f"{top}/d/one", f"{top}/t")),
        lambda fs, top: (fs.write_text(f"{top}/t", "4"), fs.rm_file(f"{top}/t")),
        lambda fs, top: (fs.write_text(f"{top}/d/new", "4"), fs.rm(f"{top}/d", recursive=True)),
        lambda fs, top: (fs.write_text(f"{top}/d/one", "4"), fs.rm(f"{top}/d", recursive=True)),
    ],
)
def test_a_transaction_sees_its_own_changes(files, change):
    files.copy("b/d", "plain/d", recursive=True)
    change(files, "plain")

    with suppress(ZeroDivisionError), files.transaction:
        change(files, "b")
        raise ZeroDivisionError
    assert tree_of(files) == TREE

    with files.transaction:
        change(files, "b")
    assert dict(files.get_mapper("b")) == dict(files.get_mapper("plain"))


def test_a_part_of_an_open_file_replaces_no_whole_one(files):
    with pytest.raises(ValueError, match="still open"), files.transaction:
        file = fsspec.core.OpenFile(files, "b/d/one", "w").open()
        file.writelines(["tea"] * 4_000)
    assert tree_of(files) == TREE


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("options", [{}, {"block_size": 1}, {"compression": "gzip"}, {"compression": "zip"}])
def test_a_dropped_file_of_a_transaction_counts_as_closed(files, outsider, options):
    with files.transaction:
        pickle.dump("model", files.open("b/d/one", "wb", **options))
        assert tree_of(outsider) == TREE

    with suppress(ZeroDivisionError), files.transaction:
        pickle.dump("discarded", files.open("b/d/one", "wb", **options))
        raise ZeroDivisionError
    assert pickle.load(files.open("b/d/one", **options)) == "model"


def test_a_dropped_file_may_be_empty_and_gives_way_to_later_calls(files):
    with files.transaction:
        for path in ("b/empty", "b/replaced", "b/removed"):
            files.open(path, "wb")
        files.pipe("b/replaced", b"later")
        files.rm_file("b/removed")
    assert tree_of(files) == {**TREE, "b/empty": b"", "b/replaced": b"later"}


def test_a_dropped_file_that_finds_no_room_fails_its_transaction(files, kv_memory):
    with pytest.raises((OSError, DiskFull)), files.transaction:
        files.open("b/d/one", "wb").write(b"tea")
        kv_memory.fail(DiskFull, times=None)
    kv_memory.heal()
    assert tree_of(files) == TREE


def test_a_file_whose_method_is_kept_is_still_open(files):
    with pytest.raises(ValueError, match="still open"), files.transaction:
        write = files.open("b/d/one", "wb").write
        write(b"half")
    assert tree_of(files) == TREE


def test_an_exclusive_write_spares_an_opened_file_of_its_transaction(files):
    with files.transaction:
        files.write_text("b/new", "first")
        with pytest.raises(FileExistsError):
            files.pipe_file("b/new", b"second", mode="create")
    assert files.cat("b/new") == b"first"


@pytest.mark.parametrize(("wrap", "data"), [(io.BufferedWriter, b"tea"), (io.TextIOWrapper, "tea")])
def test_a_transaction_refuses_an_open_file_whose_data_is_held_back(files, wrap, data):
    with pytest.raises(ValueError, match="b/open is still open"), files.transaction:
        files.pipe("b/new", b"4")
        file = wrap(files.open("b/open", "wb"))
        file.write(data)
    assert tree_of(files) == TREE


@pytest.mark.parametrize("compression", [None, "bz2", "zip"])
def test_a_transaction_refuses_an_open_binary_file(files, compression):
    with pytest.raises(ValueError, match="b/new is still open"), files.transaction:
        file = files.open("b/new", "wb", compression=compression)
        file.write(b"tea")
    assert tree_of(files) == TREE


@pytest.mark.parametrize("method", ["copy", "mv"])
@pytest.mark.parametrize(
    ("written", "source"), [("b/d/one", "b/d/one"), ("b/d/one", "b/d/o*"), ("b/d/one", "b/d"), ("b/d/new", "b/d")]
)
def test_a_transaction_refuses_to_copy_what_it_cannot_read_yet(files, method, written, source):
    with files.transaction:
        files.write_text(written, "newer")
        with pytest.raises(ValueError, match="write them with pipe"):
            getattr(files, method)(source, "b/backup", recursive=True)
    assert tree_of(files) == {**TREE, written: b"newer"}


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


@pytest.mark.parametrize("options", [{}, {"compression": "gzip"}])
def test_a_new_text_file_that_nobody_closes_is_stored(files, options):
    with pytest.warns(RuntimeWarning, match="b/new was not closed.*is stored"):
        files.open("b/new", "w", **options).write("tea")
    assert files.read_text("b/new", **options) == "tea"


@pytest.mark.parametrize("options", [{}, {"block_size": 1}, {"compression": "gzip"}, {"compression": "zip"}])
@pytest.mark.parametrize("path", ["b/new", "b/d/one"])
def test_a_binary_writer_that_fails_publishes_nothing(files, options, path):
    def write():
        file = files.open(path, "wb", **options)
        file.write(b"t")
        raise ZeroDivisionError

    with pytest.warns(RuntimeWarning, match="its data is dropped"), suppress(ZeroDivisionError):
        write()
    assert tree_of(files) == TREE


def test_a_forgotten_text_file_replaces_the_old_one_with_a_warning(files):
    with pytest.warns(RuntimeWarning, match="it is stored"):
        files.open("b/d/one", "w").write("new")
    assert files.cat("b/d/one") == b"new"


@pytest.mark.parametrize("block_size", [1, None])
def test_a_forgotten_exclusive_file_spares_one_that_has_just_appeared(files, monkeypatch, block_size):
    file = files.open("b/new", "x", block_size=block_size)
    file.write("half")
    files.pipe("b/new", b"good")
    monkeypatch.setattr(files, "isfile", lambda _: False)
    with pytest.warns(RuntimeWarning, match="the old file stays"):
        del file
    assert files.cat("b/new") == b"good"


def test_a_failure_to_store_a_forgotten_file_is_told(files, kv_memory):
    kv_memory.fail(DiskFull, times=None)
    with pytest.warns(RuntimeWarning, match="DiskFull"):
        files.open("b/new", "w").write("tea")


@pytest.mark.parametrize("start", ["write(); sys.exit(1)", "get_context('fork').Process(target=write).start()"])
def test_the_end_of_a_process_warns_of_its_open_files(shared_cluster, name, start):
    script = f"""
        import os, sys, fsspec
        from multiprocessing import get_context
        files = fsspec.filesystem("kvblob", timeout=60)
        files.pipe("{name}/text", b"old")
        opened = []

        def write():
            opened.append(files.open("{name}/binary", "wb"))
            opened.append(fsspec.open("kvblob://{name}/text", "w").open())
            opened.append(files.open("{name}/packed", "w", compression="gzip"))
            files.start_transaction()
            files.pipe("{name}/piped", b"tea")
            if os.fork() == 0:
                opened.clear()
                os._exit(0)
            os.wait()

        {start}
    """
    _, errors = start_script(script, shared_cluster.url).communicate(timeout=PATIENCE)
    assert errors.count("was not closed") == 3, errors
    assert "transaction never ended" in errors
    assert tree_of(fsspec.filesystem("kvblob", url=shared_cluster.url), name) == {f"{name}/text": b"old"}


def test_the_option_endpoints_passes_through_the_functions_of_fsspec(shared_cluster, name):
    fsspec.get_mapper(f"kvblob://{name}", endpoints=shared_cluster.url)["a"] = b"tea"
    files, path = fsspec.url_to_fs(f"kvblob://{name}/a", endpoints=shared_cluster.url)
    assert pickle.loads(pickle.dumps(files)).cat(path) == b"tea"

    with pytest.raises(ValueError, match="only endpoints"):
        fsspec.filesystem("kvblob", url="kv://", endpoints=shared_cluster.url)


@pytest.mark.parametrize("path", ["b/d/on[e]", "b/d/on?"])
def test_a_name_that_looks_like_a_pattern_costs_no_other_file(files, path):
    files.pipe_file(path, b"4")
    for given in (path, [f"kvblob://{path}"]):
        with pytest.raises(ValueError, match="also a pattern"):
            files.rm(given)
        with pytest.raises(ValueError, match="also a pattern"):
            files.mv(given, "b/new")

    files.mv([path], [f"{path}.old"])
    files.rm(glob.escape(f"{path}.old"))
    assert tree_of(files) == TREE

    files.rm(path)
    assert not files.exists("b/d/one")
