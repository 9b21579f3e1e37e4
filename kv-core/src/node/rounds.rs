//! Rounds of reads between nodes: for which shards a peer may still lead, and what peers say of this node's own.
//!
//! [`crate::turn::rounds`] tells why a round is a proof.

use super::Node;
use crate::{
    model::{
        level::Level,
        types::{NodeId, ShardId},
    },
    replica::consensus::{NO_MEMBER, OTHER_REPLICA},
    storage::disk::StateStore,
    turn::{
        io::{Notice, Output},
        message::{ClaimedLeadership, LEADERSHIPS_MAX, LeadershipRound, PeerMessage},
    },
};

/// The reason for refusing a message about a shard that has no replica on this node.
pub(super) const NOT_HERE: &str = "it is about a shard that does not stand here";
/// The reason for refusing a fact about a shard that its sender does not hold.
pub(super) const NOT_ITS_OWN: &str = "it tells what is not its own to tell";

impl Notice {
    /// Whether this is the refusal of a message that an honest peer sends, too, while only one of the two nodes knows
    /// of a move or a split.
    #[must_use]
    pub fn may_follow_a_change(&self) -> bool {
        matches!(self, Self::Refused { reason: NOT_HERE | NOT_ITS_OWN | NO_MEMBER | OTHER_REPLICA, .. })
    }
}

impl<S: StateStore> Node<S> {
    /// A peer asks for which of these shards it is still known here as the leader.
    pub(super) fn leadership_asked(
        &mut self,
        from: NodeId,
        round: LeadershipRound,
        leaderships: &[ClaimedLeadership],
        outputs: &mut Vec<Output>,
    ) {
        if leaderships.is_empty() || leaderships.len() > LEADERSHIPS_MAX {
            return Self::refuse(from, None, "it asks of no shard, or of more than one message may", outputs);
        }
        let mut lie = None;
        let mut shards = Vec::with_capacity(leaderships.len());
        for leadership in leaderships {
            let shard = leadership.shard;
            match self.replicas.get(shard).map(|replica| replica.recognises(from, *leadership, self.keeper.checked())) {
                Some(Ok(true)) => shards.push(shard),
                Some(Ok(false)) => {}
                Some(Err(reason)) => lie = lie.or(Some((shard, reason))),
                None => lie = lie.or(Some((shard, NOT_HERE))),
            }
        }
        // Only the first fault is told: one message is refused once, however long its list.
        if let Some((shard, reason)) = lie {
            Self::refuse(from, Some(shard), reason, outputs);
        }
        if !shards.is_empty() {
            let promise_micros = self.promise(&shards);
            let message = PeerMessage::LeadershipAnswer { round, shards, promise_micros };
            outputs.push(Output::Send { to: from, message });
        }
    }

    /// Binds the replicas of these shards to their leaders, and returns for how long. Nothing is promised while the node
    /// could go back to release 0.1.0, which would vote at once after its start.
    fn promise(&mut self, shards: &[ShardId]) -> u64 {
        let micros = self.settings.promise_micros();
        if micros == 0 || self.keeper.map().members.level < Level::MEMBERS {
            return 0;
        }
        for shard in shards {
            if let Some(slot) = self.replicas.slot(*shard) {
                slot.replica.promise(self.steady.plus_micros(micros));
            }
        }
        micros
    }

    /// A peer still knows this node as the leader of these shards.
    pub(super) fn leadership_answered(
        &mut self,
        from: NodeId,
        round: LeadershipRound,
        shards: &[ShardId],
        promise_micros: u64,
        outputs: &mut Vec<Output>,
    ) {
        if shards.is_empty() || shards.len() > LEADERSHIPS_MAX {
            return Self::refuse(from, None, "it answers for no shard, or for more than one message may", outputs);
        }
        if !self.rounds.is_of_this_start(round) {
            point!(RoundOfThePastProven);
            return;
        }
        if !self.rounds.was_sent(round) {
            return Self::refuse(from, None, "it answers a round that was never asked", outputs);
        }
        let lease_micros = self.settings.lease_micros_for(promise_micros);
        let mut lie = None;
        for shard in shards {
            match self.replicas.get_mut(*shard).map(|replica| replica.recognised(from, round.number, lease_micros)) {
                Some(Ok(true)) => self.dirty(*shard),
                Some(Ok(false)) => {}
                Some(Err(reason)) => lie = lie.or(Some((*shard, reason))),
                None => lie = lie.or(Some((*shard, NOT_HERE))),
            }
        }
        if let Some((shard, reason)) = lie {
            Self::refuse(from, Some(shard), reason, outputs);
        }
    }
}
