//! Steps for a leader that their node can't reach.
//!
//! A replica that names such a leader gets the step once more, with a mark in the shard's id. It passes the step on to the
//! leader, and the answer back. Steps may come late and twice in any case, so the detour needs no further rule.

use std::collections::BTreeMap;

use super::SERVED_MICROS;
use crate::{
    model::{
        command::two_phase::{Step, StepAnswer, StepFailure},
        level::Level,
        types::{NodeId, ShardId, Time},
    },
    node::Node,
    storage::disk::StateStore,
    turn::{io::Output, message::PeerMessage},
};

/// The mark. No shard has an id with this bit.
const PASS_ON: u64 = 1 << 63;

/// The steps that this node has passed on, by its own numbers: their senders, their numbers there, and when they are forgotten.
#[derive(Default)]
pub(super) struct Detours(BTreeMap<u64, (NodeId, u64, Time)>);

impl Detours {
    /// Forgets the steps that got no answer in time.
    pub(super) fn tick(&mut self, steady: Time) {
        self.0.retain(|_, (.., until)| steady < *until);
    }

    /// Passes a leader's answer back, if it is for such a step.
    pub(super) fn answered(&mut self, own: u64, result: Result<StepAnswer, StepFailure>, outputs: &mut Vec<Output>) {
        if let Some((to, number, _)) = self.0.remove(&own) {
            outputs.push(Output::Send { to, message: PeerMessage::StepAnswer { number, result: Box::new(result) } });
        }
    }
}

impl<S: StateStore> Node<S> {
    /// The marked id under which to ask again, if another node has named a leader that this one does not hear.
    pub(super) fn detour(&self, from: NodeId, shard: ShardId, leader: Option<NodeId>) -> Option<ShardId> {
        let is_cut_off = from != self.id && leader.is_some_and(|leader| !self.hears(leader));
        (is_cut_off && self.keeper.map().members.level >= Level::GENERATIONS).then_some(ShardId(shard.0 | PASS_ON))
    }

    /// Passes a marked step on to another leader. Gives back a step that is for the replica here.
    pub(super) fn pass_on(
        &mut self,
        (from, number): (NodeId, u64),
        marked: ShardId,
        step: Box<Step>,
        outputs: &mut Vec<Output>,
    ) -> Option<(ShardId, Box<Step>)> {
        let shard = ShardId(marked.0 & !PASS_ON);
        let leader = self.replicas.get(shard).filter(|_| shard != marked).and_then(|replica| replica.leader());
        let Some(to) = leader.filter(|leader| *leader != self.id) else { return Some((shard, step)) };
        let own = self.unique.next_number();
        self.transactions.detours.0.insert(own, (from, number, self.steady.plus_micros(SERVED_MICROS)));
        outputs.push(Output::Send { to, message: PeerMessage::Step { shard, number: own, step } });
        None
    }
}
