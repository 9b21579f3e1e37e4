//! Ends the locks and lists that no coordinator ends: it has died, is cut off, or its `Prepare` came late.
//!
//! Once a second the node looks at the shards that it leads. A lock that it sees for the second time goes to the primary shard, which
//! aborts an undecided transaction and says how to finish the lock. A listed lock that it sees for the second time is finished,
//! and then struck. So a dead coordinator blocks a key for up to two seconds and two syncs, while the shards have leaders.
//!
//! Invariant: the time decides no safety. A transaction that is only slow is aborted, and its client begins again.

use std::collections::{BTreeMap, BTreeSet};

use super::step_sender::Purpose;
use crate::{
    model::{
        command::{
            transaction::TRANSACTION_KEYS_MAX,
            two_phase::{LockId, NotDone, Owner, Resolve, Step},
        },
        types::{Position, Sequence, Time},
    },
    node::Node,
    storage::disk::StateStore,
    turn::io::Output,
};

/// Microseconds between two looks.
const LOOK_MICROS: u64 = 1_000_000;
/// A look begins no errand while the node has so many. The next look tries again.
const SENT_STEPS_MAX: usize = 16_384;

/// The locks that the last look saw, in their shards and on lists.
#[derive(Default)]
pub(super) struct Standing {
    ticks: u64,
    locks: BTreeSet<LockId>,
    listed: BTreeSet<LockId>,
}

impl<S: StateStore> Node<S> {
    pub(super) fn tick_recovery(&mut self, now: Time, outputs: &mut Vec<Output>) {
        for locks in std::mem::take(&mut self.transactions.finished).chunks(TRANSACTION_KEYS_MAX) {
            self.send_step(Step::Forget(locks.to_vec()), Purpose::Strike, now, outputs);
        }
        self.transactions.standing.ticks += 1;
        if self.transactions.standing.ticks * self.settings.tick_micros < LOOK_MICROS || mutant!("GC9") {
            return;
        }
        let (locks, listed) = self.look();
        let resolves = locks.iter().flat_map(|(owner, locks)| {
            let resolve = |locks: &[LockId]| Resolve {
                owner: *owner,
                floor: Sequence(0),
                reason: NotDone::Aborted,
                locks: locks.to_vec(),
            };
            locks.chunks(TRANSACTION_KEYS_MAX).map(move |locks| (owner.primary, Step::Resolve(resolve(locks))))
        });
        let finishes = listed.iter().flat_map(|(primary, locks)| {
            locks.chunks(TRANSACTION_KEYS_MAX).map(|locks| (*primary, Step::Finish(locks.to_vec())))
        });
        point!(LockRecovered if !locks.is_empty());
        point!(ListRecovered if !listed.is_empty());
        for (primary, step) in resolves.chain(finishes) {
            if self.transactions.errands.len() < SENT_STEPS_MAX {
                self.send_step(step, Purpose::Free(primary), now, outputs);
            }
        }
    }

    /// The locks and the listed locks that have stood since the last look, and that no errand of this node frees.
    fn look(&mut self) -> (BTreeMap<Owner, Vec<LockId>>, Finishes) {
        let before = std::mem::take(&mut self.transactions.standing);
        let mut under_way = BTreeSet::<LockId>::new();
        for errand in self.transactions.errands.values() {
            match &errand.step {
                Step::Resolve(resolve) => under_way.extend(&resolve.locks),
                Step::Finish(locks) => under_way.extend(locks.iter().map(|(lock, _)| lock)),
                Step::Forget(locks) => under_way.extend(locks.iter().map(|(_, lock)| lock)),
                Step::Prepare(_) | Step::Decide(_) => {}
            }
        }
        let (standing, mut locks, mut listed) = (&mut self.transactions.standing, BTreeMap::new(), Finishes::new());
        for state in self.replicas.values().filter(|replica| replica.leads()).filter_map(|replica| replica.state()) {
            for (owner, lock) in state.locks().map(|lock| (lock.owner, lock.id())) {
                standing.locks.insert(lock);
                if before.locks.contains(&lock) && !under_way.contains(&lock) {
                    locks.entry(owner).or_insert_with(Vec::new).push(lock);
                }
            }
            for (primary, lock) in state.listed() {
                standing.listed.insert(lock);
                if before.listed.contains(&lock) && !under_way.contains(&lock) {
                    listed.entry(primary).or_default().push((lock, true));
                }
            }
        }
        (locks, listed)
    }
}

/// The locks to commit, by their primary shards.
type Finishes = BTreeMap<Position, Vec<(LockId, bool)>>;
