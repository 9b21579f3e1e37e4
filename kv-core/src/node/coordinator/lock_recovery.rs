//! Ends the locks and lists that no coordinator ends: it has died, is cut off, or its `Prepare` came late.
//!
//! Once a second the node scans the shards that it leads. For a lock that it sees for the second time it sends
//! `Resolve` to the primary shard, which aborts an undecided transaction and says how to finish the lock. A listed lock
//! that it sees for the second time it finishes, and then has it forgotten. So a dead coordinator blocks a key for up
//! to two seconds and two syncs, while the shards have leaders.
//!
//! Invariant: safety does not depend on these times. A transaction that is only slow is aborted, and its client begins
//! again.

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

/// Microseconds between two scans.
const SCAN_MICROS: u64 = 1_000_000;
/// A scan sends no step while the node has so many under way. The next scan tries again.
const PENDING_STEPS_MAX: usize = 16_384;

/// The locks that this node watches, and those that it has finished.
#[derive(Default)]
pub(super) struct LockRecovery {
    /// Ticks since the last scan.
    ticks: u64,
    /// The locks that the last scan saw in their shards.
    seen_locks: BTreeSet<LockId>,
    /// The locks that it saw on lists.
    seen_listed: BTreeSet<LockId>,
    /// Finished locks that the next tick takes off their lists.
    finished: Vec<(Position, LockId)>,
}

/// Locks that have stood for two scans, and that no step of this node frees.
#[derive(Default)]
struct AbandonedLocks {
    /// In their shards, by their transactions.
    locks: BTreeMap<TransactionId, Vec<LockId>>,
    /// On lists, by the primary keys of their transactions. All of them are committed.
    listed: BTreeMap<Position, Vec<(LockId, Resolution)>>,
}

impl LockRecovery {
    /// The writes of these listed locks are done. One `Forget` at the next tick serves all transactions until then.
    pub(super) fn forget_soon(&mut self, primary: Position, locks: impl Iterator<Item = LockId>) {
        self.finished.extend(locks.map(|lock| (primary, lock)));
    }

    pub(super) fn tick(&mut self, sender: &mut StepSender, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        // A list keeps a committed lock until its write is done. These are done, and leave their lists in one step.
        for locks in std::mem::take(&mut self.finished).chunks(TRANSACTION_KEYS_MAX) {
            sender.send(Step::Forget(locks.to_vec()), StepPurpose::Forget, shards, cx);
        }

        self.ticks += 1;
        if self.ticks * cx.settings.tick_micros < SCAN_MICROS {
            return;
        }
        self.ticks = 0;

        let AbandonedLocks { locks, listed } = self.scan(shards.replicas, &sender.locks_being_freed());
        // A lock is never freed on suspicion: its transaction may have committed. The primary shard knows.
        let resolves = locks.iter().flat_map(|(owner, locks)| {
            let resolve = |locks: &[LockId]| Resolve {
                owner: *owner,
                floor: Sequence(0),
                reason: AbortReason::Aborted,
                locks: locks.to_vec(),
            };
            locks.chunks(TRANSACTION_KEYS_MAX).map(move |locks| (owner.primary, Step::Resolve(resolve(locks))))
        });

        // A lock stands on a list only if its transaction has committed, so it is finished without a question.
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
        // A lock that one scan sees most likely belongs to a running transaction. Only one that two scans see counts as
        // abandoned.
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
