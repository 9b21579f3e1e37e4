//! Same state at a checkpoint mark (specific to kv): a checkpoint is only sent to another node if a quorum of its shard
//! has the same state, or all voters that have any state do. A replica only discards its state if a quorum of other
//! replicas has a different state at the same index.
//!
//! The model separately checks that replicas have the correct state, unless the simulator corrupted it.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    shard_map::ShardMap,
    types::{Digest, LogIndex, ReplicaId, ShardId},
};
use kv_judge::{consistency::Violation, history::Moment};

use crate::invariants::facts::{Fact, ReplicaLocation, groups::ConfigurationHistory};

/// Checks that a replica only sends a checkpoint that a quorum agrees with, and only discards its state if a quorum has
/// a different one. Tracks which replicas had each state digest at each log index.
#[derive(Debug, Default)]
pub struct SameStateAtMark {
    groups: ConfigurationHistory,
    held: BTreeMap<(ShardId, LogIndex), BTreeMap<Digest, BTreeSet<ReplicaId>>>,
    /// The state digest that each replica most recently reported for each log index. It can differ from an earlier
    /// report for the same index, for example if the replica's files were corrupted in between.
    last: BTreeMap<(LogIndex, ReplicaId), Digest>,
    /// The replicas that lost their state and have not had a checkpoint since.
    stateless: BTreeSet<ReplicaId>,
}

impl SameStateAtMark {
    /// Creates the checker for a cluster that is bootstrapped with the given shard map.
    #[must_use]
    pub fn new(layout: &ShardMap) -> Self {
        Self { groups: ConfigurationHistory::new(layout), ..Self::default() }
    }

    /// Checks that a replica only offers a checkpoint to a peer if a quorum has the same state, and only discards its
    /// own state if a quorum has a different one.
    ///
    /// # Errors
    /// Fails if a replica offers a checkpoint that its peers have not confirmed, or discards its state although no
    /// quorum has a different state.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let violation = |what| Err(Violation { property: "the same state at a mark", what, at });
        self.groups.observe(fact);

        match fact {
            Fact::Checkpointed { place, index, digest } => {
                let held = self.held.entry((place.shard, *index)).or_default();
                held.entry(*digest).or_default().insert(place.replica);
                self.last.insert((*index, place.replica), *digest);
                self.stateless.remove(&place.replica);
                Ok(())
            }
            Fact::StateLost { place } => {
                self.stateless.insert(place.replica);
                Ok(())
            }

            Fact::Offered { place, index, digest } => {
                let holders = self.holders(*place, *index).remove(digest).unwrap_or_default();
                let agrees = |voter: ReplicaId| holders.contains(&voter) || self.stateless.contains(&voter);
                let is_undisputed = holders.contains(&place.replica)
                    && self.groups.since(place.shard, *index).iter().any(|(_, group)| group.all_voters().all(agrees));
                if is_undisputed || self.is_quorum(*place, *index, |replica| holders.contains(&replica)) {
                    return Ok(());
                }
                violation(format!("{place} offers its checkpoint at {index}, which only {holders:?} hold"))
            }

            Fact::Discarded { place, index } => {
                let holders = self.holders(*place, *index);
                let own = self.last.get(&(*index, place.replica));
                let mut others = holders.iter().filter(|(digest, _)| Some(*digest) != own).map(|(_, held_by)| held_by);
                let is_other = |held_by: &BTreeSet<ReplicaId>| {
                    self.is_quorum(*place, *index, |replica| replica != place.replica && held_by.contains(&replica))
                };
                if others.any(is_other) {
                    return Ok(());
                }
                violation(format!(
                    "{place} throws its state away at {index}, where no majority of the voters holds another one: {holders:?}"
                ))
            }
            _ => Ok(()),
        }
    }

    /// Checks whether `predicate` holds for a quorum of replicas, in the Raft configuration at `index` or in any later
    /// one. Later configurations count because a replica always compares checkpoint digests using its current
    /// configuration, even for an older index.
    fn is_quorum(&self, place: ReplicaLocation, index: LogIndex, predicate: impl Fn(ReplicaId) -> bool) -> bool {
        self.groups.since(place.shard, index).iter().any(|(_, configuration)| configuration.is_majority(&predicate))
    }

    fn holders(&self, place: ReplicaLocation, index: LogIndex) -> BTreeMap<Digest, BTreeSet<ReplicaId>> {
        self.held.get(&(place.shard, index)).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::facts::testing::{check_facts, configured, place};

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = SameStateAtMark::default();
        let facts = [&[configured(1, &[1, 2, 3])], facts].concat();
        check_facts(&facts, |at, fact| property.check(at, fact))
    }

    fn held(node: u64, digest: u128) -> Fact {
        Fact::Checkpointed { place: place(node), index: LogIndex(7), digest: Digest(digest) }
    }

    fn offered(node: u64, digest: u128) -> Fact {
        Fact::Offered { place: place(node), index: LogIndex(7), digest: Digest(digest) }
    }

    fn discarded(node: u64) -> Fact {
        Fact::Discarded { place: place(node), index: LogIndex(7) }
    }

    #[test]
    fn a_quorums_state_may_be_offered_and_a_conflicting_state_discarded() {
        verdict(&[held(1, 5), held(2, 5), offered(2, 5), held(3, 6), discarded(3)]).unwrap();
    }

    #[test]
    fn one_holder_alone_may_not_offer() {
        verdict(&[held(1, 5), held(2, 6), offered(1, 5)]).unwrap_err();
    }

    #[test]
    fn one_holder_may_offer_only_if_no_other_voter_has_a_state() {
        let lost = |node| Fact::StateLost { place: place(node) };
        verdict(&[held(1, 5), lost(2), lost(3), offered(1, 5)]).unwrap();
        verdict(&[held(1, 5), lost(2), offered(1, 5)]).unwrap_err();
        verdict(&[held(1, 5), lost(2), lost(3), held(3, 6), offered(1, 5)]).unwrap_err();
    }

    #[test]
    fn a_replica_that_had_the_quorums_state_may_have_another_state_now() {
        verdict(&[held(1, 5), held(2, 5), held(3, 5), held(3, 6), discarded(3)]).unwrap();
        verdict(&[held(1, 5), held(3, 5), held(3, 6), discarded(3)]).unwrap_err();
    }

    #[test]
    fn the_voters_are_those_at_the_mark_or_later() {
        let moved = [held(1, 5), held(2, 5), configured(8, &[2, 4, 5]), offered(2, 5)];
        verdict(&moved).unwrap();
        let moved_before = [configured(6, &[2, 4, 5]), held(1, 5), held(2, 5), offered(2, 5)];
        verdict(&moved_before).unwrap_err();
    }

    #[test]
    fn a_single_differing_replica_does_not_justify_discarding_a_state() {
        verdict(&[held(1, 5), held(2, 6), discarded(2)]).unwrap_err();
        verdict(&[held(1, 5), held(2, 5), held(3, 5), discarded(2)]).unwrap_err();
    }
}
