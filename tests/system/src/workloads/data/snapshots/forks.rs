//! A workload that looks for long forks. Independent writers each increment one counter, while snapshots read all
//! counters and gets read single ones.
//!
//! In a *long fork*, two readers disagree about the order of two writes. Checking sums can't detect that, so the
//! checker searches the whole history for a dependency cycle. A counter's value serves as its version.

use std::time::Duration;

use futures_util::future::join_all;
use kv_client::{Keys, Result};
use kv_judge::checkers::cycles;

use super::Source;
use crate::workloads::data::{Finding, Task, number};

const COUNTERS: [&str; 4] = ["a", "b", "{tag}c", "{tag}d"];
/// The key prefix that each of the three snapshot readers covers. The first two cover all shards, so their snapshots
/// must be coordinated across shards, and may share the same point in time. The third covers a single hash tag, whose
/// keys are all in one shard.
const PREFIXES: [&str; 3] = ["", "", "{tag}"];
/// Number of tasks that read single counters with gets.
const GETTERS: usize = 2;
/// Delay between two reads of all counters, as a number of random sleeps of up to `PAUSE_MILLIS_MAX` ms each.
const READ_PAUSES: usize = 6;

type Transaction = cycles::Transaction<&'static str>;

pub(crate) async fn run(mut task: Task) -> Finding {
    let writers = join_all(COUNTERS.map(|counter| write(task.fork(), counter)));
    let getters = join_all((0..GETTERS).map(|_| get(task.fork())));
    let readers = join_all(PREFIXES.map(|prefix| read_snapshots(task.fork(), prefix)));
    let (writes, gets, snapshots, plain) = tokio::join!(writers, getters, readers, read_plainly(task.fork()));

    let mut finding = judge(&writes.concat(), &gets.concat(), &snapshots.concat(), &plain);
    for snapshots in &snapshots {
        finding.require_nonzero(snapshots.len(), "a reader got no snapshot");
    }
    task.complete(finding)
}

/// Creates the history entry for a call that started at `invoked` and just completed. The entry's lists of reads and
/// writes are left empty, to be filled in afterwards.
fn answered(task: &Task, what: &str, invoked: Duration) -> Transaction {
    Transaction {
        name: format!("{what} at {invoked:.6?}"),
        invoked: invoked.as_micros() as u64,
        completed: Some(task.now().as_micros() as u64),
        reads: Vec::new(),
        writes: Vec::new(),
    }
}

/// Parses a counter's value, which the checker uses as the counter's version. An unparsable value becomes version 0, so
/// that the checker reports it as a stale read.
fn version(value: &[u8]) -> u64 {
    number(value).map_or(0, i64::unsigned_abs)
}

/// Increments `counter` until the workload stops, and returns the acknowledged increments. Increments with an unknown
/// outcome are omitted, because the checker doesn't need them.
async fn write(mut task: Task, counter: &'static str) -> Vec<Transaction> {
    let mut history = Vec::new();
    while task.continue_after_pauses(2).await {
        let invoked = task.now();
        let result = task.client().increment(task.key(counter), 1).await;
        if let Ok(value) = task.record_failure(result) {
            let call = answered(&task, &format!("increment of {counter} to {value}"), invoked);
            history.push(Transaction { writes: vec![(counter, value.unsigned_abs())], ..call });
        }
    }
    history
}

async fn get(mut task: Task) -> Vec<Transaction> {
    let mut history = Vec::new();
    while task.pause_and_continue().await {
        let counter = COUNTERS[task.random.usize(..COUNTERS.len())];
        let invoked = task.now();
        let result = task.client().get(task.key(counter)).await;
        if let Ok(entry) = task.record_failure(result) {
            let reads = vec![(counter, entry.map_or(0, |entry| version(&entry.value)))];
            history.push(Transaction { reads, ..answered(&task, "get", invoked) });
        }
    }
    history
}

async fn read_snapshots(mut task: Task, prefix: &'static str) -> Vec<Transaction> {
    let mut history = Vec::new();
    while task.continue_after_pauses(READ_PAUSES).await {
        let invoked = task.now();
        let opened = task.client().snapshot(Keys::prefix(task.key(prefix))).await;
        let Ok(snapshot) = task.record_failure(opened) else { continue };

        // The snapshot's point in time must lie within the call that opened it, no matter when the reads happen.
        let opening = answered(&task, "snapshot", invoked);
        let reads = read_counters(&mut task, Source::Snapshot(snapshot), prefix).await;
        history.extend(task.record_failure(reads).map(|reads| Transaction { reads, ..opening }));
    }
    history
}

async fn read_plainly(mut task: Task) -> Vec<Transaction> {
    let mut history = Vec::new();
    while task.continue_after_pauses(READ_PAUSES).await {
        let invoked = task.now();
        let source = Source::Plain(task.client());
        let reads = read_counters(&mut task, source, "").await;
        history.extend(
            task.record_failure(reads).map(|reads| Transaction { reads, ..answered(&task, "plain read", invoked) }),
        );
    }
    history
}

/// Reads each counter under `prefix` with either a get or a scan. Sleeps between reads, so that the writers can make
/// progress.
async fn read_counters(task: &mut Task, source: Source, prefix: &str) -> Result<Vec<(&'static str, u64)>> {
    let mut reads = Vec::new();
    for counter in COUNTERS {
        if !counter.starts_with(prefix) {
            continue;
        }

        let key = task.key(counter);
        let value = if task.random.bool() {
            source.get(&key).await?.map(|entry| entry.value)
        } else {
            source.scan(Keys::key(key)).await?.pop().map(|entry| entry.value)
        };
        reads.push((counter, value.as_deref().map_or(0, version)));
        task.pause_and_continue().await;
    }
    Ok(reads)
}

fn judge(writes: &[Transaction], gets: &[Transaction], snapshots: &[Transaction], plain: &[Transaction]) -> Finding {
    let summary = format!("{} increments, {} gets, {} snapshots", writes.len(), gets.len(), snapshots.len());
    let mut finding = Finding::new("forks", summary);
    finding.require_nonzero(gets.len(), "no get succeeded");
    finding.require_nonzero(snapshots.len(), "no snapshot succeeded");

    if let Err(cycle) = cycles::check(&[writes, gets, snapshots].concat()) {
        finding.record_violation(cycle.to_string());
    }

    match cycles::check(&[writes, gets, plain].concat()) {
        Ok(()) => finding.require_nonzero(0, "plain reads passed the check too"),
        Err(_) => finding.summary.push_str(&format!(", {} plain reads with a cycle among them", plain.len())),
    }
    finding
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::*;

    fn saw(a: u64, b: u64) -> Transaction {
        let reads = vec![("a", a), ("b", b)];
        Transaction { name: String::new(), invoked: 0, completed: Some(1), reads, writes: Vec::new() }
    }

    #[test]
    fn only_plain_reads_may_fork_and_they_must() {
        let gets = [saw(0, 0)];
        let ordered = [saw(1, 0), saw(1, 1)];
        let forked = [saw(1, 0), saw(0, 1)];
        assert_eq!(judge(&[], &gets, &ordered, &forked).verdict(), Verdict::Ok);
        assert_eq!(judge(&[], &gets, &ordered, &ordered).verdict(), Verdict::Undecided);
        assert_eq!(judge(&[], &gets, &[], &forked).verdict(), Verdict::Undecided);
        judge(&[], &gets, &forked, &forked).assert_refuses("no order explains");
    }
}
