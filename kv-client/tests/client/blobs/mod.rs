//! Tests blobs on an in-memory store with a paused clock. `cli_data/blobs.rs` tests them on real nodes.

mod forged;
mod full_disk;
mod interruptions;
#[cfg(feature = "object-store")]
mod object_store;

use std::time::{Duration, UNIX_EPOCH};

use futures_util::{StreamExt, TryStreamExt, stream};
use kv_client::{
    Bytes, ErrorKind, Outcome,
    blobs::{Bucket, GRACE_DEFAULT, PIECE_BYTES},
    testing::{Failure, MemoryKv},
};
use tokio::time::sleep;

/// One hour, which is longer than both a blob upload's lease and the grace period before unused blob data is garbage
/// collected.
const HOUR: Duration = Duration::from_hours(1);

/// Returns `size` bytes of test data. Different seeds give different data, and the fixed-size pieces in which a blob is
/// stored also differ from each other.
fn content(seed: u8, size: usize) -> Bytes {
    let period: Vec<_> = (0..251).map(|byte| byte ^ seed).collect();
    Bytes::from(period.repeat(size.div_ceil(251))).slice(..size)
}

fn start() -> (MemoryKv, Bucket) {
    let kv = MemoryKv::new();
    (kv.clone(), kv.client().blobs("b"))
}

async fn read(bucket: &Bucket) -> Option<Bytes> {
    Some(bucket.get("x").await.unwrap()?.bytes().await.unwrap())
}

async fn keys(kv: &MemoryKv, prefix: &str) -> Vec<Bytes> {
    kv.client().scan_prefix(prefix).keys_only().await.unwrap().into_iter().map(|entry| entry.key).collect()
}

/// Removes all unused blob data, by twice advancing the clock and collecting garbage. The first pass expires the leases
/// of unfinished uploads. The second runs after the grace period for unused data, and deletes that data.
async fn collect_all(kv: MemoryKv) {
    for _ in 0..2 {
        kv.advance(HOUR);
        kv.client().blobs("b").collect_garbage().await.unwrap();
    }
}

/// Runs blob garbage collection to completion, and then asserts that the store contains only the keys of `blob`, or no
/// keys at all if `blob` is `None`.
async fn assert_only(kv: &MemoryKv, blob: Option<&Bytes>) {
    collect_all(kv.clone()).await;
    assert!(read(&kv.client().blobs("b")).await.as_ref() == blob, "the blob has other bytes");
    let keys = keys(kv, "").await;
    assert_eq!(keys.len(), blob.map_or(0, |blob| 1 + blob.len().div_ceil(PIECE_BYTES)), "{keys:?}");
}

#[tokio::test(start_paused = true)]
async fn any_size_and_any_range_come_back_from_any_source() {
    let (kv, bucket) = start();
    let edges = [0, 1, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 18 * PIECE_BYTES + 5];
    for size in edges {
        let bytes = content(1, size);
        let chunks = bytes.chunks(300_001).flat_map(|chunk| [Vec::new(), chunk.to_vec()]).map(Ok::<_, String>);
        for put in [
            bucket.put("x", bytes.clone()),
            bucket.put_reader("x", &bytes[..]),
            bucket.put_stream("x", stream::iter(chunks)),
        ] {
            let mut reported_bytes = 0;
            let blob = put.on_progress(|stored| reported_bytes = stored).await.unwrap();
            assert_eq!((blob.size, reported_bytes), (size as u64, size as u64));
            assert_eq!(blob.sha256, ring::digest::digest(&ring::digest::SHA256, &bytes).as_ref());
            assert_eq!(bucket.head("x").await.unwrap(), Some(blob));
            assert_only(&kv, Some(&bytes)).await;
        }
        for (start, end) in edges.into_iter().flat_map(|start| edges.map(|end| (start, end))) {
            let part = bucket.get("x").await.unwrap().unwrap().range(start as u64..end as u64).bytes().await.unwrap();
            assert!(part == bytes.get(start..end.min(size)).unwrap_or_default(), "{start}..{end} of {size}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn conditions_hold_and_wrong_names_write_nothing() {
    let (kv, bucket) = start();
    let first = bucket.put("x", "1").if_absent().await.unwrap();
    let second = bucket.put("x", "2").if_revision(first.revision).await.unwrap();
    for error in [
        bucket.put("x", "3").if_absent().await.unwrap_err(),
        bucket.put("x", "3").if_revision(first.revision).await.unwrap_err(),
        bucket.delete("x").if_revision(first.revision).await.unwrap_err(),
    ] {
        assert_eq!((error.kind(), error.current()), (ErrorKind::Conflict, Some(second.revision)));
    }
    assert_eq!(bucket.list("").try_collect::<Vec<_>>().await.unwrap(), [second]);
    assert_eq!(bucket.list("y").count().await, 0);
    assert!(bucket.delete("x").await.unwrap());
    assert!(!bucket.delete("x").await.unwrap());
    let long = "n".repeat(1_025);
    for (bucket, name) in [("", "x"), ("b/o", "x"), ("{b}", "x"), (&long[..129], "x"), ("b", ""), ("b", &long)] {
        assert_eq!(kv.client().blobs(bucket).put(name, "1").await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    assert_eq!(bucket.grace(Duration::MAX).put("x", "1").await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_only(&kv, None).await;
}

#[tokio::test(start_paused = true)]
async fn a_source_that_fails_commits_nothing() {
    let (kv, bucket) = start();
    let error =
        bucket.put_stream("x", stream::iter([Ok(content(1, PIECE_BYTES)), Err("unplugged")])).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotApplied, "{error}");
    assert!(error.to_string().contains("unplugged"), "{error}");
    assert_only(&kv, None).await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_source_keeps_its_lease_until_the_put_is_dropped() {
    let (kv, bucket) = start();
    let silent = stream::iter([Ok::<_, String>(content(1, PIECE_BYTES))]).chain(stream::pending());
    let put = tokio::spawn(bucket.put_stream("x", silent).into_future());
    let eager = bucket.grace(Duration::ZERO);
    sleep(HOUR).await;
    let collected = eager.collect_garbage().deep().await.unwrap();
    assert_eq!((collected.pieces, collected.waiting), (0, 1));
    put.abort();
    sleep(HOUR).await;
    assert_eq!(eager.collect_garbage().await.unwrap().pieces, 1);
    assert!(keys(&kv, "").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_reader_works_during_the_grace_period_and_then_fails() {
    let (kv, bucket) = start();
    let old = content(1, 20 * PIECE_BYTES);
    bucket.put("x", old.clone()).await.unwrap();
    let quick = bucket.get("x").await.unwrap().unwrap();
    let mut slow = bucket.get("x").await.unwrap().unwrap();
    slow.next().await.unwrap().unwrap();
    bucket.put("x", content(2, old.len())).await.unwrap();
    sleep(GRACE_DEFAULT - Duration::from_secs(1)).await;
    bucket.collect_garbage().await.unwrap();
    assert!(quick.bytes().await.unwrap() == old);
    collect_all(kv).await;
    for read_ahead in old.chunks(PIECE_BYTES).take(16).skip(1) {
        assert!(slow.next().await.unwrap().unwrap() == read_ahead);
    }
    assert_eq!(slow.next().await.unwrap().unwrap_err().kind(), ErrorKind::Conflict);
    assert!(slow.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn later_writers_collect_a_bounded_share() {
    let (kv, bucket) = start();
    let client = kv.client().with_record_access();
    let upload = "7".repeat(32);
    client.put(format!("blobs/b/u/{upload}"), "\x01\x01x").await.unwrap();
    for number in 0..300 {
        client.put(format!("blobs/b/c/{upload}/{number}"), "").await.unwrap();
    }
    bucket.put("x", "").await.unwrap();
    assert_eq!(keys(&kv, "blobs/b/c/").await.len(), 300 - 256);
    bucket.put("y", "").await.unwrap();
    assert_eq!(keys(&kv, "").await, ["blobs/b/o/x", "blobs/b/o/y"]);
}

#[tokio::test(start_paused = true)]
async fn the_stored_format_is_stable_and_corruption_is_an_error() {
    let (kv, bucket) = start();
    let client = kv.client().with_record_access();
    let piece = "blobs/b/c/000000000000000000000000000000ab/0";
    let sha256 = ring::digest::digest(&ring::digest::SHA256, b"abc");
    let manifest = [&[1, 0xab][..], &[0; 15], &[3], &[0; 7], &[0xe8, 3], &[0; 6], sha256.as_ref()].concat();
    client.put_copy("blobs/b/o/x", &manifest).await.unwrap();
    for next in ["ab", "abd", "abc"] {
        assert_eq!(
            bucket.get("x").await.unwrap().unwrap().next().await.unwrap().unwrap_err().kind(),
            ErrorKind::Corrupt
        );
        client.put(piece, next).await.unwrap();
    }
    assert_eq!(read(&bucket).await.unwrap(), "abc");
    assert_eq!(bucket.head("x").await.unwrap().unwrap().modified, UNIX_EPOCH + Duration::from_secs(1));
    for at in 0..manifest.len() {
        client.put_copy("blobs/b/o/x", &manifest[..at]).await.unwrap();
        assert_eq!(bucket.head("x").await.unwrap_err().key(), Some(&b"blobs/b/o/x"[..]));
        bucket.clone().grace(Duration::ZERO).collect_garbage().deep().await.unwrap_err();
        client.put("blobs/b/o/x", [&manifest[..at], &[!manifest[at]], &manifest[at + 1..]].concat()).await.unwrap();
        let read = async { bucket.get("x").await?.unwrap().bytes().await };
        assert!(read.await.ok().is_none_or(|bytes| bytes == "abc"));
    }
    assert_eq!(keys(&kv, "blobs/b/c/").await, [piece]);
}

#[tokio::test(start_paused = true)]
async fn pieces_whose_manifest_comes_within_the_grace_time_are_no_orphans() {
    for comes in [false, true] {
        let (kv, bucket) = start();
        bucket.put("x", "1").await.unwrap();
        let manifest = kv.client().get("blobs/b/o/x").await.unwrap().unwrap().value;
        kv.client().with_record_access().delete("blobs/b/o/x").await.unwrap();
        assert_eq!(bucket.collect_garbage().deep().await.unwrap().waiting, 1);
        if comes {
            kv.client().with_record_access().put("blobs/b/o/x", manifest).await.unwrap();
        }
        collect_all(kv.clone()).await;
        bucket.collect_garbage().deep().await.unwrap();
        assert_only(&kv, comes.then_some(&"1".into())).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_does_not_keep_garbage_that_is_due() {
    let (kv, bucket) = start();
    bucket.put("x", "1").await.unwrap();
    bucket.delete("x").await.unwrap();
    let abandoned = format!("blobs/b/u/{:032}", 0);
    kv.client().with_record_access().put(&abandoned, "\x01\x00x").await.unwrap();
    kv.advance(HOUR);
    kv.fail(Failure::new(ErrorKind::DiskFull).writes().key(abandoned).always());
    let collected = bucket.collect_garbage().await.unwrap();
    assert_eq!((collected.pieces, collected.waiting), (1, 1));
}
