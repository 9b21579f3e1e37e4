//! Detects failovers: elections that replace a failed leader.
//!
//! Before such an election, a follower loses its leader while still in that leader's term. In a leadership transfer,
//! the term increases first, so transfers are not counted.

use std::collections::BTreeMap;

use kv_core::{
    io::Notice,
    types::{NodeId, ShardId, Term},
};

use crate::telemetry::vitals::disruptions::Cause;

/// The leader that a replica most recently followed.
struct LastLeader {
    leader: NodeId,
    term: Term,
    /// Why the replica lost contact with this leader, or `None` while the replica is still following the leader.
    loss: Option<Cause>,
}

/// Tracks the leader that each of this node's replicas follows, in order to detect failovers.
#[derive(Default)]
pub(super) struct FailoverTracker(BTreeMap<ShardId, LastLeader>);

impl FailoverTracker {
    /// Processes a notice from the core. If the notice completes an election caused by a leader failure, returns the
    /// cause and a description.
    pub(super) fn record(&mut self, notice: &Notice, is_connected: impl Fn(NodeId) -> bool) -> Option<(Cause, String)> {
        match *notice {
            Notice::Role { shard, term, leader: None, .. } => {
                let followed = self.0.get_mut(&shard).filter(|followed| followed.term == term)?;
                let cause = if is_connected(followed.leader) { Cause::LeaderSilent } else { Cause::LeaderDisconnected };
                followed.loss.get_or_insert(cause);
                None
            }
            Notice::Role { shard, term, leader: Some(leader), leads } => {
                let last = self.0.remove(&shard);
                if !leads {
                    self.0.insert(shard, LastLeader { leader, term, loss: None });
                }

                let replaced = last.filter(|last| last.term < term)?;
                let cause = replaced.loss?;
                let symptom = if cause == Cause::LeaderSilent { "fell silent" } else { "was disconnected" };
                Some((cause, format!("node {} {symptom}", replaced.leader)))
            }
            Notice::ReplicaRemoved { shard, .. } => {
                self.0.remove(&shard);
                None
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the descriptions of the failovers detected for a follower that observes the given `(term, leader)`
    /// sequence. Node 2 is treated as disconnected.
    fn counted(roles: &[(u64, Option<u64>)]) -> Vec<String> {
        let mut elections = FailoverTracker::default();
        let mut texts = Vec::new();
        for &(term, leader) in roles {
            let notice = Notice::Role { shard: ShardId(1), leads: false, term: Term(term), leader: leader.map(NodeId) };
            texts.extend(elections.record(&notice, |peer| peer != NodeId(2)).map(|(_, text)| text));
        }
        texts
    }

    #[test]
    fn an_election_names_the_leader_that_failed() {
        let roles = [(1, Some(2)), (1, None), (2, None), (2, Some(3)), (2, None), (3, Some(2))];
        assert_eq!(counted(&roles), ["node 2 was disconnected", "node 3 fell silent"]);
    }

    #[test]
    fn a_first_election_a_false_alarm_and_a_leader_transfer_do_not_count() {
        assert!(counted(&[(0, None), (1, Some(2)), (1, None), (1, Some(2)), (2, None), (2, Some(3))]).is_empty());
    }
}
