//! Rounds of reads between nodes: for which shards a peer may still lead, and what peers say of this node's own.
//!
//! [`crate::turn::rounds`] tells why a round is a proof.

use super::Replicas;
use crate::{
    model::{
        level::Level,
        types::{NodeId, ShardId},
    },
    node::environment::{refusal::refuse, view::NodeView},
    turn::{
        Context,
        io::MessageRefusal,
        message::{ClaimedLeadership, LEADERSHIPS_MAX, LeadershipRound, PeerMessage},
    },
};

/// A peer asks for which of these shards it is still known here as the leader.
pub(crate) fn handle_request(
    from: NodeId,
    round: LeadershipRound,
    leaderships: &[ClaimedLeadership],
    replicas: &mut Replicas,
    cx: &mut Context<'_>,
) {
    if leaderships.is_empty() || leaderships.len() > LEADERSHIPS_MAX {
        return refuse(from, None, MessageRefusal::LeadershipCheckSize, cx.outputs);
    }

    let mut lie = None;
    let mut shards = Vec::with_capacity(leaderships.len());
    for leadership in leaderships {
        let shard = leadership.shard;
        match replicas.get(shard).map(|replica| replica.accepts_leader(from, *leadership, cx.map)) {
            Some(Ok(true)) => shards.push(shard),
            Some(Ok(false)) => {}
            Some(Err(reason)) => lie = lie.or(Some((shard, reason))),
            None => lie = lie.or(Some((shard, MessageRefusal::ShardNotHere))),
        }
    }

    // Only the first fault is reported, so that a message is refused once, however long its list.
    if let Some((shard, reason)) = lie {
        refuse(from, Some(shard), reason, cx.outputs);
    }

    // The promise is made before the answer leaves, since the leader will rely on it for a lease.
    if !shards.is_empty() {
        let promise_micros = promise(&shards, replicas, cx);
        cx.send(from, PeerMessage::LeadershipAnswer { round, shards, promise_micros });
    }
}

/// Binds the replicas of these shards to their leaders, and returns for how long. Nothing is promised while the node
/// could go back to release 0.1.0, which would vote at once after its start.
fn promise(shards: &[ShardId], replicas: &mut Replicas, cx: &Context<'_>) -> u64 {
    let micros = cx.settings.promise_micros();
    if micros == 0 || NodeView::of(cx).level() < Level::MEMBERS {
        return 0;
    }
    for shard in shards {
        // A quiescent replica is not woken for this.
        if let Some(slot) = replicas.slots.slot(*shard) {
            slot.replica.promise(cx.steady.plus_micros(micros));
        }
    }
    micros
}

/// A peer still knows this node as the leader of these shards.
pub(crate) fn handle_response(
    from: NodeId,
    round: LeadershipRound,
    shards: &[ShardId],
    promise_micros: u64,
    replicas: &mut Replicas,
    cx: &mut Context<'_>,
) {
    if shards.is_empty() || shards.len() > LEADERSHIPS_MAX {
        return refuse(from, None, MessageRefusal::LeadershipAnswerSize, cx.outputs);
    }
    // An honest peer may answer a round from before this node's restart. That is no lie, but proves nothing.
    if !cx.outbox.rounds.is_from_this_run(round) {
        point!(StaleRoundConfirmed);
        return;
    }
    if !cx.outbox.rounds.was_sent(round) {
        return refuse(from, None, MessageRefusal::LeadershipCheckNotSent, cx.outputs);
    }

    let lease_micros = cx.settings.lease_micros_for(promise_micros);
    let mut lie = None;
    for shard in shards {
        match replicas.get_mut(*shard).map(|replica| replica.record_round_ack(from, round.number, lease_micros)) {
            // A replica needs a pass only if the answer has completed a round, so that its reads can be answered.
            Some(Ok(true)) => replicas.touch(*shard),
            Some(Ok(false)) => {}
            Some(Err(reason)) => lie = lie.or(Some((*shard, reason))),
            None => lie = lie.or(Some((*shard, MessageRefusal::ShardNotHere))),
        }
    }

    if let Some((shard, reason)) = lie {
        refuse(from, Some(shard), reason, cx.outputs);
    }
}
