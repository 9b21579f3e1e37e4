//! The shared-read workload, which tests shared read locks. It runs in rounds, each with a new shared key. Several
//! readers keep committing transactions that require the shared key to be unchanged, or carry it as a fence, and write
//! the round's number to their own *slot* key. Meanwhile a writer changes the shared key once.
//!
//! As soon as the writer has seen the change, it reads all slots. No transaction of the round may write a slot after
//! that read, because it would have committed on a stale value. This also catches a writer that passed a reader's lock.
//!
//! The readers don't pause, so their locks overlap. The last rounds run on a healthy cluster, where the writer must
//! not be starved by them.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::join_all;
use kv_client::{Client, Consistency, Durability, Entry, ErrorKind, LockGuard, Revision, Transaction};
use tokio::time::sleep;

use super::{Finding, RETRY_TIMEOUT, Task, number};

/// Number of tasks that read the shared key concurrently.
const READERS: usize = 6;
/// Time to live of a shared key that is a lock. Its holder renews it after a third of this time.
const LOCK_TTL: Duration = Duration::from_millis(1_500);
/// Time to live of a shared key that is left to expire.
const EXPIRY_TTL: Duration = Duration::from_millis(400);
/// Interval at which the writer checks whether the shared key has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Number of pauses between two rounds.
const PAUSES_PER_ROUND: usize = 20;

/// The way in which a round's shared key changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// A put, which waits for the readers in the key's shard.
    Put,
    /// A transaction whose primary shard is usually another one. It aborts instead of waiting for the readers.
    Transaction,
    /// The key is a lock, which its holder renews and then releases.
    Release,
    /// The key expires, like the lock of a stalled holder.
    Expiry,
}

const CHANGES: [Change; 4] = [Change::Put, Change::Transaction, Change::Release, Change::Expiry];

#[derive(Debug, Default)]
struct Record {
    /// The rounds, indexed by their number. A round is `None` if its shared key could not be created.
    rounds: Vec<Option<Round>>,
    /// The slot writes that were acknowledged or found by a read. The same write can appear several times.
    writes: Vec<SlotWrite>,
    acknowledged: usize,
}

#[derive(Debug)]
struct Round {
    change: Change,
    /// Whether the round ran after all faults had ended.
    is_healthy: bool,
    /// The revision of each slot after the shared key had changed, or the reason why the writer didn't get that far.
    slots: Result<Vec<Revision>, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SlotWrite {
    round: usize,
    slot: usize,
    revision: Revision,
}

/// A round's shared key, as it was created.
struct SharedKey {
    key: String,
    revision: Revision,
    /// The lock guard, if the key is a lock.
    guard: Option<LockGuard>,
}

pub(super) async fn run(mut task: Task) -> Finding {
    let mut record = Record::default();
    while task.continue_after_pauses(PAUSES_PER_ROUND).await {
        let change = CHANGES[task.random.usize(..CHANGES.len())];
        run_round(&mut task, change, &mut record).await;
    }
    for change in CHANGES {
        run_round(&mut task, change, &mut record).await;
    }
    task.complete(judge(&record))
}

async fn run_round(task: &mut Task, change: Change, record: &mut Record) {
    let round = record.rounds.len();
    let is_healthy = task.is_stopping();
    let client = task.client();
    let created = create(&client, task.key(&format!("shared/{round}")), change).await;
    let Ok(Some(shared)) = task.record_failure(created) else { return record.rounds.push(None) };
    let condition = match &shared.guard {
        Some(guard) => Transaction::new().fence(guard),
        None => Transaction::new().require(&shared.key, shared.revision),
    };

    let is_over = AtomicBool::new(false);
    let readers = join_all((0..READERS).map(|slot| read(task.fork(), &client, &condition, round, slot, &is_over)));
    let writer = async {
        let slots = write(task, shared, change).await;
        is_over.store(true, Relaxed);
        slots
    };
    let (acknowledged, slots) = tokio::join!(readers, writer);

    record.acknowledged += acknowledged.iter().map(Vec::len).sum::<usize>();
    record.writes.extend(acknowledged.into_iter().flatten());
    // The slots also reveal writes whose outcome was unknown, including late ones from earlier rounds.
    for (slot, entry) in slots.iter().flatten().enumerate() {
        let Some(entry) = entry else { continue };
        // Map an unparsable value to a round that doesn't exist, so that the checker rejects it.
        let round = number(&entry.value).and_then(|round| usize::try_from(round).ok()).unwrap_or(usize::MAX);
        record.writes.push(SlotWrite { round, slot, revision: entry.revision });
    }
    let revision = |entry: &Option<Entry>| entry.as_ref().map_or(Revision(0), |entry| entry.revision);
    let slots = slots.map(|slots| slots.iter().map(revision).collect());
    record.rounds.push(Some(Round { change, is_healthy, slots }));
}

/// Creates the shared key for a round with the given `change`. Returns `None` if the response has no revision.
async fn create(client: &Client, key: String, change: Change) -> kv_client::Result<Option<SharedKey>> {
    if change == Change::Release {
        let guard = client.lock(&key).ttl(LOCK_TTL).wait(LOCK_TTL).await?;
        return Ok(Some(SharedKey { key, revision: guard.token(), guard: Some(guard) }));
    }
    let put = client.put(&key, "old").durability(Durability::Sync);
    let receipt = if change == Change::Expiry { put.ttl(EXPIRY_TTL) } else { put }.await?;
    Ok(receipt.revision.map(|revision| SharedKey { key, revision, guard: None }))
}

fn slot_key(task: &Task, slot: usize) -> String {
    task.key(&format!("slot/{slot}"))
}

/// Writes `round` to a slot under `condition`, until the condition fails or one more attempt was made after the round
/// is over. Returns the acknowledged writes.
async fn read(
    mut task: Task,
    client: &Client,
    condition: &Transaction,
    round: usize,
    slot: usize,
    is_over: &AtomicBool,
) -> Vec<SlotWrite> {
    let transaction = condition.clone().put(slot_key(&task, slot), round.to_string());
    let mut writes = Vec::new();
    loop {
        let is_last = is_over.load(Relaxed);
        let result = client.transact(transaction.clone()).await;
        match task.record_failure(result) {
            Ok(committed) => {
                writes.extend(committed.revisions.first().map(|&revision| SlotWrite { round, slot, revision }));
            }
            Err(error) if error.kind() == ErrorKind::Conflict => return writes,
            Err(_) => _ = task.pause_and_continue().await,
        }
        if is_last {
            return writes;
        }
    }
}

/// Lets the readers run for a while, changes the shared key, and returns the slots as they are just after the change.
async fn write(task: &mut Task, shared: SharedKey, change: Change) -> Result<Vec<Option<Entry>>, String> {
    let SharedKey { key, revision, guard } = shared;
    sleep(Duration::from_millis(task.random.u64(50..250))).await;
    match change {
        Change::Put => _ = task.retry(|client| client.put(&key, "new").into_future()).await?,
        Change::Transaction => {
            let log = task.common.tuning.idle.place_key(format!("{key}/log"));
            let transaction = Transaction::new().put(log, "changed").put(&key, "new");
            task.retry(|client| client.transact(transaction.clone()).into_future()).await?;
        }
        Change::Release | Change::Expiry => {}
    }
    if let Some(guard) = guard {
        sleep(LOCK_TTL / 3).await;
        let released = guard.release().await;
        // If the release fails, the lock simply expires.
        let _released = task.record_failure(released);
    }

    let deadline = task.now() + RETRY_TIMEOUT;
    while get(task.fork(), key.clone()).await?.is_some_and(|entry| entry.revision == revision) {
        if task.now() > deadline {
            return Err(format!("{key} was still unchanged after {RETRY_TIMEOUT:?}"));
        }
        sleep(POLL_INTERVAL).await;
    }
    join_all((0..READERS).map(|slot| get(task.fork(), slot_key(task, slot)))).await.into_iter().collect()
}

/// Reads a key linearizably, retrying on errors.
async fn get(mut task: Task, key: String) -> Result<Option<Entry>, String> {
    task.retry(|client| client.get(&key).consistency(Consistency::Linearizable).into_future()).await
}

fn judge(record: &Record) -> Finding {
    let rounds = || record.rounds.iter().flatten();
    let changed = || rounds().filter(|round| round.slots.is_ok());
    let summary =
        format!("{} commits that read a shared key, {} changes of it", record.acknowledged, changed().count());
    let mut finding = Finding::new("readers", summary);
    finding.require_nonzero(record.acknowledged, "no reader committed");
    for change in CHANGES {
        let count = changed().filter(|round| round.change == change).count();
        finding.require_nonzero(count, &format!("no shared key was changed by {change:?}"));
    }

    for Round { change, is_healthy, slots } in rounds() {
        if let (true, Err(why)) = (is_healthy, slots) {
            finding
                .record_violation(format!("without faults, a {change:?} of the shared key didn't get through: {why}"));
        }
    }

    let mut writes = record.writes.clone();
    writes.sort_unstable();
    writes.dedup();
    for SlotWrite { round, slot, revision } in writes {
        let write = || format!("a reader of round {round} wrote slot {slot} at revision {revision}");
        match record.rounds.get(round) {
            None | Some(None) => finding.record_violation(format!("{}, but that round had no readers", write())),
            Some(Some(Round { change, slots: Ok(slots), .. })) if revision > slots[slot] => {
                let seen = slots[slot];
                finding.record_violation(format!(
                    "{}, which was still at revision {seen} after a {change:?} of the shared key",
                    write()
                ));
            }
            Some(Some(_)) => {}
        }
    }
    finding
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::*;

    /// Builds a record with one round for each kind of change, and a single slot. The slot is at revision 10 after the
    /// first change, at 20 after the second, and so on. Each element of `writes` is a round and a revision.
    fn record(writes: &[(usize, u64)]) -> Record {
        let round =
            |(count, change): (u64, _)| Some(Round { change, is_healthy: true, slots: Ok(vec![Revision(10 * count)]) });
        let write = |&(round, revision)| SlotWrite { round, slot: 0, revision: Revision(revision) };
        let rounds = (1..).zip(CHANGES).map(round).collect();
        Record { rounds, writes: writes.iter().map(write).collect(), acknowledged: writes.len() }
    }

    #[test]
    fn a_commit_after_the_shared_key_changed_is_refused() {
        assert_eq!(judge(&record(&[(0, 9), (0, 10), (1, 11), (3, 40)])).verdict(), Verdict::Ok);
        judge(&record(&[(0, 11)])).assert_refuses("revision 11, which was still at revision 10 after a Put");
        judge(&record(&[(2, 35)])).assert_refuses("after a Release");
        judge(&record(&[(4, 1)])).assert_refuses("that round had no readers");
    }

    #[test]
    fn the_writer_may_only_fail_during_faults() {
        let starved = |is_healthy| {
            let mut record = record(&[(0, 1)]);
            record.rounds.push(Some(Round { change: Change::Expiry, is_healthy, slots: Err("timeout".to_owned()) }));
            judge(&record)
        };
        assert_eq!(starved(false).verdict(), Verdict::Ok);
        starved(true).assert_refuses("didn't get through: timeout");
    }

    #[test]
    fn a_run_without_commits_or_without_each_kind_of_change_does_not_pass() {
        assert_eq!(judge(&record(&[])).verdict(), Verdict::Undecided);
        let mut record = record(&[(0, 1)]);
        record.rounds[1] = None;
        assert_eq!(judge(&record).verdict(), Verdict::Undecided);
    }
}
