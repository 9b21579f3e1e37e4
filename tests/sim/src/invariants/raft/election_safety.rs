//! Election safety (Raft 5.2): each shard has at most one leader per term.

use std::collections::BTreeMap;

use kv_core::types::{ShardId, Term};
use kv_judge::{consistency::Violation, history::Moment};

use crate::invariants::facts::{Fact, ReplicaLocation, ReplicaView, Role};

/// Checks Raft's election safety by tracking the leader of each shard in each term.
#[derive(Debug, Default)]
pub struct ElectionSafety {
    leaders: BTreeMap<(ShardId, Term), ReplicaLocation>,
}

impl ElectionSafety {
    /// Checks a fact for a violation of election safety.
    ///
    /// # Errors
    /// Fails if a second replica becomes leader of a shard in the same term.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let (place, term) = match fact {
            Fact::BecameLeader { place, term, .. } => (*place, *term),
            Fact::View(ReplicaView { place, term, role: Role::Leader, .. }) => (*place, *term),
            _ => return Ok(()),
        };
        let leader = *self.leaders.entry((place.shard, term)).or_insert(place);
        if leader == place {
            return Ok(());
        }
        let what = format!("{place} leads in term {term}, in which {leader} led");
        Err(Violation { property: "election safety", what, at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::facts::testing::{check_facts, leads, place};

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = ElectionSafety::default();
        check_facts(facts, |at, fact| property.check(at, fact))
    }

    #[test]
    fn one_leader_per_term_is_accepted() {
        assert_eq!(verdict(&[leads(1, 2, 1), leads(2, 3, 1), leads(1, 2, 1), leads(1, 4, 1)]), Ok(()));
    }

    #[test]
    fn two_leaders_in_one_term_are_rejected() {
        assert_eq!(verdict(&[leads(1, 2, 1), leads(2, 2, 1)]).unwrap_err().at.event, 2);
        let view = ReplicaView { place: place(2), term: Term(2), role: Role::Leader, ..Default::default() };
        assert!(verdict(&[leads(1, 2, 1), Fact::View(view)]).is_err());
    }
}
