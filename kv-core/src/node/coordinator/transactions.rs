//! Tracks the transactions that this node coordinates, from admission until the reply.
//!
//! The node replies as soon as the primary shard has decided, and releases the locks afterwards. If the client has a
//! session, an abort is reported to it, and it retries with its next sequence number. Otherwise the node uses its own
//! session, and retries after a randomized backoff.
//!
//! Invariant: the only decision reported to a client is the primary shard's. A coordinator may give up, but it never
//! declares an abort on its own, because another coordinator may be running the same transaction.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64;

use super::{
    attempt::CommitAttempt,
    own_requests::Requester,
    readers::ReaderQueues,
    sessions::{NoSequence, OwnSessions},
    step_sender::{StepPurpose, StepSender},
};
use crate::{
    model::{
        command::{
            Transacted, Transaction,
            transaction::TRANSACTION_BYTES_MAX,
            two_phase::{AbortReason, Decision, Prepare, Step, StepAnswer},
        },
        error::{Error, ErrorKind, Outcome, RETRY_SOON_MS},
        types::{Key, RequestId, ShardId, Time, UserId},
    },
    node::local_shards::LocalShards,
    turn::{
        Context,
        io::{Answer, Operation, Output, Request},
        settings::Settings,
    },
};

/// Maximum number of transactions that a node coordinates concurrently. Additional ones are rejected as overloaded.
const TRANSACTIONS_MAX: usize = 4_096;
/// Upper bound on the memory budget for the transactions that a node coordinates, in bytes. Nodes with little memory
/// use a smaller budget.
const BYTES_MAX: usize = 64 * 1024 * 1024;
/// The memory overhead charged for each key in a transaction, in bytes. It accounts for the copies of the key in
/// two-phase commit messages and locks.
const KEY_OVERHEAD_BYTES: usize = 512;
/// Maximum backoff before an aborted transaction is retried, in ticks.
const BACKOFF_TICKS_MAX: u64 = 4;
/// Once this many repeatedly aborted transactions with the same primary shard are waiting to retry, the node delays all
/// of their retries together.
const SHARD_BACKOFF_THRESHOLD: usize = 3;
/// Average number of ticks for which the node delays the retries of a shard's repeatedly aborted transactions. On each
/// tick, they may proceed with a probability of one in this number.
const SHARD_BACKOFF_TICKS: u64 = 3;
/// The timeout for opening the node's own session in a shard, in microseconds.
const OPEN_SESSION_TIMEOUT_MICROS: u64 = 5_000_000;

/// The cross-shard transactions that this node is coordinating, keyed by a node-local number.
#[derive(Default)]
pub(super) struct Transactions {
    open: BTreeMap<u64, OpenTransaction>,
    /// The memory charged to all open transactions in bytes, including the values that they have read.
    bytes: usize,
    sessions: OwnSessions,
    readers: ReaderQueues,
    /// The primary shards in which a retried transaction has succeeded since the last tick. These shards are making
    /// progress, so their other retries are not delayed any further.
    progressing: BTreeSet<ShardId>,
}

struct OpenTransaction {
    /// The client request to reply to, or `None` if the reply was already sent.
    request: Option<RequestId>,
    deadline: Time,
    /// The transaction's primary shard.
    shard: ShardId,
    transaction: Transaction,
    aborts: u64,
    /// Whether the current attempt was refused a read lock, because the key is reserved for writers.
    has_yielded: bool,
    phase: Phase,
}

enum Phase {
    /// The transaction is waiting for the node to open its own session in the primary shard.
    Opening,
    /// The transaction starts its next attempt after the given number of ticks.
    BackingOff(u64),
    /// The transaction is [queued](super::readers) until a key that it reads is no longer reserved for writers.
    Yielding,
    Attempting(Box<CommitAttempt>),
}

impl OpenTransaction {
    fn bytes(&self) -> usize {
        let read_bytes = if let Phase::Attempting(attempt) = &self.phase { attempt.read_bytes() } else { 0 };
        memory_cost(&self.transaction) + read_bytes
    }
}

impl Transactions {
    /// Registers a client's transaction and returns its number. Fails as overloaded if the transaction limit or the
    /// memory budget would be exceeded.
    pub(super) fn admit(
        &mut self,
        request: &Request,
        transaction: Transaction,
        cx: &mut Context<'_>,
    ) -> Result<u64, Error> {
        let bytes = memory_cost(&transaction);
        if self.open.len() >= TRANSACTIONS_MAX || bytes > self.remaining_budget_bytes(cx.settings) {
            return Err(Error::overloaded("the node is at its limit of concurrent transactions", RETRY_SOON_MS));
        }
        self.bytes += bytes;
        let &Request { id, shard, deadline, .. } = request;
        let number = cx.unique.next_number();
        let open = OpenTransaction {
            request: Some(id),
            deadline,
            shard,
            transaction,
            aborts: 0,
            has_yielded: false,
            phase: Phase::Opening,
        };
        self.open.insert(number, open);
        Ok(number)
    }

    /// Returns the remaining memory budget for transactions, in bytes. Once it is exhausted, the node rejects new
    /// transactions and aborts those that read values. The budget is smaller on nodes with less memory.
    fn remaining_budget_bytes(&self, settings: &Settings) -> usize {
        let bytes_max = (settings.tables_bytes_max / 4).clamp(4 * TRANSACTION_BYTES_MAX, BYTES_MAX);
        debug_assert!(self.bytes <= bytes_max, "the transactions stay within their bound");
        bytes_max.saturating_sub(self.bytes)
    }

    /// Starts a new two-phase commit attempt for the transaction identified by `number`, and sends the first step. No
    /// attempt starts if the transaction has timed out or fails validation, or if it must first wait for its keys or
    /// for a session.
    pub(super) fn begin_attempt(
        &mut self,
        number: u64,
        sender: &mut StepSender,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        let Some(open) = self.open.get(&number) else { return };
        assert!(!matches!(open.phase, Phase::Attempting(_)), "a transaction has one attempt at a time");
        assert!(open.request.is_some(), "no attempt begins for a caller that has its answer");
        let shard = open.shard;
        let transaction = open.transaction.clone();
        let is_late = open.deadline <= cx.now;

        // Check before every attempt, because the node may have lost leadership, or the shard may have lost the key,
        // during the backoff.
        let checked = shards.replicas.work_on(shard, cx, |replica, cx| replica.check_transaction(&transaction, cx));
        let gone = || Err(Error::not_applied(ErrorKind::NotLeader, format!("shard {shard} has left this node")));
        let checked = if is_late { Err(timed_out(Outcome::NotApplied)) } else { checked.unwrap_or_else(gone) };
        if let Err(error) = checked {
            return self.end(number, Err(error), cx.outputs);
        }

        let primary = shards.replicas.state(shard);

        // Shared read locks can overlap without end, so every reader must yield. The exception is a transaction
        // with a reservation of its own: two of them could otherwise wait for each other.
        let has_reservation =
            shards.replicas.get(shard).is_some_and(|replica| replica.has_reservation(&transaction, cx.steady));
        point!(BlockedWriterDidNotYield if has_reservation);
        let yields_to_writers = !has_reservation;
        let needs_read_lock = |key: &Key| {
            !primary.is_some_and(|state| state.owns(key)) && transaction.written_keys().all(|written| written != key)
        };

        // Wait for the keys before allocating a sequence number, so that a waiting reader doesn't occupy a slot in the
        // session's window.
        if !self.readers.admit(number, &transaction, |key| yields_to_writers && needs_read_lock(key)) {
            return self.set_phase(number, Phase::Yielding);
        }

        let stamp = match transaction.session.map_or_else(|| self.sessions.take(shard, primary), Ok) {
            Ok(stamp) => stamp,
            Err(NoSequence::WindowFull) => return self.set_phase(number, Phase::BackingOff(1)),
            Err(NoSequence::Opening) => return self.set_phase(number, Phase::Opening),
            Err(NoSequence::MustOpen) => {
                self.set_phase(number, Phase::Opening);
                let open = Operation::OpenSession(UserId::NODE, None);
                return sender.own_requests.submit(
                    Requester::Session(shard),
                    shard,
                    open,
                    OPEN_SESSION_TIMEOUT_MICROS,
                    shards,
                    cx,
                );
            }
        };

        let (attempt, step) = CommitAttempt::begin(&transaction, stamp, primary, yields_to_writers);
        self.set_phase(number, Phase::Attempting(Box::new(attempt)));
        sender.send(step, StepPurpose::Transaction(number), shards, cx);
    }

    /// Resumes the transactions that were waiting for the node's session in `shard`, or fails them if it could not be
    /// opened.
    pub(super) fn session_opened(
        &mut self,
        shard: ShardId,
        result: &Result<Answer, Error>,
        sender: &mut StepSender,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        self.sessions.opened(shard, result, cx.settings);
        let waiting = self.open.iter().filter(|(_, open)| open.shard == shard && matches!(open.phase, Phase::Opening));
        for number in waiting.map(|(number, _)| *number).collect::<Vec<_>>() {
            match result {
                Ok(_) => self.begin_attempt(number, sender, shards, cx),
                Err(error) => self.end(number, Err(error.clone().with_outcome(Outcome::NotApplied)), cx.outputs),
            }
        }
    }

    /// Handles the result of one of a transaction's `Prepare` steps. After the last result, returns the second-phase
    /// step to send.
    pub(super) fn handle_prepare_result(
        &mut self,
        number: u64,
        prepare: &Prepare,
        result: Result<StepAnswer, ErrorKind>,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) -> Option<Step> {
        let budget_bytes = self.remaining_budget_bytes(cx.settings);
        let OpenTransaction { shard, transaction, has_yielded, phase, .. } = self.open.get_mut(&number)?;
        let Phase::Attempting(attempt) = phase else { return None };
        if let Ok(StepAnswer::YieldToWriters(key, micros)) = &result {
            // The key is reserved for writers. If this transaction is one, its retry needs to know, and a client's retry
            // is a new request. Otherwise the key's readers wait on this node.
            if prepare.part.written_keys().any(|written| written == key) {
                shards.replicas.work_on(*shard, cx, |replica, cx| replica.record_foreign_reservation(key, cx.steady));
            } else {
                self.readers.reserve_for_writers(key, *micros, cx.steady);
                *has_yielded = true;
            }
        }
        self.bytes += attempt.handle_prepare_result(transaction, &prepare.part, result, budget_bytes);
        attempt.second_phase(transaction)
    }

    /// Handles the primary shard's response to a transaction's commit request (`Decide`) or abort request (`Resolve`).
    pub(super) fn handle_decision(
        &mut self,
        number: u64,
        step: &Step,
        result: Result<StepAnswer, ErrorKind>,
        sender: &mut StepSender,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        let Some(OpenTransaction { transaction, phase, .. }) = self.open.get_mut(&number) else { return };
        let Phase::Attempting(attempt) = phase else { return };
        assert!(attempt.is_prepared(), "the second phase follows the last Prepare");

        let outcome = attempt.outcome();
        let has_own_session = transaction.session.is_none();
        let (decision, listed) = match result {
            Ok(StepAnswer::Decided(decision, listed)) => (decision, listed),
            // A `Decide` that got no response may still be in the Raft log, so the locks must be kept. A `Resolve`
            // determines the outcome: it either reads the commit, or prevents a late `Decide` from committing.
            failed if matches!(step, Step::Decide(_)) => {
                assert_eq!(outcome, Outcome::Unknown, "a transaction may commit once its Decide is sent");
                attempt.fail(failed.err().unwrap_or(ErrorKind::Internal));
                return sender.send(attempt.resolve(), StepPurpose::Transaction(number), shards, cx);
            }
            // There is no decision, so leave the locks for lock recovery.
            _ => {
                let error = Error::unknown(ErrorKind::NoQuorum, "the transaction's primary shard did not respond");
                return self.end(number, Err(error.with_outcome(outcome)), cx.outputs);
            }
        };

        // Send the `Finish` before the reply, so that a client that reads its own write is only briefly blocked by the
        // lock.
        sender.finish(attempt.primary(), attempt.locks(), &listed, shards, cx);

        let transacted = |transacted| Ok(Answer::Transacted(Box::new(transacted)));
        let result = match (decision, attempt.take_cause()) {
            (Decision::Committed { revisions, reads, topic }, _) => {
                transacted(Transacted::Committed { revisions, reads, topic })
            }
            (Decision::NotDone(AbortReason::Unmet { requirement, current }), _) => {
                transacted(Transacted::Unmet { requirement, current })
            }
            (Decision::NotDone(AbortReason::Rejected(write)), _) => transacted(Transacted::Rejected(write)),
            (Decision::NotDone(AbortReason::Refused(refusal)), _) => transacted(Transacted::Refused(refusal)),
            (Decision::NotDone(AbortReason::TooLarge), _) => Err(Transaction::too_large()),
            (Decision::NotDone(AbortReason::Aborted), Some(cause)) => Err(cause),
            // A retry needs a new sequence number. The node can allocate one from its own session, but a client with a
            // session must be notified of the abort and allocate its own.
            (Decision::NotDone(AbortReason::Aborted), None) if has_own_session => return self.back_off(number, cx),
            (Decision::NotDone(AbortReason::Aborted), None) => transacted(Transacted::Aborted),
            (Decision::Forgotten, _) => {
                let kind = if has_own_session { ErrorKind::NoQuorum } else { ErrorKind::SessionExpired };
                Err(Error::unknown(kind, "the transaction's session is no longer known").with_outcome(outcome))
            }
        };

        // A successful retry shows that its shard is making progress, so exempt that shard from backing off on the next
        // tick.
        let retry = self.open.get(&number).filter(|open| open.aborts > 0 && result.is_ok());
        self.progressing.extend(retry.map(|open| open.shard));
        self.end(number, result, cx.outputs);
    }

    /// Schedules a retry of an aborted transaction. The backoff is randomized, because conflicting transactions that
    /// wait equally long would keep conflicting forever.
    fn back_off(&mut self, number: u64, cx: &mut Context<'_>) {
        let random = random(cx);
        let Some(open) = self.open.get_mut(&number).filter(|open| open.request.is_some()) else {
            return self.end(number, Err(timed_out(Outcome::NotApplied)), cx.outputs);
        };
        assert!(open.transaction.session.is_none(), "only its caller gives a transaction in a session a new sequence");
        // Yielding to a writer is no conflict that a longer wait would help with, and the writer is soon through.
        if std::mem::take(&mut open.has_yielded) {
            return self.set_phase(number, Phase::BackingOff(1));
        }
        open.aborts += 1;
        let ticks = 1 + random % (1 + open.aborts).min(BACKOFF_TICKS_MAX);
        self.set_phase(number, Phase::BackingOff(ticks));
    }

    /// Chooses at random the primary shards whose repeatedly aborted transactions must not retry on this tick. A shard
    /// whose retries are succeeding is never chosen.
    ///
    /// Concurrent retries with different primary shards can all abort each other. With the same primary shard, the
    /// first retry wins. Per-transaction backoff has only a few possible lengths, so with many clients, every tick
    /// would start retries on several shards. Pausing whole shards at random avoids this, and needs no agreement
    /// between coordinators.
    fn backing_off(&mut self, cx: &mut Context<'_>) -> BTreeSet<ShardId> {
        let progressing = std::mem::take(&mut self.progressing);
        let mut backoff_counts = BTreeMap::new();
        for open in self.open.values().filter(|open| open.aborts > 1 && matches!(open.phase, Phase::BackingOff(_))) {
            *backoff_counts.entry(open.shard).or_insert(0) += 1;
        }
        backoff_counts.retain(|shard, count| *count >= SHARD_BACKOFF_THRESHOLD && !progressing.contains(shard));
        backoff_counts.into_keys().filter(|_| !random(cx).is_multiple_of(SHARD_BACKOFF_TICKS)).collect()
    }

    /// Sets a transaction's phase. If this ends a commit attempt, releases the attempt's memory and session sequence
    /// number.
    fn set_phase(&mut self, number: u64, phase: Phase) {
        let Some(open) = self.open.get_mut(&number) else { return };
        let Phase::Attempting(ended) = std::mem::replace(&mut open.phase, phase) else { return };
        self.bytes -= ended.read_bytes();
        if open.transaction.session.is_none() {
            self.sessions.close(open.shard, ended.stamp());
        }
    }

    /// Removes a transaction, and sends `result` to the client unless a reply was already sent.
    fn end(&mut self, number: u64, result: Result<Answer, Error>, outputs: &mut Vec<Output>) {
        // Changing the phase releases the attempt's memory and sequence number. The new phase is irrelevant.
        self.set_phase(number, Phase::Opening);
        let Some(open) = self.open.remove(&number) else { return };
        self.bytes -= memory_cost(&open.transaction);
        debug_assert!(!self.open.is_empty() || self.bytes == 0, "the last transaction gives back all bytes");
        outputs.extend(open.request.map(|request| Output::Reply { request, result }));
    }

    /// Times out the requests whose deadline has passed, and retries the transactions whose backoff has elapsed.
    pub(super) fn tick(&mut self, sender: &mut StepSender, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        debug_assert_eq!(self.open.values().map(OpenTransaction::bytes).sum::<usize>(), self.bytes, "bytes add up");

        let mut beginning = Vec::new();
        let backing_off = self.backing_off(cx);
        for (number, open) in &mut self.open {
            let is_late = open.deadline <= cx.now;
            match &mut open.phase {
                // The client gets a timeout, but the attempt keeps running so that its locks are released.
                Phase::Attempting(attempt) if is_late => {
                    debug_assert!(
                        sender.has_step_in_flight_for(*number),
                        "an attempt always has a step under way, which will end it"
                    );
                    attempt.mark_aborted(AbortReason::Aborted);
                    if let Some(request) = open.request.take() {
                        cx.reply(request, Err(timed_out(attempt.outcome())));
                    }
                }
                Phase::BackingOff(ticks) if *ticks > 1 && !is_late => *ticks -= 1,
                Phase::BackingOff(_) if open.aborts > 1 && !is_late && backing_off.contains(&open.shard) => {}
                Phase::BackingOff(_) => beginning.push(*number),
                // `begin_attempt` fails a transaction with a timeout if its deadline has passed.
                Phase::Opening | Phase::Yielding if is_late => beginning.push(*number),
                Phase::Attempting(_) | Phase::Opening | Phase::Yielding => {}
            }
        }

        beginning.into_iter().for_each(|number| self.begin_attempt(number, sender, shards, cx));
        for number in self.readers.tick(cx.steady, |number| self.open.contains_key(&number)) {
            self.begin_attempt(number, sender, shards, cx);
        }
    }

    pub(super) fn clock_went_back(&mut self, micros: u64) {
        self.open.values_mut().for_each(|open| open.deadline = open.deadline.minus_micros(micros));
    }
}

fn memory_cost(transaction: &Transaction) -> usize {
    transaction.bytes() + KEY_OVERHEAD_BYTES * transaction.keys().count()
}

fn timed_out(outcome: Outcome) -> Error {
    let message = match outcome {
        Outcome::Unknown => "the deadline passed before the transaction was decided",
        Outcome::NotApplied => {
            "the deadline passed before the transaction had locked all its keys; others may have locked them"
        }
    };
    Error::unknown(ErrorKind::Timeout, message).with_outcome(outcome)
}

fn random(cx: &mut Context<'_>) -> u64 {
    xxh3_64(&cx.unique.next_number().to_le_bytes())
}
