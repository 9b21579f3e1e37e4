//! Coordinates cross-shard transactions with two-phase commit, and executes the steps sent by other coordinators.
//!
//! [`Step`] defines the effect of each step on a shard. This page describes who sends the steps, in what order, and why
//! it is safe for the sender to crash at any point.
//!
//! # The protocol
//!
//! A transaction's *primary key* is the head key of its topic partition, or otherwise the key of its first increment,
//! write, requirement or read, in that order of precedence. The shard that owns this key is the *primary shard*, and
//! the node that leads that shard is the coordinator. Every step is an entry in one shard's Raft log, so an
//! acknowledged step survives the loss of any minority of replicas.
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
//! The *commit list* ("list" in the diagram) is part of the primary shard's state. It holds the locks of committed
//! transactions whose writes may not have been applied yet. If a `Prepare` fails, the coordinator sends `Resolve`
//! instead of `Decide`. `Resolve` aborts the transaction unless it already has an outcome, and returns the final
//! outcome.
//!
//! Textbook two-phase commit blocks while the coordinator is down, because the decision is only in the coordinator's
//! log. Here the coordinator has no log. The decision is made by whichever of `Decide` and `Resolve` comes first in the
//! primary shard's Raft log, and any node can query it. Each lock identifies its transaction, and thereby the primary
//! shard.
//!
//! # Conflicts
//!
//! A step that finds a key locked aborts its attempt, and the coordinator marks the key as *hot*. An attempt with hot
//! keys waits for them in the shards' lock queues, in an order that rules out deadlocks. See [`attempt`].
//!
//! # If the coordinator crashes
//!
//! - **Before `Decide`**: locks remain, and there is no outcome. The leader of a shard with locks sends `Resolve`,
//!   which aborts the transaction, and then releases the locks.
//! - **While `Decide` is in flight**: that `Resolve` races with the `Decide`. The primary shard's Raft log orders them,
//!   and the second one just reads the outcome of the first.
//! - **Before `Finish`**: the locks and their commit list entries remain. The leader of either shard sends `Finish`,
//!   which applies the write of each listed lock.
//! - **Before `Forget`**: only the commit list entries remain. The primary shard's leader resends `Finish`, which finds
//!   no lock and does nothing, and then sends `Forget`.
//!
//! Other nodes can't distinguish a slow or partitioned coordinator from a crashed one. That case is also safe: a late
//! `Decide` reads the abort, and a late `Prepare` creates a new lock, which is not on the commit list and is released
//! without a write. If a client retries on a new leader, the transaction gets a second coordinator. Both use the
//! client's session and sequence number, so both read the same outcome.
//!
//! The code in this module therefore follows three rules:
//!
//! - A coordinator may give up, but it never reports an abort to the client unless the primary shard has recorded it.
//! - Whether a lock commits is determined by the commit list, not by the transaction's outcome. Sessions discard
//!   outcomes, whereas list entries remain until their writes are applied.
//! - No coordinator state has to survive a restart. The locks and commit lists in the shards describe all remaining
//!   work.
//!
//! # Submodules
//!
//! - [`transactions`] drives a client's transaction to completion, making more than one [`attempt`] if necessary.
//!   [`sessions`] provides sessions for clients that have none, and [`contention`] tracks hot keys and their writers.
//! - [`step_sender`] delivers a step to its shard's leader. It uses [`own_requests`] if the leader is local, and
//!   [`relayed_steps`] if the leader is unreachable from this node.
//! - [`lock_recovery`] cleans up the locks that other coordinators left behind.

mod attempt;
mod contention;
mod lock_recovery;
mod own_requests;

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

/// A node's two-phase commit coordinator for cross-shard transactions. It also handles steps from other coordinators.
#[derive(Default)]
pub(super) struct Coordinator {
    transactions: Transactions,
    sender: StepSender,
    recovery: LockRecovery,
}

impl Coordinator {
    /// Starts coordinating a transaction whose keys have more than one hash tag. The request gets exactly one reply,
    /// either immediately or later.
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

    /// Handles a two-phase commit step from the peer `from`, which identifies the step by `number`. The peer does not
    /// need to have a replica of the shard.
    pub(super) fn handle_step_request(
        &mut self,
        from: NodeId,
        number: u64,
        shard: ShardId,
        step: Box<Step>,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        // A step with the relay flag is forwarded to the leader. Any other step is submitted to the local replica like
        // a client request, and the reply is sent back to the peer.
        if let Some((shard, step)) =
            self.sender.relayed_steps.relay_step(from, number, StepRecipient::decode(shard), step, shards.replicas, cx)
        {
            let requester = Requester::Peer(from, number);
            self.sender.own_requests.submit(
                requester,
                shard,
                Operation::Step(step),
                PEER_STEP_TIMEOUT_MICROS,
                shards,
                cx,
            );
        }
    }

    /// Handles the response to a two-phase commit step, from either a peer or a local replica.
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

    /// Advances two-phase commit after one of its steps received a response or was abandoned. The cases follow the
    /// protocol diagram in the module documentation.
    fn handle_ended_step(&mut self, ended: EndedStep, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        let Self { transactions, sender, recovery } = self;
        match (ended.purpose, ended.step, ended.result) {
            (StepPurpose::Transaction(number), step @ (Step::Prepare(_) | Step::AwaitTurn(_)), result) => {
                if let Some(step) = transactions.handle_prepare_result(number, step, result, cx) {
                    sender.send(step, StepPurpose::Transaction(number), shards, cx);
                }
            }
            (StepPurpose::Transaction(number), step, result) => {
                transactions.handle_decision(number, &step, result, sender, shards, cx);
                transactions.begin_writers(sender, shards, cx);
            }
            (StepPurpose::Unlock(primary), Step::Resolve(resolve), Ok(StepAnswer::Decided(_, listed))) => {
                point!(LockRecoveredAsCommitted if !listed.is_empty());
                sender.finish(primary, resolve.locks, &listed, shards, cx);
            }
            // Only now may the locks be removed from the commit list. Until their writes are applied, the list is the
            // only record that they committed.
            (StepPurpose::Unlock(primary), Step::Finish(locks), Ok(StepAnswer::Done)) => {
                let committed = locks.into_iter().filter(|(_, resolution)| *resolution == Resolution::Commit);
                recovery.schedule_forget(primary, committed.map(|(lock, _)| lock));
            }
            // No client is waiting for the remaining steps. If they fail, lock recovery redoes their work.
            _ => {}
        }
    }

    /// Moves the replies to the node's internal requests from `outputs[first..]` into a queue for `handle_replies`.
    #[inline]
    pub(super) fn take_replies(&mut self, first: usize, outputs: &mut Vec<Output>) {
        self.sender.own_requests.take_replies(first, outputs);
    }

    /// Checks whether any replies to the node's internal requests are waiting to be handled.
    pub(super) fn has_replies(&self) -> bool {
        self.sender.own_requests.has_replies()
    }

    /// Handles the replies collected by `take_replies`. Returns whether this submitted new requests to local replicas.
    pub(super) fn handle_replies(&mut self, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) -> bool {
        let submitted = self.sender.own_requests.submitted();
        for (requester, result) in self.sender.own_requests.drain_replies() {
            match requester {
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

    /// Retries steps, times out requests whose deadline has passed, and scans for abandoned locks.
    pub(super) fn tick(&mut self, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        self.sender.relayed_steps.tick(cx.steady);
        self.retry_due_steps(shards, cx);
        self.transactions.tick(&mut self.sender, shards, cx);
        self.recovery.tick(&mut self.sender, shards, cx);
    }

    /// Retries or abandons the steps whose timeout or backoff has elapsed, or whose target peer is lost.
    pub(super) fn retry_due_steps(&mut self, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        for number in self.sender.due(cx.steady, cx.health) {
            if let Some(ended) = self.sender.time_out(number, shards, cx) {
                self.handle_ended_step(ended, shards, cx);
            }
        }
    }

    /// Adjusts client deadlines after the node's clock jumped back by `micros`. Step timeouts use the steady clock, and
    /// need no adjustment.
    pub(super) fn clock_went_back(&mut self, micros: u64) {
        self.transactions.clock_went_back(micros);
    }

    /// Checks whether the coordinator has no steps in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.sender.pending_count() == 0
    }
}

/// Converts a local replica's reply to a two-phase commit step into the result type that remote replicas send.
fn step_result(reply: Result<Answer, Error>) -> Result<StepAnswer, StepFailure> {
    match reply {
        Ok(Answer::Stepped(answer)) => Ok(*answer),
        Ok(_) => Err(StepFailure { kind: ErrorKind::Internal, leader: None }),
        Err(error) => Err(StepFailure { kind: error.kind(), leader: error.leader() }),
    }
}
