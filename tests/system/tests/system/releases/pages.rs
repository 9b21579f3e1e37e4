//! The paged retries and the skipped backlog that releases from 0.1.4 on wrote (`tests/system/releases/pages`).
//!
//! In the queue `paged`, the group `workers` has acknowledged the jobs with even offsets. The others are too scattered
//! for the partition's head, so two pages list many of them. Their retries are alternately due, and postponed by 300 days.

use std::ops::Range;

use kv_client::{Client, topics::Start};

use super::timers::{job, take};

const JOBS: Range<u64> = 7_900..8_500;

/// Shows by the release's own keys that the archive has pages. A later build may store them otherwise.
pub(super) fn check_stored_pages(keys: &[String]) {
    for record in ["index", "s/00000000000000000000", "s/00000000000000000001"] {
        assert!(keys.contains(&format!("topics/paged/{{paged/0}}{record}")), "the archive lacks {record}");
    }
}

/// Checks both queues, and empties them.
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

    // A new group goes by the stored offsets, so it would miss the messages of a page that is not read.
    assert_eq!(take(&queue, "successors", failed.len(), 1).await, failed);

    let (due, postponed): (Vec<_>, Vec<_>) = failed.into_iter().partition(|(offset, _)| offset % 4 == 1);
    let mut retried = take(&queue, "workers", due.len(), 2).await;
    retried.sort();
    assert_eq!(retried, due);
    assert_eq!(queue.describe().await.unwrap().messages(), postponed.len() as u64);

    assert_eq!(queue.group("workers").skip(Start::Now).await.unwrap(), postponed.len() as u64);
    assert_eq!(queue.describe().await.unwrap().messages(), 0);
}
