//! Transactions over shards: the node sends their [steps](crate::model::command::two_phase), and runs those of other nodes.
//!
//! - [`runs`]: the leader of the primary shard coordinates a client's transaction, and answers it.
//! - [`readers`]: transactions that only read take turns, and give way to writers.
//! - [`errands`]: a step finds the leader of its shard, here or at a peer. [`detours`] lead to one that is cut off.
//! - [`recovery`]: each leader ends what has stood in its state for too long.
//!
//! A step reaches a replica of this node as a request with a number of the node's own. The turn takes the replies to such
//! requests out of its outputs.
//!
//! Invariant: nothing here has to outlive the process. The locks and lists in the shards say all that is left to do.

mod detours;
mod readers;
mod recovery;
mod runs;
mod step_sender;

use std::collections::BTreeMap;

use self::{
    detours::Detours,
    readers::Readers,
    recovery::Standing,
    runs::{OwnSession, Run},
};
use super::{Node, coordinator::step_sender::SentStep};
use crate::{
    model::{
        command::two_phase::{LockId, Step, StepFailure},
        error::{Error, ErrorKind},
        types::{NodeId, Position, RequestId, ShardId, Time},
    },
    storage::disk::StateStore,
    turn::{
        io::{Answer, Operation, Output, Request},
        message::PeerMessage,
    },
};

/// A replica has so many microseconds for the step of another node.
const SERVED_MICROS: u64 = 5_000_000;
/// A turn goes on so many times with the replies that it has made itself. The next turn takes the rest.
const REPLY_ROUNDS_MAX: usize = 4;

/// A node's part in transactions over shards.
#[derive(Default)]
pub(super) struct Transactions {
    runs: BTreeMap<u64, Run>,
    /// Bytes of all runs.
    bytes: usize,
    /// The sessions for callers that have none.
    sessions: BTreeMap<ShardId, OwnSession>,
    readers: Readers,
    errands: BTreeMap<u64, SentStep>,
    detours: Detours,
    /// The node to ask first for each shard without a replica here: the one that answered last, or the next behind a silent one.
    leaders: BTreeMap<ShardId, NodeId>,
    /// Finished locks that the next tick strikes off their lists.
    finished: Vec<(Position, LockId)>,
    standing: Standing,
    /// The requests to replicas of this node.
    asked: BTreeMap<RequestId, Asker>,
    last_asked: u64,
    replies: Vec<(Asker, Result<Answer, Error>)>,
}

/// The party that waits for the reply of a replica here.
#[derive(Clone, Copy)]
enum Asker {
    SentStep(u64),
    Peer(NodeId, u64),
    Session(ShardId),
}

impl Transactions {
    /// Whether no step is under way.
    pub(super) fn is_idle(&self) -> bool {
        self.errands.is_empty()
    }

    /// Whether the last turn has left replies.
    pub(super) fn has_replies(&self) -> bool {
        !self.replies.is_empty()
    }

    /// Takes the replies to the node's own requests out of the outputs, from this one on.
    #[inline]
    pub(super) fn take_replies(&mut self, first: usize, outputs: &mut Vec<Output>) {
        if self.asked.is_empty() {
            return;
        }
        let is_own = |output: &mut Output| matches!(output, Output::Reply { request, .. } if request.is_of_node());
        for output in outputs.extract_if(first.., is_own) {
            if let Output::Reply { request, result } = output {
                self.replies.extend(self.asked.remove(&request).map(|asker| (asker, result)));
            }
        }
    }

    /// The node's clock went back by so much. Sent steps go by the steady clock.
    pub(super) fn clock_went_back(&mut self, micros: u64) {
        self.runs.values_mut().for_each(|run| run.deadline = run.deadline.minus_micros(micros));
    }
}

impl<S: StateStore> Node<S> {
    /// Goes on with the replies of this turn, whose outputs begin at `first`. So the next step shares the turn's block.
    #[inline]
    pub(super) fn go_on_with_replies(&mut self, first: usize, now: Time, outputs: &mut Vec<Output>) {
        for _ in 0..REPLY_ROUNDS_MAX {
            self.transactions.take_replies(first, outputs);
            if !self.transactions.has_replies() {
                return;
            }
            let asked = self.transactions.last_asked;
            for (asker, result) in std::mem::take(&mut self.transactions.replies) {
                self.replied(asker, result, now, outputs);
            }
            if self.transactions.last_asked > asked {
                self.flush(now, outputs);
            }
        }
    }

    fn replied(&mut self, asker: Asker, result: Result<Answer, Error>, now: Time, outputs: &mut Vec<Output>) {
        let stepped = |result| match result {
            Ok(Answer::Stepped(answer)) => Ok(*answer),
            Ok(_) => Err(StepFailure { kind: ErrorKind::Internal, leader: None }),
            Err::<_, Error>(error) => Err(StepFailure { kind: error.kind(), leader: error.leader() }),
        };
        match asker {
            Asker::SentStep(number) => self.step_answered(self.id, number, stepped(result), now, outputs),
            Asker::Peer(to, number) => {
                let message = PeerMessage::StepAnswer { number, result: Box::new(stepped(result)) };
                outputs.push(Output::Send { to, message });
            }
            Asker::Session(shard) => self.session_opened(shard, result, now, outputs),
        }
    }

    /// A peer sends a step. It need not hold the shard.
    pub(super) fn step_asked(
        &mut self,
        (from, number): (NodeId, u64),
        shard: ShardId,
        step: Box<Step>,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        let Some((shard, step)) = self.pass_on((from, number), shard, step, outputs) else { return };
        self.ask_replica(Asker::Peer(from, number), (shard, Operation::Step(step)), SERVED_MICROS, now, outputs);
    }

    /// Gives a replica here a request, which it must answer within so many microseconds.
    fn ask_replica(
        &mut self,
        asker: Asker,
        (shard, operation): (ShardId, Operation),
        micros: u64,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        self.transactions.last_asked += 1;
        let id = RequestId::of_node(self.transactions.last_asked);
        self.transactions.asked.insert(id, asker);
        self.request(Request { id, shard, epoch: None, deadline: now.plus_micros(micros), operation }, now, outputs);
    }

    pub(super) fn tick_transactions(&mut self, now: Time, outputs: &mut Vec<Output>) {
        self.transactions.detours.tick(self.steady);
        self.tick_errands(now, outputs);
        self.tick_runs(now, outputs);
        self.tick_recovery(now, outputs);
    }
}
