import hashlib
import io
import random

import pytest

from kv_client import Conflict, Invalid, Unavailable

# It has three pieces.
CONTENT = random.Random(1).randbytes(1_200_000)


@pytest.mark.parametrize(
    "source",
    [
        lambda: CONTENT,
        lambda: io.BytesIO(CONTENT),
        lambda: (CONTENT[at : at + 999] for at in range(0, len(CONTENT), 999)),
    ],
    ids=["bytes", "file", "iterable"],
)
def test_each_source_is_read_back(kv, name, source):
    bucket = kv.blobs(name)
    blob = bucket.put("a", source())
    assert (blob.size, blob.sha256) == (len(CONTENT), hashlib.sha256(CONTENT).digest())
    assert bucket.get("a").readall() == CONTENT
    assert bucket.get("a", start=524_000, end=525_000).readall() == CONTENT[524_000:525_000]


def test_blobs_are_listed_replaced_and_deleted(kv, name):
    bucket = kv.blobs(name, grace=0)
    assert bucket.head("a/1") is None
    assert bucket.get("a/1") is None
    blob = bucket.put("a/1", "text", if_absent=True)
    bucket.put("b", b"")
    assert list(bucket.list("a/")) == [blob]
    assert bucket.get("b").readall() == b""

    for condition in ({"if_absent": True}, {"if_revision": blob.revision + 1_000}):
        with pytest.raises(Conflict):
            bucket.put("a/1", CONTENT * 3, **condition)
    assert bucket.delete("a/1", if_revision=blob.revision)
    assert not bucket.delete("a/1")
    assert bucket.collect_garbage(deep=True).waiting == 0


def test_only_an_explicit_end_commits(kv, name):
    def broken():
        yield CONTENT
        raise OSError("the disk has gone")

    bucket = kv.blobs(name)
    bucket.put("a", "old")
    with pytest.raises(OSError, match="has gone"):
        bucket.put("a", broken())
    with pytest.raises(Invalid, match="stored nothing"), bucket.upload("a") as upload:
        upload.write(CONTENT)

    with pytest.raises(Invalid, match="has ended"):
        upload.commit()
    assert bucket.get("a").readall() == b"old"


def test_a_failed_source_leaves_the_old_blob_for_good(in_way, kv_memory):
    with in_way(kv_memory) as kv:
        kv.blobs("b").put("a", "old")
        with pytest.raises(TypeError):
            kv.blobs("b").put("a", [CONTENT, None])
        kv.blobs("b").upload("a").write(CONTENT)

    # The close has waited for both uploads.
    assert in_way(kv_memory).blobs("b").get("a").readall() == b"old"


def test_a_download_that_has_failed_never_seems_complete(faulty, kv_memory):
    bucket = faulty.blobs("b")
    bucket.put("a", CONTENT)
    last_piece = max(entry.key for entry in faulty.scan("blobs/b/") if len(entry.value) > 100_000)
    kv_memory.fail(Unavailable, key=last_piece)

    download = bucket.get("a")
    for _ in range(2):
        with pytest.raises(Unavailable):
            download.readall()
