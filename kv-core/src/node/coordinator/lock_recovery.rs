//! Cleans up the locks and commit list entries that a coordinator left behind because it crashed, was partitioned, or
//! its `Prepare` arrived late.
//!
//! Once per second, the node scans the shards that it leads. If a lock appears in two consecutive scans, the node sends
//! `Resolve` to the primary shard, which aborts the transaction if it is undecided and replies with how to finish the
//! lock. If a commit list entry appears in two consecutive scans, the node sends `Finish` for the lock and then
//! `Forget`. As long as the shards have leaders, a crashed coordinator therefore blocks a key for at most two seconds
//! plus two WAL syncs.
//!
//! Invariant: safety does not depend on this timing. A transaction that is merely slow is aborted, and its client
//! retries it.

use std::collections::{BTreeMap, BTreeSet};

use super::step_sender::{StepPurpose, StepSender};
use crate::{
    model::{
        command::{
            transaction::TRANSACTION_KEYS_MAX,
            two_phase::{AbortReason, LockId, Resolution, Resolve, Step, TransactionId},
        },
        types::{Position, Sequence},
    },
    node::{local_shards::LocalShards, replicas::Replicas},
    replica::Replica,
    turn::Context,
};

/// The interval between scans for abandoned locks, in microseconds.
const SCAN_MICROS: u64 = 1_000_000;
/// Limit on in-flight two-phase commit steps, at which the periodic scan stops sending requests to release abandoned
/// locks. The next scan picks up the locks that were skipped.
const PENDING_STEPS_MAX: usize = 16_384;

/// Detects and releases the locks that a transaction coordinator abandoned. Also removes released locks from the
/// primary shards' commit lists, which track committed locks until their writes are applied.
#[derive(Default)]
pub(super) struct LockRecovery {
    /// Number of ticks since the last scan for abandoned locks.
    ticks: u64,
    /// The locks that were held during the previous scan, in the shards that this node leads.
    seen_locks: BTreeSet<LockId>,
    /// The locks that the previous scan found on a commit list, which is a primary shard's list of committed locks
    /// whose writes may not be applied yet.
    seen_listed: BTreeSet<LockId>,
    /// The locks whose committed writes have been applied, each with the hash ring position of its transaction's
    /// primary key. The next tick removes them from their primary shards' lists of committed locks.
    finished: Vec<(Position, LockId)>,
}

/// Transaction locks that look abandoned: two consecutive scans found them, and this node is not already releasing
/// them.
#[derive(Default)]
struct AbandonedLocks {
    /// The locks that are still held in their shards, grouped by transaction.
    locks: BTreeMap<TransactionId, Vec<LockId>>,
    /// The locks that a primary shard still lists as committed, meaning that their writes may not be applied yet.
    /// Grouped by the hash ring position of each transaction's primary key.
    listed: BTreeMap<Position, Vec<(LockId, Resolution)>>,
}

impl LockRecovery {
    /// Schedules `locks` for removal from the primary shard's list of committed locks, now that their writes have been
    /// applied. The next tick sends the removals for all transactions in batches.
    pub(super) fn schedule_forget(&mut self, primary: Position, locks: impl Iterator<Item = LockId>) {
        self.finished.extend(locks.map(|lock| (primary, lock)));
    }

    pub(super) fn tick(&mut self, sender: &mut StepSender, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        // A committed lock stays on the commit list until its write is applied. These locks are finished, so remove
        // them in a batch.
        for locks in std::mem::take(&mut self.finished).chunks(TRANSACTION_KEYS_MAX) {
            sender.send(Step::Forget(locks.to_vec()), StepPurpose::Forget, shards, cx);
        }

        self.ticks += 1;
        if self.ticks * cx.settings.tick_micros < SCAN_MICROS {
            return;
        }
        self.ticks = 0;

        let AbandonedLocks { locks, listed } = self.scan(shards.replicas, &sender.locks_being_freed());
        // Never release a lock just because it looks abandoned: its transaction may have committed. Only the primary
        // shard knows the outcome.
        let resolves = locks.iter().flat_map(|(owner, locks)| {
            let resolve = |locks: &[LockId]| Resolve {
                owner: *owner,
                floor: Sequence(0),
                reason: AbortReason::Aborted,
                locks: locks.to_vec(),
            };
            locks.chunks(TRANSACTION_KEYS_MAX).map(move |locks| (owner.primary, Step::Resolve(resolve(locks))))
        });

        // A lock is on a commit list only if its transaction committed, so it can be finished without a `Resolve`.
        let finishes = listed.iter().flat_map(|(primary, locks)| {
            locks.chunks(TRANSACTION_KEYS_MAX).map(|locks| (*primary, Step::Finish(locks.to_vec())))
        });

        point!(LockRecovered if !locks.is_empty());
        point!(ListRecovered if !listed.is_empty());
        for (primary, step) in resolves.chain(finishes) {
            if sender.pending_count() < PENDING_STEPS_MAX {
                sender.send(step, StepPurpose::Unlock(primary), shards, cx);
            }
        }
    }

    fn scan(&mut self, replicas: &Replicas, being_freed: &BTreeSet<LockId>) -> AbandonedLocks {
        // A lock found by a single scan most likely belongs to a running transaction. It only counts as abandoned if
        // two consecutive scans find it.
        let old_locks = std::mem::take(&mut self.seen_locks);
        let old_listed = std::mem::take(&mut self.seen_listed);
        let mut abandoned = AbandonedLocks::default();
        for state in replicas.iter().filter(|replica| replica.leads()).filter_map(Replica::state) {
            for (owner, lock) in state.locks().map(|lock| (lock.owner, lock.id())) {
                self.seen_locks.insert(lock);
                if old_locks.contains(&lock) && !being_freed.contains(&lock) {
                    abandoned.locks.entry(owner).or_default().push(lock);
                }
            }
            for (primary, lock) in state.commit_list() {
                self.seen_listed.insert(lock);
                if old_listed.contains(&lock) && !being_freed.contains(&lock) {
                    abandoned.listed.entry(primary).or_default().push((lock, Resolution::Commit));
                }
            }
        }
        abandoned
    }
}
