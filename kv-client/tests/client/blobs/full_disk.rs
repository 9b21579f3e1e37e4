//! Tests that blobs can be removed from a full disk that accepts only deletes.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use kv_client::{
    Bytes, ErrorKind, Outcome,
    blobs::{Bucket, PIECE_BYTES},
    testing::{Failure, MemoryKv},
};
use tokio::{sync::oneshot, time::timeout};

use super::{
    HOUR, assert_only, content,
    interruptions::{STEPS, interrupted, kill, kills},
    keys, read, start,
};

fn fill(kv: &MemoryKv) {
    kv.fail(Failure::new(ErrorKind::DiskFull).storing_writes().always());
}

fn two_pieces() -> Bytes {
    content(1, 2 * PIECE_BYTES)
}

/// Starts a blob upload and suspends it once two pieces (the fixed-size parts in which a blob is stored) are written.
/// Polling the returned future resumes the upload, with `last` as the remaining data.
async fn paused_put(bucket: &Bucket, last: &'static str) -> impl Future<Output = kv_client::Result<()>> + use<> {
    let (end, ended) = oneshot::channel();
    let chunks = stream::iter([Ok(two_pieces())]).chain(ended.into_stream());
    let mut put = bucket.put_stream("x", chunks).into_future();
    timeout(Duration::from_secs(1), &mut put).await.unwrap_err();

    end.send(Bytes::from(last)).unwrap();
    put.map(|put| put.map(drop))
}

#[tokio::test(start_paused = true)]
async fn a_writer_whose_piece_or_commit_is_refused_deletes_its_pieces() {
    for last in ["a third piece", ""] {
        let (kv, bucket) = start();
        let put = paused_put(&bucket, last).await;
        fill(&kv);

        assert_eq!(put.await.unwrap_err().kind(), ErrorKind::DiskFull);
        assert_eq!(keys(&kv, "blobs/b/c/").await.len(), 0);
        assert_only(&kv, None).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_upload_of_a_dead_writer_is_collected_after_its_lease() {
    let (kv, bucket) = start();
    drop(paused_put(&bucket, "").await);
    fill(&kv);
    assert_eq!(bucket.collect_garbage().await.unwrap().waiting, 1);

    kv.advance(HOUR);
    assert_eq!(bucket.collect_garbage().await.unwrap().pieces, 2);
    assert_eq!(keys(&kv, "").await.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_late_commit_at_any_step_of_a_collector_is_atomic() {
    let mut commits = Vec::new();
    for steps in 0..STEPS {
        let (kv, bucket) = start();
        let put = paused_put(&bucket, "").await;
        kv.advance(HOUR);
        fill(&kv);

        let freed = kv.clone();
        let rival = async move {
            freed.heal();
            put.await
        };
        let (collected, put) = interrupted(&kv, steps, bucket.collect_garbage(), rival).await;
        collected.unwrap();

        let blob = matches!(put, Some(Ok(()))).then(two_pieces);
        assert_only(&kv, blob.as_ref()).await;
        commits.extend(put.map(|put| put.is_ok()));
    }

    commits.dedup();
    assert_eq!(commits, [true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_deep_collection_without_grace_finishes_the_work_of_a_killed_collector() {
    for (steps, last) in kills() {
        let (kv, bucket) = start();
        drop(paused_put(&bucket, "").await);
        kv.advance(HOUR);
        fill(&kv);

        let bucket = bucket.grace(Duration::ZERO);
        let (collected, killed) = interrupted(&kv, steps, bucket.collect_garbage(), kill(kv.clone(), last)).await;
        assert_eq!(collected.is_err(), killed.is_some());

        fill(&kv);
        bucket.collect_garbage().deep().await.unwrap();
        assert_eq!(keys(&kv, "").await.len(), 0, "after {steps} steps");
    }
}

#[tokio::test(start_paused = true)]
async fn pieces_that_may_be_those_of_a_restore_keep_their_grace() {
    let (kv, bucket) = start();
    bucket.put("x", "1").await.unwrap();
    kv.client().with_record_access().delete("blobs/b/o/x").await.unwrap();
    fill(&kv);

    assert_eq!(bucket.collect_garbage().deep().await.unwrap().waiting, 1);
    assert_eq!(keys(&kv, "blobs/b/c/").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_blob_is_deleted_only_without_grace() {
    let (kv, bucket) = start();
    bucket.put("x", two_pieces()).await.unwrap();
    fill(&kv);

    let refusal = bucket.delete("x").await.unwrap_err();
    assert_eq!(refusal.outcome(), Outcome::NotApplied);
    assert!(refusal.to_string().contains("a grace of 0"), "{refusal}");
    assert!(read(&bucket).await.unwrap() == two_pieces());

    assert!(bucket.grace(Duration::ZERO).delete("x").await.unwrap());
    assert_eq!(keys(&kv, "").await.len(), 0);
}
