//! A workload in which each writer puts sequentially numbered keys, and only starts a put after the previous one was
//! acknowledged. At any point in time, the cluster therefore holds a gapless prefix of each writer's keys. Snapshots
//! and backups must contain such a prefix, including every put that was acknowledged before they started.

use std::{
    num::NonZeroUsize,
    ops::Range,
    sync::atomic::{AtomicI64, Ordering},
};

use futures_util::{TryStreamExt, future::join_all};
use kv_client::{
    KeyEntry, Keys, Result,
    backup::{self, BackupOptions, Store, StoreOptions},
};

use super::{CheckedReads, Source, WRONG_SCANS_MAX};
use crate::workloads::data::{Finding, Task, number};

/// Number of tasks that each write their own sequence of keys.
const WRITERS: usize = 2;
/// How far back a scan starts in a writer's sequence of keys, counted from the last acknowledged key. The scan checks
/// all keys from there on. Backups are checked in full.
const RECENT_KEYS: i64 = 50;
/// Delay between two scans by a reader, as a number of random sleeps of up to `PAUSE_MILLIS_MAX` ms each.
const READ_PAUSES: usize = 6;
/// Delay between two backups, as a number of random sleeps of up to `PAUSE_MILLIS_MAX` ms each.
const BACKUP_PAUSES: usize = 200;

struct Writer {
    prefix: String,
    /// Number of acknowledged puts, which is also the sequence number of the next key.
    acknowledged: AtomicI64,
}

impl Writer {
    fn key(&self, number: i64) -> String {
        format!("{}{number:08}", self.prefix)
    }

    fn keys(&self) -> Keys {
        Keys::prefix(&self.prefix)
    }

    fn acknowledged(&self) -> i64 {
        self.acknowledged.load(Ordering::Relaxed)
    }
}

pub(crate) async fn run(mut task: Task, takes_backups: bool) -> Finding {
    let writer = |writer| Writer { prefix: task.key(&format!("{writer}/")), acknowledged: AtomicI64::new(0) };
    let writers: [Writer; WRITERS] = std::array::from_fn(writer);

    let writing = join_all(writers.each_ref().map(|writer| write(task.fork(), writer)));
    let reading = read(task.fork(), &writers);
    let backing_up = async { if takes_backups { Some(back_up(&mut task, &writers).await) } else { None } };
    let (_, (snapshots, scans), backups) = tokio::join!(writing, reading, backing_up);

    let puts: i64 = writers.iter().map(Writer::acknowledged).sum();
    let mut finding = Finding::new("prefixes", format!("{puts} puts"));
    snapshots.must_be_right("snapshots", &mut finding);
    scans.must_fail("plain scans", &mut finding);
    match backups {
        Some(Ok(backups)) => backups.must_be_right("backups", &mut finding),
        Some(Err(backup::Error::Damaged(damage))) => finding.record_violation(format!("a backup is damaged: {damage}")),
        Some(Err(error)) => finding.require_nonzero(0, &format!("the backups ended early: {error}")),
        None => {}
    }
    task.complete(finding)
}

/// Puts the writer's keys in sequence until the workload stops. A failed put is retried with the same value, so it is
/// harmless if the original is applied later.
async fn write(mut task: Task, writer: &Writer) {
    while task.pause_and_continue().await {
        let next = writer.acknowledged();
        let result = task.client().put(writer.key(next), next.to_string()).await;
        if task.record_failure(result).is_ok() {
            writer.acknowledged.store(next + 1, Ordering::Relaxed);
        }
    }
}

/// Scans the writers' keys until the workload stops. Returns the check results for snapshots and for plain scans, in
/// that order.
async fn read(mut task: Task, writers: &[Writer; WRITERS]) -> (CheckedReads, CheckedReads) {
    let mut snapshots = CheckedReads::default();
    let mut scans = CheckedReads::default();
    while task.continue_after_pauses(READ_PAUSES).await {
        let writer = &writers[task.random.usize(..WRITERS)];
        let acknowledged = writer.acknowledged();
        let opened = task.client().snapshot(writer.keys()).await;
        if let Ok(snapshot) = task.record_failure(opened) {
            let read = scan_slowly(&mut task, Source::Snapshot(snapshot), writer, acknowledged).await;
            snapshots.add(task.record_failure(read));
        }

        if scans.wrong.len() < WRONG_SCANS_MAX {
            let source = Source::Plain(task.client());
            let read = scan_slowly(&mut task, source, writer, writer.acknowledged()).await;
            scans.add(task.record_failure(read));
        }
    }
    (snapshots, scans)
}

/// Scans a writer's most recent keys, and describes any gap or missing key in their sequence.
///
/// The scan is split into two pages, with a delay between them. The first page ends slightly ahead of the writer's
/// current position.
async fn scan_slowly(task: &mut Task, source: Source, writer: &Writer, acknowledged: i64) -> Result<Option<String>> {
    let first = (acknowledged - RECENT_KEYS).max(0);
    let boundary = writer.key(writer.acknowledged() + 2);

    let mut entries = source.scan(writer.keys().from(writer.key(first)).to(&boundary)).await?;
    task.continue_after_pauses(READ_PAUSES).await;
    entries.extend(source.scan(writer.keys().from(&boundary)).await?);

    Ok(flaw(&writer.prefix, first..acknowledged, numbers(&entries)))
}

async fn back_up(task: &mut Task, writers: &[Writer; WRITERS]) -> backup::Result<CheckedReads> {
    let directory = tempfile::tempdir().map_err(|error| backup::Error::Store(error.to_string()))?;
    let store = Store::create(&directory.path().to_string_lossy(), StoreOptions::default()).await?;

    let mut backups = CheckedReads::default();
    while task.continue_after_pauses(if backups.count == 0 { READ_PAUSES } else { BACKUP_PAUSES }).await {
        // Under faults a backup may fail, but must never be incorrect.
        let read = match read_backup(task, &store, writers).await {
            Ok(flaw) => Ok(flaw),
            Err(backup::Error::Cluster(error)) => Err(error),
            Err(error) => return Err(error),
        };
        backups.add(task.record_failure(read));
    }
    Ok(backups)
}

async fn read_backup(task: &mut Task, store: &Store, writers: &[Writer; WRITERS]) -> backup::Result<Option<String>> {
    let mut options = BackupOptions::default();
    options.keep = NonZeroUsize::new(1);
    let acknowledged = writers.each_ref().map(Writer::acknowledged);
    let backup = store.back_up(&task.client(), &options).await?.backup;

    let verified = store.verify(&backup).await?;
    for (writer, acknowledged) in writers.iter().zip(acknowledged) {
        let entries = verified.scan(writer.keys()).try_concat().await?;
        if let Some(flaw) = flaw(&writer.prefix, 0..acknowledged, numbers(&entries)) {
            return Ok(Some(flaw));
        }
    }
    Ok(None)
}

fn numbers(entries: &[KeyEntry]) -> Vec<i64> {
    entries.iter().filter_map(|entry| number(&entry.value)).collect()
}

/// Checks that the sequence numbers in `found` start at `required.start`, have no gaps, and include all of `required`.
/// Returns a description of the problem, if there is one.
fn flaw(prefix: &str, required: Range<i64>, mut found: Vec<i64>) -> Option<String> {
    found.sort_unstable();
    let end = required.start + found.len() as i64;
    match (required.start..).zip(found).find(|(expected, found)| expected != found) {
        Some((expected, found)) => Some(format!("under {prefix} it has put {found} where {expected} must follow")),
        None if end < required.end => Some(format!("under {prefix} it lacks put {end}, which was acknowledged before")),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_and_a_missing_acknowledged_put_are_refused() {
        assert_eq!(flaw("w/", 3..5, vec![5, 3, 4]), None);
        assert!(flaw("w/", 3..5, vec![3, 4, 6]).unwrap().contains("put 6 where 5 must follow"));
        assert!(flaw("w/", 3..5, vec![3]).unwrap().contains("lacks put 4"));
    }
}
