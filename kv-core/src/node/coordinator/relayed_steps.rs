//! Relays two-phase commit steps through a follower when the sending node cannot reach the shard's leader.
//!
//! If a replica redirects the sender to an unreachable leader, the sender resends the step to that replica with a relay
//! flag set in the shard id. The replica forwards the step to the leader, and forwards the response back. Steps must
//! already tolerate being delayed or duplicated, so relaying needs no additional safety rules.
//!
//! Individual requests and transaction steps are relayed this way. Changes to members, shards and users are not.

use std::collections::BTreeMap;

use super::own_requests::PEER_STEP_TIMEOUT_MICROS;
use crate::{
    model::{
        command::two_phase::{Step, StepAnswer, StepFailure},
        types::{NodeId, ShardId, Time},
    },
    node::{environment::view::NodeView, members::peers::Peers, replicas::Replicas},
    replica::Replica,
    turn::{Context, io::Output, message::PeerMessage},
};

/// The recipient of a two-phase commit step, as encoded in the `shard` field of [`PeerMessage::Step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepRecipient {
    /// The receiving node's own replica of the shard handles the step.
    Replica(ShardId),
    /// The receiving node relays the step to the shard's leader, if it knows of a leader on another node.
    RelayToLeader(ShardId),
}

impl StepRecipient {
    /// The bit in a message's `shard` field that asks the receiver to relay the message to the shard's leader. No real
    /// shard id has this bit set.
    const RELAY_FLAG: u64 = 1 << 63;

    /// Encodes the recipient as the `shard` field of a two-phase commit message.
    pub(super) fn encode(self) -> ShardId {
        match self {
            Self::Replica(shard) => shard,
            Self::RelayToLeader(shard) => ShardId(shard.0 | Self::RELAY_FLAG),
        }
    }

    /// Decodes the recipient from the `shard` field of a two-phase commit message.
    pub(super) fn decode(field: ShardId) -> Self {
        let shard = ShardId(field.0 & !Self::RELAY_FLAG);
        if shard == field { Self::Replica(shard) } else { Self::RelayToLeader(shard) }
    }
}

/// The steps that this node has relayed for peers and that await a response, keyed by the step number that this node
/// assigned.
#[derive(Default)]
pub(super) struct RelayedSteps(BTreeMap<u64, RelayedStep>);

struct RelayedStep {
    sender: NodeId,
    /// The number by which the original sender identifies the relayed two-phase commit step.
    number: u64,
    /// When this node stops waiting for the leader's response to the relayed step, on the node's steady (monotonic)
    /// clock.
    until: Time,
}

impl RelayedSteps {
    /// Checks whether to relay a two-phase commit step through the node `from`. Relaying is needed when `from`
    /// redirected the step to a `leader` that this node can't reach.
    pub(super) fn should_relay(from: NodeId, leader: Option<NodeId>, peers: &Peers, view: NodeView<'_>) -> bool {
        from != view.node && leader.is_some_and(|leader| !peers.is_connected(leader))
    }

    /// Forwards a two-phase commit step to the shard's leader, if `recipient` requests relaying and the leader is on
    /// another node. If the step is not forwarded, returns it with its shard id for the local replica to handle.
    pub(super) fn relay_step(
        &mut self,
        sender: NodeId,
        number: u64,
        recipient: StepRecipient,
        step: Box<Step>,
        replicas: &Replicas,
        cx: &mut Context<'_>,
    ) -> Option<(ShardId, Box<Step>)> {
        let shard = match recipient {
            StepRecipient::Replica(shard) => return Some((shard, step)),
            StepRecipient::RelayToLeader(shard) => shard,
        };
        let leader = replicas.get(shard).and_then(Replica::leader);
        let Some(to) = leader.filter(|leader| *leader != cx.node) else { return Some((shard, step)) };
        let own = cx.unique.next_number();
        self.0.insert(own, RelayedStep { sender, number, until: cx.steady.plus_micros(PEER_STEP_TIMEOUT_MICROS) });
        // Clear the relay flag, so that a step is relayed at most once.
        cx.send(to, PeerMessage::Step { shard: StepRecipient::Replica(shard).encode(), number: own, step });
        None
    }

    /// Forwards the leader's response to a relayed two-phase commit step back to the original sender. `own` is the
    /// number that this node gave the step when relaying it. Unknown numbers are ignored.
    pub(super) fn relay_response(
        &mut self,
        own: u64,
        result: Result<StepAnswer, StepFailure>,
        outputs: &mut Vec<Output>,
    ) {
        if let Some(&RelayedStep { sender, number, .. }) = self.0.get(&own) {
            if result != Ok(StepAnswer::Admitted) {
                self.0.remove(&own);
            }
            let message = PeerMessage::StepAnswer { number, result: Box::new(result) };
            outputs.push(Output::Send { to: sender, message });
        }
    }

    /// Drops the relayed steps that timed out without a response.
    pub(super) fn tick(&mut self, steady: Time) {
        self.0.retain(|_, passed| steady < passed.until);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the wire encoding of step recipients, which must never change because nodes running different releases
    /// exchange it.
    #[test]
    fn recipients_keep_their_wire_values() {
        for (recipient, wire) in [
            (StepRecipient::Replica(ShardId(0)), 0),
            (StepRecipient::Replica(ShardId(7)), 7),
            (StepRecipient::Replica(ShardId(0x7fff_ffff_ffff_ffff)), 0x7fff_ffff_ffff_ffff),
            (StepRecipient::RelayToLeader(ShardId(0)), 0x8000_0000_0000_0000),
            (StepRecipient::RelayToLeader(ShardId(7)), 0x8000_0000_0000_0007),
            (StepRecipient::RelayToLeader(ShardId(0x7fff_ffff_ffff_ffff)), 0xffff_ffff_ffff_ffff),
        ] {
            assert_eq!(recipient.encode(), ShardId(wire));
            assert_eq!(StepRecipient::decode(ShardId(wire)), recipient);
        }
    }
}
