//! Tracks what a diverged replica leaves behind once it is repaired: the entries that it applied in the meantime, which
//! were withheld from the checkers, and the checkpoints that it wrote.
//!
//! The entries matter because the replica may be the only one that applied some of them, and it may now expose their
//! effects. A diverged state can give a command the wrong outcome, so outcomes are taken from the model up to the index
//! at which the replica is known to be correct.
//!
//! The checkpoints matter because a later start may fall back to one of them if the newer files are corrupt. The
//! replica has then diverged again, just as when it wrote that checkpoint, and the digest comparison at checkpoint
//! marks must detect this as before.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::types::{Digest, LogIndex, ShardId};

use crate::{
    invariants::facts::{AppliedCommand, EntryFingerprint, Fact, ReplicaLocation},
    simulator::world::World,
};

/// A Raft entry that a replica applied while its state may have diverged, and that was withheld from the checkers.
#[derive(Debug)]
pub(crate) struct UnreportedEntry {
    pub(crate) place: ReplicaLocation,
    pub(crate) entry: EntryFingerprint,
    pub(crate) commands: Vec<AppliedCommand>,
}

/// Tracks the after-effects of deliberately corrupted replicas, by node and shard: the log entries that they applied
/// but that were not yet reported to the checkers, and the checkpoints that they wrote with a wrong state.
#[derive(Debug, Default)]
pub(crate) struct RepairedStates {
    /// For each deliberately corrupted replica, the log entries that it applied but that were not yet reported to the
    /// correctness checkers, in index order.
    unreported: BTreeMap<(usize, ShardId), Vec<UnreportedEntry>>,
    /// For each replica, the log index and digest of each checkpoint that holds a diverged state.
    bad_checkpoints: BTreeMap<(usize, ShardId), BTreeSet<(LogIndex, Digest)>>,
}

impl RepairedStates {
    /// Stores a log entry that a corrupted replica applied, so that it can be reported to the checkers later. The
    /// replica may apply the same entry again after loading a checkpoint, in which case only the last application is
    /// kept.
    pub(crate) fn keep(&mut self, node: usize, applied: UnreportedEntry) {
        let unreported = self.unreported.entry((node, applied.place.shard)).or_default();
        unreported.retain(|earlier| earlier.entry.index < applied.entry.index);
        unreported.push(applied);
    }

    /// Removes and returns the log entries that a corrupted replica applied, and that were not yet reported to the
    /// checkers.
    pub(crate) fn take(&mut self, node: usize, shard: ShardId) -> Vec<UnreportedEntry> {
        self.unreported.remove(&(node, shard)).unwrap_or_default()
    }

    /// Stops tracking a corrupted replica that was deleted, discarding the records of its unreported log entries and
    /// incorrect checkpoints.
    pub(crate) fn forget(&mut self, node: usize, shard: ShardId) {
        self.unreported.remove(&(node, shard));
        self.bad_checkpoints.remove(&(node, shard));
    }

    /// Checks whether a replica has a checkpoint with a diverged state that a restart could load.
    pub(crate) fn has_bad_checkpoint(&self, node: usize, shard: ShardId) -> bool {
        self.bad_checkpoints.contains_key(&(node, shard))
    }

    fn record_bad_checkpoint(&mut self, node: usize, shard: ShardId, index: LogIndex, digest: Digest) {
        self.bad_checkpoints.entry((node, shard)).or_default().insert((index, digest));
    }

    /// Returns whether the checkpoint at `index`, which a restarted replica loaded, was written while its state was
    /// corrupted. Also stops tracking any such checkpoints that are not in `found`, the checkpoints still on disk.
    fn loads(&mut self, node: usize, shard: ShardId, found: &[(LogIndex, Digest)], index: LogIndex) -> bool {
        let Some(spoiled) = self.bad_checkpoints.get_mut(&(node, shard)) else { return false };
        spoiled.retain(|checkpoint| found.contains(checkpoint));
        let is_wrong = spoiled.iter().any(|(at, _)| *at == index);
        if spoiled.is_empty() {
            self.bad_checkpoints.remove(&(node, shard));
        }
        is_wrong
    }
}

impl World {
    /// Handles a newly durable checkpoint. If the replica's state may be corrupted and the digest differs from the
    /// reference model's, records the checkpoint as bad, because the replica may load it after a restart.
    pub(crate) fn wrote_checkpoint(&mut self, node: usize, shard: ShardId, index: LogIndex, digest: Digest) {
        let may_be_wrong = self.divergence.is_altered(node, shard) || self.divergence.is_suspect(node, shard);
        if may_be_wrong && self.observer.digest_at(shard, index) != Some(digest) {
            self.divergence.repaired.record_bad_checkpoint(node, shard, index, digest);
        }
    }

    /// Handles a checkpoint that a replica loaded at startup. If the checkpoint was taken while the replica's state was
    /// corrupted, marks the replica as corrupted again.
    pub(crate) fn loaded_checkpoint(
        &mut self,
        node: usize,
        shard: ShardId,
        found: &[(LogIndex, Digest)],
        index: LogIndex,
    ) {
        if self.divergence.repaired.loads(node, shard, found, index) {
            self.divergence.record_diverged(node, shard, index);
            self.injector.atlas.record_diverged_again(node, shard);
            self.trace.log(self.now, || format!("n{} loaded a wrong state of shard {shard}", node + 1));
        }
    }

    /// Reports to the checkers the log entries that a replica applied while its state was corrupted. The state is now
    /// known to be correct at index `correct_at`. If the entire state was reloaded (`loaded`), entries after
    /// `correct_at` are omitted, because the replica will apply them again.
    pub(crate) fn report_withheld_entries(&mut self, node: usize, shard: ShardId, correct_at: LogIndex, loaded: bool) {
        let mut last = None;
        for UnreportedEntry { place, entry, mut commands } in self.divergence.repaired.take(node, shard) {
            if entry.index <= correct_at {
                if let Some(outcomes) = self.observer.outcomes_at(shard, entry.index) {
                    commands.iter_mut().zip(outcomes).for_each(|(command, outcome)| command.outcome = outcome.clone());
                }
            } else if loaded {
                return;
            }
            if last != Some(LogIndex(entry.index.0 - 1)) {
                self.report_fact(&Fact::StateReset { place, index: LogIndex(entry.index.0 - 1) });
            }
            last = Some(entry.index);
            self.report_fact(&Fact::Applied { place, entry, commands });
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_core::types::Term;

    use super::*;

    const SHARD: ShardId = ShardId(1);

    fn applied(index: u64, hash: u64) -> UnreportedEntry {
        let place = ReplicaLocation { shard: SHARD, ..ReplicaLocation::default() };
        let entry = EntryFingerprint { index: LogIndex(index), term: Term(2), hash };
        UnreportedEntry { place, entry, commands: Vec::new() }
    }

    #[test]
    fn an_entry_reapplied_after_a_load_counts_once() {
        let mut repaired = RepairedStates::default();
        [(5, 0), (6, 0), (7, 0), (6, 1)].into_iter().for_each(|(index, hash)| repaired.keep(0, applied(index, hash)));
        let kept: Vec<_> = repaired.take(0, SHARD).iter().map(|kept| (kept.entry.index.0, kept.entry.hash)).collect();
        assert_eq!(kept, [(5, 0), (6, 1)]);
        assert!(repaired.take(0, SHARD).is_empty());
    }

    #[test]
    fn a_bad_checkpoint_is_tracked_until_a_restart_no_longer_finds_it() {
        let (wrong, right) = ((LogIndex(7), Digest(1)), (LogIndex(9), Digest(2)));
        let mut repaired = RepairedStates::default();
        repaired.record_bad_checkpoint(0, SHARD, wrong.0, wrong.1);
        assert!(!repaired.loads(0, SHARD, &[wrong, right], right.0));
        assert!(repaired.has_bad_checkpoint(0, SHARD));
        assert!(repaired.loads(0, SHARD, &[wrong], wrong.0));
        assert!(repaired.has_bad_checkpoint(0, SHARD));
        assert!(!repaired.loads(0, SHARD, &[right], right.0));
        assert!(!repaired.has_bad_checkpoint(0, SHARD));
    }
}
