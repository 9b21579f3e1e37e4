//! Steps for a leader that their node can't reach.
//!
//! A replica that names such a leader gets the step once more, with a mark in the shard's id. It passes the step on to
//! the leader, and the answer back. Steps may come late and twice in any case, so the detour needs no further rule.
//!
//! Single calls and the steps of transactions are relayed in this way. Changes of members, shards and users are not.

use std::collections::BTreeMap;

use super::own_requests::PEER_STEP_TIMEOUT_MICROS;
use crate::{
    model::{
        command::two_phase::{Step, StepAnswer, StepFailure},
        level::Level,
        types::{NodeId, ShardId, Time},
    },
    node::{environment::view::NodeView, members::peers::Peers, replicas::Replicas},
    replica::Replica,
    turn::{Context, io::Output, message::PeerMessage},
};

/// The mark. No shard has an id with this bit.
const RELAY_FLAG: u64 = 1 << 63;

/// The steps that this node has passed on, by its own numbers for them.
#[derive(Default)]
pub(super) struct RelayedSteps(BTreeMap<u64, RelayedStep>);

struct RelayedStep {
    sender: NodeId,
    /// The sender's number for the step.
    number: u64,
    /// The time of the steady clock at which this node forgets it.
    until: Time,
}

impl RelayedSteps {
    /// The marked id under which to send a step again, if the node `from` has named a leader that this one does not
    /// hear.
    pub(super) fn flagged_shard_id(
        shard: ShardId,
        from: NodeId,
        leader: Option<NodeId>,
        peers: &Peers,
        view: NodeView<'_>,
    ) -> Option<ShardId> {
        let is_cut_off = from != view.node && leader.is_some_and(|leader| !peers.is_connected(leader));
        (is_cut_off && view.level() >= Level::DETOURS).then_some(ShardId(shard.0 | RELAY_FLAG))
    }

    /// Passes a marked step on to another leader. Gives back a step that is for the replica here.
    pub(super) fn relay_step(
        &mut self,
        sender: NodeId,
        number: u64,
        marked: ShardId,
        step: Box<Step>,
        replicas: &Replicas,
        cx: &mut Context<'_>,
    ) -> Option<(ShardId, Box<Step>)> {
        let shard = ShardId(marked.0 & !RELAY_FLAG);
        let leader = replicas.get(shard).filter(|_| shard != marked).and_then(Replica::leader);
        let Some(to) = leader.filter(|leader| *leader != cx.node) else { return Some((shard, step)) };
        let own = cx.unique.next_number();
        self.0.insert(own, RelayedStep { sender, number, until: cx.steady.plus_micros(PEER_STEP_TIMEOUT_MICROS) });
        // The step goes on without the mark, so it is passed on at most once.
        cx.send(to, PeerMessage::Step { shard, number: own, step });
        None
    }

    /// Passes a leader's answer back, if it is for such a step.
    pub(super) fn relay_response(
        &mut self,
        own: u64,
        result: Result<StepAnswer, StepFailure>,
        outputs: &mut Vec<Output>,
    ) {
        if let Some(RelayedStep { sender, number, .. }) = self.0.remove(&own) {
            let message = PeerMessage::StepAnswer { number, result: Box::new(result) };
            outputs.push(Output::Send { to: sender, message });
        }
    }

    /// Forgets the steps that got no answer in time.
    pub(super) fn tick(&mut self, steady: Time) {
        self.0.retain(|_, passed| steady < passed.until);
    }
}
