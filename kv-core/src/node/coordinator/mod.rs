//! Coordinates transactions over shards by two-phase commit, and runs the steps that other coordinators send.
//!
//! [`Step`] defines what each step does to a shard. This page tells who sends the steps, in which order, and why the
//! sender may crash at any moment.
//!
//! # The protocol
//!
//! A transaction's *primary key* is the head of its topic's partition, or else the key of its first increment, write,
//! requirement or read, in this order. The shard of that key is its *primary shard*, and the node that leads it is the
//! coordinator. Every step is an entry in the Raft log of one shard, so a step that was answered survives the loss of
//! any minority.
//!
//! ```text
//! client           coordinator          primary shard          other shards
//!   |-- transaction -->|                      |                      |
//!   |                  |-- Prepare --------------------------------->|  lock, check, read
//!   |                  |<-------------------------------- Granted ---|
//!   |                  |-- Decide ----------->|                      |  THE COMMIT: own writes,
//!   |                  |<-- decision, list ---|                      |  outcome, list of locks
//!   |<---- answer -----|-- Finish ---------------------------------->|  write, unlock
//!   |                  |<----------------------------------- Done ---|
//!   |                  |-- Forget ----------->|                      |  locks leave the list
//! ```
//!
//! The *list* is part of the primary shard's state: the locks of committed transactions whose writes may not be done
//! yet. If a `Prepare` fails, the coordinator sends `Resolve` in place of `Decide`. `Resolve` aborts a transaction
//! unless it has an outcome already, and answers with the outcome that holds.
//!
//! Textbook two-phase commit blocks while its coordinator is down, because only the coordinator's log has the decision.
//! Here the coordinator has no log. The decision is whichever of `Decide` and `Resolve` stands first in the log of the
//! primary shard, and anybody may ask for it. Each lock names its transaction, and so leads to that shard.
//!
//! # If the coordinator crashes
//!
//! - **Before `Decide`**: locks are left, and no outcome. The leader of a locked shard sends `Resolve`, which aborts
//!   the transaction, and then frees the locks.
//! - **While `Decide` is under way**: the same `Resolve` races with it. The log of the primary shard orders the two,
//!   and the second only reads the outcome of the first.
//! - **Before `Finish`**: locks are left, and the list that names them. Either leader sends `Finish`, which does the
//!   write of each lock on the list.
//! - **Before `Forget`**: only the list is left. The leader of the primary shard sends `Finish` again, which finds no
//!   lock and does nothing, and then `Forget`.
//!
//! A coordinator that is only slow or cut off looks the same to the others. That is safe too: its late `Decide` reads
//! the abort, and a late `Prepare` makes a new lock, which is on no list and is freed without a write. A client that
//! retries at a new leader gives the transaction a second coordinator; both use the client's session and sequence, so
//! both read the one outcome.
//!
//! Three rules follow for the code here:
//!
//! - A coordinator may give up, but never tells its caller of an abort that the primary shard has not recorded.
//! - Only the list commits a lock, not the outcome. A session forgets outcomes, while the list stays until every write
//!   is done.
//! - Nothing here has to outlive the process. The locks and lists in the shards say all that is left to do.
//!
//! # The parts
//!
//! - [`transactions`] takes a client's transaction to its answer, by one [`attempt`] or several. [`sessions`] gives a
//!   session to callers without one, and [`readers`] lets transactions that only read take turns.
//! - [`step_sender`] gets a step to the leader of its shard: by [`own_requests`] if that is here, and by [`relayed_steps`] if
//!   it is cut off from this node.
//! - [`lock_recovery`] ends what other coordinators have left.

mod attempt;
mod lock_recovery;
mod own_requests;
mod readers;
mod relayed_steps;
mod sessions;
mod step_sender;
mod transactions;

use self::{
    lock_recovery::LockRecovery,
    own_requests::{PEER_STEP_TIMEOUT_MICROS, Requester},
    relayed_steps::StepRecipient,
    step_sender::{EndedStep, StepPurpose, StepSender},
    transactions::Transactions,
};
use crate::{
    model::{
        command::{
            Transaction,
            two_phase::{Resolution, Step, StepAnswer, StepFailure},
        },
        error::{Error, ErrorKind},
        types::{NodeId, ShardId},
    },
    node::local_shards::LocalShards,
    turn::{
        Context,
        io::{Answer, Operation, Output, Request},
        message::PeerMessage,
    },
};

/// A node's part in transactions over shards.
#[derive(Default)]
pub(super) struct Coordinator {
    transactions: Transactions,
    sender: StepSender,
    recovery: LockRecovery,
}

impl Coordinator {
    /// Takes a transaction whose keys have several hash tags. It is answered now, or later, exactly once.
    pub(super) fn coordinate(
        &mut self,
        request: &Request,
        transaction: Transaction,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        debug_assert!(transaction.is_spread(), "a transaction with one hash tag is a single command");
        debug_assert!(shards.replicas.get(request.shard).is_some(), "the coordinator holds the primary shard");
        match self.transactions.admit(request, transaction, cx) {
            Ok(number) => self.transactions.begin_attempt(number, &mut self.sender, shards, cx),
            Err(error) => cx.reply(request.id, Err(error)),
        }
    }

    /// A peer sends a step, under a number of its own. The peer need not hold the shard.
    pub(super) fn handle_step_request(
        &mut self,
        from: NodeId,
        number: u64,
        shard: ShardId,
        step: Box<Step>,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        // A step that comes on a detour is passed on to the leader. Any other goes to the replica here like a client's
        // request, and its reply goes back to the peer.
        if let Some((shard, step)) =
            self.sender.relayed_steps.relay_step(from, number, StepRecipient::decode(shard), step, shards.replicas, cx)
        {
            let asker = Requester::Peer(from, number);
            self.sender.own_requests.submit(asker, shard, Operation::Step(step), PEER_STEP_TIMEOUT_MICROS, shards, cx);
        }
    }

    /// The result of a step comes, from a peer or from a replica here.
    pub(super) fn handle_step_response(
        &mut self,
        from: NodeId,
        number: u64,
        result: Result<StepAnswer, StepFailure>,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        if let Some(ended) = self.sender.handle_response(from, number, result, shards, cx) {
            self.handle_ended_step(ended, shards, cx);
        }
    }

    /// Goes on from a step that has its answer, or was given up: each arm is an arrow of the protocol.
    fn handle_ended_step(&mut self, ended: EndedStep, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        let Self { transactions, sender, recovery } = self;
        match (ended.purpose, ended.step, ended.result) {
            (StepPurpose::Transaction(number), Step::Prepare(prepare), result) => {
                if let Some(step) = transactions.handle_prepare_result(number, &prepare, result, cx) {
                    sender.send(step, StepPurpose::Transaction(number), shards, cx);
                }
            }
            (StepPurpose::Transaction(number), step, result) => {
                transactions.handle_decision(number, &step, result, sender, shards, cx);
                transactions.begin_readers(sender, shards, cx);
            }
            (StepPurpose::Unlock(primary), Step::Resolve(resolve), Ok(StepAnswer::Decided(_, listed))) => {
                point!(LockRecoveredAsCommitted if !listed.is_empty());
                sender.finish(primary, resolve.locks, &listed, shards, cx);
            }
            // Only now may the locks leave the list: until their writes are done, it is the only proof of the commit.
            (StepPurpose::Unlock(primary), Step::Finish(locks), Ok(StepAnswer::Done)) => {
                let committed = locks.into_iter().filter(|(_, resolution)| *resolution == Resolution::Commit);
                recovery.forget_soon(primary, committed.map(|(lock, _)| lock));
            }
            // No caller waits for the other steps. If they fail, lock recovery finds their work again.
            _ => {}
        }
    }

    /// Takes the replies to the node's own requests out of the outputs, from the output `first` on.
    #[inline]
    pub(super) fn take_replies(&mut self, first: usize, outputs: &mut Vec<Output>) {
        self.sender.own_requests.take_replies(first, outputs);
    }

    /// Whether replies were taken and not yet handled.
    pub(super) fn has_replies(&self) -> bool {
        self.sender.own_requests.has_replies()
    }

    /// Goes on with the replies that were taken. Returns whether that has given replicas here new requests.
    pub(super) fn handle_replies(&mut self, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) -> bool {
        let submitted = self.sender.own_requests.submitted();
        for (asker, result) in self.sender.own_requests.drain_replies() {
            match asker {
                Requester::Step(number) => self.handle_step_response(cx.node, number, step_result(result), shards, cx),
                Requester::Peer(to, number) => {
                    cx.send(to, PeerMessage::StepAnswer { number, result: Box::new(step_result(result)) });
                }
                Requester::Session(shard) => {
                    self.transactions.session_opened(shard, &result, &mut self.sender, shards, cx)
                }
            }
        }
        self.sender.own_requests.submitted() > submitted
    }

    /// Retries steps, answers callers whose deadline has passed, and looks for locks that were left behind.
    pub(super) fn tick(&mut self, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        self.sender.relayed_steps.tick(cx.steady);
        self.retry_due_steps(shards, cx);
        self.transactions.tick(&mut self.sender, shards, cx);
        self.recovery.tick(&mut self.sender, shards, cx);
    }

    /// Goes on with the steps that have waited long enough, or whose receiver is lost.
    pub(super) fn retry_due_steps(&mut self, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        for number in self.sender.due(cx.steady, cx.health) {
            if let Some(ended) = self.sender.time_out(number, shards, cx) {
                self.handle_ended_step(ended, shards, cx);
            }
        }
    }

    /// The node's clock went back by so much. Only the deadlines of callers go by it; steps go by the steady clock.
    pub(super) fn clock_went_back(&mut self, micros: u64) {
        self.transactions.clock_went_back(micros);
    }

    /// Whether no step is under way.
    pub(super) fn is_idle(&self) -> bool {
        self.sender.pending_count() == 0
    }
}

/// The reply of a replica here to a step, as a peer would send it.
fn step_result(reply: Result<Answer, Error>) -> Result<StepAnswer, StepFailure> {
    match reply {
        Ok(Answer::Stepped(answer)) => Ok(*answer),
        Ok(_) => Err(StepFailure { kind: ErrorKind::Internal, leader: None }),
        Err(error) => Err(StepFailure { kind: error.kind(), leader: error.leader() }),
    }
}
