//! Handles batched ReadIndex rounds between nodes: confirming a peer's leadership of its shards, and processing peers'
//! confirmations of this node's leadership.
//!
//! See [`crate::turn::rounds`] for why a completed round proves leadership.

use super::Replicas;
use crate::{
    model::types::{NodeId, ShardId},
    node::environment::refusal::refuse,
    turn::{
        Context,
        io::MessageRefusal,
        message::{ClaimedLeadership, LEADERSHIPS_MAX, LeadershipRound, PeerMessage},
    },
};

/// Handles a peer's request to confirm its leadership, and responds with the shards for which this node still
/// recognizes it as the leader.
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

    let mut rejection = None;
    let mut shards = Vec::with_capacity(leaderships.len());
    for leadership in leaderships {
        let shard = leadership.shard;
        match replicas.get(shard).map(|replica| replica.accepts_leader(from, *leadership, cx.map)) {
            Some(Ok(true)) => shards.push(shard),
            Some(Ok(false)) => {}
            Some(Err(reason)) => rejection = rejection.or(Some((shard, reason))),
            None => rejection = rejection.or(Some((shard, MessageRefusal::ShardNotHere))),
        }
    }

    // Only report the first error, so that a message is rejected once regardless of how many shards it lists.
    if let Some((shard, reason)) = rejection {
        refuse(from, Some(shard), reason, cx.outputs);
    }

    // Make the promise before sending the response, because the leader will rely on it for a read lease.
    if !shards.is_empty() {
        let promise_micros = promise(&shards, replicas, cx);
        cx.send(from, PeerMessage::LeadershipAnswer { round, shards, promise_micros });
    }
}

/// Makes the replicas of `shards` promise not to help elect another leader, which grants the current leader a read
/// lease. Returns the duration of the promise in microseconds.
fn promise(shards: &[ShardId], replicas: &mut Replicas, cx: &Context<'_>) -> u64 {
    let micros = cx.settings.promise_micros();
    if micros == 0 {
        return 0;
    }
    for shard in shards {
        // Access the replica directly, to avoid waking it if it is quiescent.
        if let Some(slot) = replicas.slots.slot(*shard) {
            slot.replica.promise(cx.steady.plus_micros(micros));
        }
    }
    micros
}

/// Handles a peer's confirmation that it still recognizes this node as the leader of `shards`.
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
    // A correct peer may respond to a round from before this node restarted. That is not a protocol violation, but it
    // confirms nothing.
    if !cx.outbox.rounds.is_from_this_run(round) {
        point!(StaleRoundConfirmed);
        return;
    }
    if !cx.outbox.rounds.was_sent(round) {
        return refuse(from, None, MessageRefusal::LeadershipCheckNotSent, cx.outputs);
    }

    let lease_micros = cx.settings.lease_micros_for(promise_micros);
    let mut rejection = None;
    for shard in shards {
        match replicas.get_mut(*shard).map(|replica| replica.record_round_ack(from, round.number, lease_micros)) {
            // Only schedule the replica if this response completed a round, which allows its pending reads to be
            // served.
            Some(Ok(true)) => replicas.touch(*shard),
            Some(Ok(false)) => {}
            Some(Err(reason)) => rejection = rejection.or(Some((*shard, reason))),
            None => rejection = rejection.or(Some((*shard, MessageRefusal::ShardNotHere))),
        }
    }

    if let Some((shard, reason)) = rejection {
        refuse(from, Some(shard), reason, cx.outputs);
    }
}
