//! Checks the paged retries and the skipped backlog written by release 0.1.4 and later (see
//! `tests/system/releases/pages`).
//!
//! In the `paged` queue, the `workers` group has acknowledged the jobs with even offsets. The remaining offsets are too
//! fragmented to fit in the partition's head record, and many of them spill into two pages. Their retries alternate
//! between being due and being postponed by 300 days.

use std::ops::Range;

use kv_client::{Client, topics::Start};

use super::timers::{job, take};

const JOBS: Range<u64> = 7_900..8_500;

/// Asserts that the `paged` fixture queue has overflow pages, the extra records that store a long list of message
/// offsets. `keys` must be the keys as the old release wrote them, because a later build may store the pages
/// differently.
pub(super) fn check_stored_pages(keys: &[String]) {
    for record in ["index", "s/00000000000000000000", "s/00000000000000000001"] {
        assert!(keys.contains(&format!("topics/paged/{{paged/0}}{record}")), "the archive lacks {record}");
    }
}

/// Checks and consumes the messages of two queues in an old release's fixture: `paged`, whose list of offsets overflows
/// into extra records, and `skipped`, in which one consumer group skipped a message.
pub(super) async fn check_pages_and_skip(client: &Client) {
    check_pages(client).await;

    let skipped = client.topic("skipped");
    assert_eq!(take(&skipped, "workers", 1, 1).await, [(1, "fresh".to_owned())]);
    assert_eq!(take(&skipped, "audit", 2, 1).await, [(0, "stale".to_owned()), (1, "fresh".to_owned())]);
}

async fn check_pages(client: &Client) {
    let queue = client.topic("paged");
    let failed = Vec::from_iter(JOBS.filter(|offset| offset % 2 == 1).map(|offset| (offset, job("paged", offset))));
    assert_eq!(queue.describe().await.unwrap().messages(), failed.len() as u64);

    // A new group starts from the stored offsets, so it would miss messages if a page were not read.
    queue.group("successors").add().await.unwrap();
    assert_eq!(take(&queue, "successors", failed.len(), 1).await, failed);

    let (due, postponed): (Vec<_>, Vec<_>) = failed.into_iter().partition(|(offset, _)| offset % 4 == 1);
    let mut retried = take(&queue, "workers", due.len(), 2).await;
    retried.sort();
    assert_eq!(retried, due);
    assert_eq!(queue.describe().await.unwrap().messages(), postponed.len() as u64);

    assert_eq!(queue.group("workers").skip(Start::Now).await.unwrap(), postponed.len() as u64);
    assert_eq!(queue.describe().await.unwrap().messages(), 0);
}
