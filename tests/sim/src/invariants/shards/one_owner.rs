//! One owner (specific to kv): the replicas of a shard agree on its arc of the hash ring at each epoch, and no two
//! shards own the same position at the same epoch.

use std::collections::BTreeMap;

use kv_core::{
    shard_map::Arc,
    types::{Epoch, ShardId},
};
use kv_judge::{consistency::Violation, history::Moment};

use crate::invariants::facts::Fact;

/// Checks that no two shards own the same position on the hash ring at the same epoch (the version of a shard's entry
/// in the shard map). Records each shard's hash range at every epoch.
#[derive(Debug, Default)]
pub struct OneOwner {
    arcs: BTreeMap<(ShardId, Epoch), Arc>,
}

impl OneOwner {
    /// Checks the hash range that a replica reports for its shard against all ranges reported earlier.
    ///
    /// # Errors
    /// Fails if two shards own the same hash ring position at one epoch, or if a shard has two different ranges at one
    /// epoch.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let Fact::View(view) = fact else { return Ok(()) };
        let Some(arc) = view.arc else { return Ok(()) };
        let shard = view.place.shard;
        let epoch = view.epoch;
        let violation = |what| Err(Violation { property: "one owner", what, at });
        if let Some(known) = self.arcs.get(&(shard, epoch)) {
            if *known == arc {
                return Ok(());
            }
            return violation(format!("{} holds {arc:?} at epoch {epoch}, another replica {known:?}", view.place));
        }
        // A linear scan is fine: new arcs only appear when the ring is divided, which is rare.
        for ((other, _), held) in self.arcs.iter().filter(|((other, at), _)| *other != shard && *at == epoch) {
            if arc.first <= held.last && held.first <= arc.last {
                return violation(format!(
                    "shard {shard} holds {arc:?} at epoch {epoch}, of which shard {other} holds {held:?}"
                ));
            }
        }
        self.arcs.insert((shard, epoch), arc);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kv_core::types::{Position, ReplicaId};

    use super::*;
    use crate::invariants::facts::{
        ReplicaLocation, ReplicaView,
        testing::{check_facts, place},
    };

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = OneOwner::default();
        check_facts(facts, |at, fact| property.check(at, fact))
    }

    fn holds(shard: u64, epoch: u64, first: u64, last: u64) -> Fact {
        let place = ReplicaLocation { shard: ShardId(shard), replica: ReplicaId(shard), ..place(1) };
        let arc = Some(Arc { first: Position(first), last: Position(last) });
        Fact::View(ReplicaView { place, arc, epoch: Epoch(epoch), ..Default::default() })
    }

    #[test]
    fn a_ring_with_disjoint_arcs_is_accepted() {
        let facts = [holds(1, 1, 0, 9), holds(2, 1, 10, 19), holds(1, 2, 0, 4), holds(3, 2, 5, 9), holds(1, 1, 0, 9)];
        assert_eq!(verdict(&facts), Ok(()));
    }

    #[test]
    fn two_owners_or_two_arcs_are_rejected() {
        assert!(verdict(&[holds(1, 1, 0, 9), holds(2, 1, 9, 19)]).is_err());
        assert!(verdict(&[holds(1, 1, 0, 9), holds(1, 1, 0, 8)]).is_err());
    }
}
