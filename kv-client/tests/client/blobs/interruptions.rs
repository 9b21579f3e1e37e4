//! Tests a crash or a competing operation between any two steps of a blob writer or garbage collector.

use std::{
    pin::pin,
    sync::mpsc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, stream};
use kv_client::{
    Bytes, ErrorKind, Outcome,
    blobs::{Bucket, PIECE_BYTES},
    testing::{Failure, Fault, MemoryKv},
};
use tokio::sync::oneshot;

use super::{HOUR, assert_only, collect_all, content, read, start};

/// Upper bound on the number of store operations that any call in these tests performs.
pub(super) const STEPS: usize = 32;

fn old() -> Bytes {
    content(1, PIECE_BYTES + 1)
}

fn new() -> Bytes {
    content(2, 2 * PIECE_BYTES + 1)
}

/// Returns an in-memory store and a blob bucket in it. The bucket holds one blob with the contents `old()`. It also
/// holds the data of that blob's previous version, which is due for garbage collection.
async fn bucket_with_garbage() -> (MemoryKv, Bucket) {
    let (kv, bucket) = start();
    bucket.put("x", content(3, PIECE_BYTES + 1)).await.unwrap();
    bucket.put("x", old()).await.unwrap();
    kv.advance(HOUR);
    (kv, bucket)
}

/// Runs `main`, pausing it after `steps` store operations to run `rival` to completion. Returns the results of both
/// futures. The second result is `None` if `main` finished before it could be paused.
pub(super) async fn interrupted<M, R: Send + 'static>(
    kv: &MemoryKv,
    steps: usize,
    main: impl IntoFuture<Output = M>,
    rival: impl Future<Output = R> + Send + 'static,
) -> (M, Option<R>) {
    let (sender, receiver) = mpsc::channel();
    kv.interrupt_after(steps, move || {
        // The store responds immediately, so the rival never really waits and can be polled in a loop.
        let mut rival = pin!(tokio::task::unconstrained(rival));
        let result = (0..1_000).find_map(|_| match rival.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        });
        sender.send(result.unwrap()).unwrap();
    });
    let results = (main.await, receiver.try_recv().ok());
    kv.heal();
    assert!(steps < STEPS - 1 || results.1.is_none(), "the call has more steps than the test tries");
    results
}

/// Simulates a client crash by making all further store operations fail. `last` selects how the first of them fails:
/// either its request is lost, or it takes effect and its response is lost. The later operations have no effect.
pub(super) async fn kill(kv: MemoryKv, last: Fault) {
    kv.fail_next(last);
    kv.fail(Failure::new(ErrorKind::Unavailable).always());
}

pub(super) fn kills() -> impl Iterator<Item = (usize, Fault)> {
    (0..STEPS).flat_map(|steps| [(steps, Fault::LoseRequest), (steps, Fault::LoseAnswer)])
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_killed_writer_leaves_the_old_blob_until_its_commit_and_no_other_key() {
    let mut outcomes = Vec::new();
    for (steps, last) in kills() {
        let (kv, bucket) = bucket_with_garbage().await;
        let (put, _) = interrupted(&kv, steps, bucket.put("x", new()), kill(kv.clone(), last)).await;
        let outcome = put.err().map(|error| error.outcome());
        let blob = if matches!((outcome, last), (None, _) | (Some(Outcome::Unknown), Fault::LoseAnswer)) {
            new()
        } else {
            old()
        };
        assert!(read(&bucket).await.unwrap() == blob, "after {steps} steps");
        assert_only(&kv, Some(&blob)).await;
        outcomes.push(outcome);
    }
    outcomes.dedup();
    assert_eq!(outcomes, [Some(Outcome::NotApplied), Some(Outcome::Unknown), None]);
}

#[tokio::test(start_paused = true)]
async fn the_next_collector_finishes_the_work_of_a_killed_one() {
    for (steps, last) in kills() {
        let (kv, bucket) = bucket_with_garbage().await;
        interrupted(&kv, 3, bucket.put("x", new()), kill(kv.clone(), last)).await.0.unwrap_err();
        kv.advance(HOUR);
        let (collected, killed) =
            interrupted(&kv, steps, bucket.grace(Duration::ZERO).collect_garbage(), kill(kv.clone(), last)).await;
        assert_eq!(collected.is_err(), killed.is_some());
        assert_only(&kv, Some(&old())).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_was_paused_during_a_collection_commits_all_or_nothing() {
    let mut refused = 0;
    for steps in 0..STEPS {
        let (kv, bucket) = bucket_with_garbage().await;
        let (put, _) = interrupted(&kv, steps, bucket.put("x", new()), collect_all(kv.clone())).await;
        assert_only(&kv, Some(&if put.is_ok() { new() } else { old() })).await;
        refused += usize::from(put.is_err_and(|error| error.is_retryable()));
    }
    assert_eq!(refused, 5, "before each of three pieces, the read of the manifest, and the commit");
}

#[tokio::test(start_paused = true)]
async fn a_late_commit_at_any_step_of_a_collector_is_atomic() {
    for is_deep in [false, true] {
        let mut commits = Vec::new();
        for steps in 0..STEPS {
            let (kv, bucket) = start();
            bucket.put("x", old()).await.unwrap();
            let (end, ended) = oneshot::channel();
            let mut put = bucket.put_stream("x", stream::iter([Ok(new())]).chain(ended.into_stream())).into_future();
            assert!(tokio::time::timeout(Duration::from_secs(1), &mut put).await.is_err());
            end.send(Bytes::new()).unwrap();
            kv.advance(HOUR);
            let collect = bucket.grace(Duration::ZERO).collect_garbage();
            let (collected, put) = interrupted(&kv, steps, if is_deep { collect.deep() } else { collect }, put).await;
            collected.unwrap();
            assert_only(&kv, Some(&if matches!(put, Some(Ok(_))) { new() } else { old() })).await;
            commits.extend(put.map(|put| put.is_ok()));
        }
        commits.dedup();
        assert_eq!(commits, [true, false]);
    }
}

#[tokio::test(start_paused = true)]
async fn of_two_writers_the_last_wins_or_with_conditions_the_first() {
    for (steps, has_condition) in (0..STEPS).flat_map(|steps| [(steps, false), (steps, true)]) {
        let (kv, bucket) = bucket_with_garbage().await;
        let revision = bucket.head("x").await.unwrap().unwrap().revision;
        let puts = [bucket.put("x", "main"), bucket.put("x", "rival")];
        let [main, rival] = puts.map(|put| if has_condition { put.if_revision(revision) } else { put });
        let (main, Some(rival)) = interrupted(&kv, steps, main, rival.into_future()).await else { continue };
        let [main, rival] = [main, rival].map(|put| put.ok().map(|blob| blob.revision));
        assert_eq!(main.iter().chain(&rival).count(), if has_condition { 1 } else { 2 });
        assert_only(&kv, Some(&if main > rival { "main" } else { "rival" }.into())).await;
    }
}
