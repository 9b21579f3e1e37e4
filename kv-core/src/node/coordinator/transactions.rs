//! Tracks the transactions that this node coordinates, from admission until the reply.
//!
//! The node replies as soon as the primary shard has decided, and releases the locks afterwards. If the client has a
//! session, an abort is reported to it, and it retries with its next sequence number. Otherwise the node uses its own
//! session, and retries. The keys on which an attempt conflicted become hot, so that the retry waits for them.
//!
//! Invariant: the only decision reported to a client is the primary shard's. A coordinator may give up, but it never
//! declares an abort on its own, because another coordinator may be running the same transaction.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::{
    attempt::{CommitAttempt, position_of},
    contention::{HotKeys, WriterQueues},
    own_requests::Requester,
    sessions::{NoSequence, OwnSessions},
    step_sender::{StepPurpose, StepSender},
};
use crate::{
    model::{
        command::{
            Transacted, Transaction,
            transaction::TRANSACTION_BYTES_MAX,
            two_phase::{AbortReason, Decision, Step, StepAnswer, TransactionId},
        },
        error::{Error, ErrorKind, Outcome, RETRY_SOON_MS},
        level::Level,
        types::{Key, RequestId, ShardId, Time, UserId},
    },
    node::local_shards::LocalShards,
    state::ShardState,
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
/// A transaction that is still queued this many microseconds before its deadline times out, or at three quarters of its
/// time if that is later. Otherwise an overloaded key would only ever be given to transactions that have no time left.
const COMMIT_MICROS_MAX: u64 = 250_000;
/// The timeout for opening the node's own session in a shard, in microseconds.
const OPEN_SESSION_TIMEOUT_MICROS: u64 = 5_000_000;

/// The cross-shard transactions that this node is coordinating, keyed by a node-local number.
#[derive(Default)]
pub(super) struct Transactions {
    open: BTreeMap<u64, OpenTransaction>,
    /// The memory charged to all open transactions in bytes, including the values that they have read.
    bytes: usize,
    sessions: OwnSessions,
    hot: HotKeys,
    writers: WriterQueues,
}

struct OpenTransaction {
    /// The client request to reply to, or `None` if the reply was already sent.
    request: Option<RequestId>,
    deadline: Time,
    /// The time before the deadline that is set aside for the commit, in microseconds.
    commit_micros: u64,
    /// The transaction's primary shard.
    shard: ShardId,
    transaction: Transaction,
    aborts: u64,
    phase: Phase,
}

enum Phase {
    /// The transaction is waiting for the node to open its own session in the primary shard.
    Opening,
    /// The transaction starts its next attempt after the given number of ticks.
    BackingOff(u64),
    /// The transaction is [queued](WriterQueues) behind this node's other writers of a hot key.
    Queued,
    Attempting(Box<CommitAttempt>),
}

impl OpenTransaction {
    fn has_time_to_commit(&self, now: Time) -> bool {
        now.plus_micros(self.commit_micros) < self.deadline
    }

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
            commit_micros: COMMIT_MICROS_MAX.min(deadline.micros_since(cx.now) / 4),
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
        let waits = self.waits_in_line(&transaction, primary);
        // Queue before allocating a sequence number, so that a waiting writer doesn't occupy a slot in the session's
        // window.
        if waits && primary.is_some_and(|state| self.queue_behind_writers(number, &transaction, state, cx)) {
            return;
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

        // A counter in the primary shard needs no lock, so it may cool down.
        for increment in
            transaction.increments.iter().filter(|it| waits && !primary.is_some_and(|state| state.owns(&it.key)))
        {
            self.hot.record_increment(&increment.key, number, |other| self.open.contains_key(&other), cx.steady);
        }

        let (attempt, step) = CommitAttempt::begin(&transaction, stamp, primary, waits.then_some(&self.hot), cx.map);
        self.set_phase(number, Phase::Attempting(Box::new(attempt)));
        sender.send(step, StepPurpose::Transaction(number), shards, cx);
    }

    /// Returns whether an attempt of `transaction` would wait for its keys, instead of aborting if they are locked.
    fn waits_in_line(&self, transaction: &Transaction, primary: Option<&ShardState>) -> bool {
        transaction.keys().any(|key| self.hot.contains(key))
            && primary.is_some_and(|state| state.level() >= Level::LOCK_QUEUES)
    }

    /// Queues a transaction on the first hot key that it has to lock for writing. Returns whether it must wait.
    ///
    /// A key whose revision the transaction requires doesn't count. Such writers wait at the key's leader, which fails
    /// all of them together once the key changes. Nor does a counter whose lock the transaction can share.
    fn queue_behind_writers(
        &mut self,
        number: u64,
        transaction: &Transaction,
        primary: &ShardState,
        cx: &mut Context<'_>,
    ) -> bool {
        let is_required = |key: &Key| transaction.requirements.iter().any(|(required, _)| required == key);
        let keys = transaction.written_keys().filter(|key| self.hot.contains(key) && !primary.owns(key));
        let key = keys
            .filter(|key| !is_required(key) && transaction.addition(key).is_none())
            .min_by_key(|key| (position_of(key), *key));
        let Some(key) = key.filter(|_| !self.writers.contains(number)) else { return false };

        // A client resends its request if the response takes long. The copy only has to fetch the outcome if there is
        // one, and otherwise takes the place of the original.
        let id = transaction.session.map(|stamp| TransactionId::of(transaction, stamp));
        if id.is_some_and(|id| !primary.is_undecided(&id)) {
            return false;
        }
        if let Some(original) = id.and_then(|id| self.writers.find(&id)) {
            self.take_over(original, number, cx);
            return true;
        }

        let must_wait = self.writers.join(number, key, id);
        if must_wait {
            self.hot.mark(key, cx.steady);
            self.set_phase(number, Phase::Queued);
        }
        must_wait
    }

    /// Makes the transaction `original` reply to the request of its `copy`, and fails the original's own request.
    fn take_over(&mut self, original: u64, copy: u64, cx: &mut Context<'_>) {
        let Some((request, deadline)) = self.open.get(&copy).map(|open| (open.request, open.deadline)) else { return };
        let replaced = self.open.get_mut(&original).and_then(|open| {
            open.deadline = open.deadline.max(deadline);
            std::mem::replace(&mut open.request, request)
        });
        self.open.entry(copy).and_modify(|open| open.request = replaced);
        let error = Error::unknown(ErrorKind::Timeout, "the transaction was resent, and the copy gets the response");
        self.end(copy, Err(error), cx.outputs);
    }

    /// Starts the transactions that have reached the front of their queues. Their lock requests are sent after the
    /// request that releases the previous transaction's locks.
    pub(super) fn begin_writers(
        &mut self,
        sender: &mut StepSender,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        while let Some((number, key)) = self.writers.pop_ready() {
            let Some(open) = self.open.get(&number).filter(|open| matches!(open.phase, Phase::Queued)) else {
                continue;
            };
            if open.has_time_to_commit(cx.now) {
                self.hot.mark(&key, cx.steady);
                self.begin_attempt(number, sender, shards, cx);
            } else {
                self.end(number, Err(timed_out(Outcome::NotApplied)), cx.outputs);
            }
        }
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
        self.begin_writers(sender, shards, cx);
    }

    /// Handles the result of one of a transaction's `Prepare` or `AwaitTurn` steps, and returns the next step to send,
    /// if one is due.
    pub(super) fn handle_prepare_result(
        &mut self,
        number: u64,
        step: Step,
        result: Result<StepAnswer, ErrorKind>,
        cx: &mut Context<'_>,
    ) -> Option<Step> {
        let budget_bytes = self.remaining_budget_bytes(cx.settings);
        let OpenTransaction { transaction, phase, .. } = self.open.get_mut(&number)?;
        let Phase::Attempting(attempt) = phase else { return None };
        match &result {
            Ok(StepAnswer::Queued) if step.may_wait() && !attempt.is_aborted() => return Some(step),
            Ok(StepAnswer::Contended(key)) => self.hot.mark(key, cx.steady),
            _ => {}
        }

        if let Step::Prepare(prepare) = &step {
            self.bytes += attempt.handle_prepare_result(transaction, &prepare.part, result, budget_bytes);
        } else {
            attempt.handle_turn_result(&result);
        }
        attempt.next_step(transaction)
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

        // A `Decide` doesn't report which of the primary shard's keys was locked. The keys that are already hot stay so,
        // or else a transaction with many keys could conflict on each of them in turn, forever.
        if decision == Decision::NotDone(AbortReason::Aborted) {
            let is_unlocked =
                |key: &Key| matches!(step, Step::Decide(decide) if decide.granted.iter().all(|lock| lock.key != *key));
            for key in transaction.keys() {
                if is_unlocked(key) || self.hot.contains(key) {
                    self.hot.mark(key, cx.steady);
                }
            }
        }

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
            (Decision::NotDone(AbortReason::Aborted), None) if has_own_session => {
                return self.retry(number, sender, shards, cx);
            }
            (Decision::NotDone(AbortReason::Aborted), None) => transacted(Transacted::Aborted),
            (Decision::Forgotten, _) => {
                let kind = if has_own_session { ErrorKind::NoQuorum } else { ErrorKind::SessionExpired };
                Err(Error::unknown(kind, "the transaction's session is no longer known").with_outcome(outcome))
            }
        };

        self.end(number, result, cx.outputs);
    }

    /// Retries an aborted transaction. The first retry starts immediately if it will wait in line. Any other follows a
    /// randomized backoff, because conflicting transactions that wait equally long would keep conflicting forever.
    fn retry(&mut self, number: u64, sender: &mut StepSender, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        let random = random(cx);
        let Some(open) = self.open.get_mut(&number).filter(|open| open.request.is_some()) else {
            return self.end(number, Err(timed_out(Outcome::NotApplied)), cx.outputs);
        };
        assert!(open.transaction.session.is_none(), "only its caller gives a transaction in a session a new sequence");
        open.aborts += 1;
        let ticks = 1 + random % (1 + open.aborts).min(BACKOFF_TICKS_MAX);
        self.set_phase(number, Phase::BackingOff(ticks));
        self.writers.leave(number);

        let open = &self.open[&number];
        if open.aborts == 1 && self.waits_in_line(&open.transaction, shards.replicas.state(open.shard)) {
            self.begin_attempt(number, sender, shards, cx);
        }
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
        self.writers.leave(number);
        let Some(open) = self.open.remove(&number) else { return };
        self.bytes -= memory_cost(&open.transaction);
        debug_assert!(!self.open.is_empty() || self.bytes == 0, "the last transaction gives back all bytes");
        outputs.extend(open.request.map(|request| Output::Reply { request, result }));
    }

    /// Times out the requests whose deadline has passed, and retries the transactions whose backoff has elapsed.
    pub(super) fn tick(&mut self, sender: &mut StepSender, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        debug_assert_eq!(self.open.values().map(OpenTransaction::bytes).sum::<usize>(), self.bytes, "bytes add up");

        let mut beginning = Vec::new();
        self.hot.tick(cx.steady);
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

                Phase::BackingOff(_) => beginning.push(*number),
                // `begin_attempt` fails a transaction with a timeout if its deadline has passed.
                Phase::Opening | Phase::Queued if is_late => beginning.push(*number),
                Phase::Attempting(_) | Phase::Opening | Phase::Queued => {}
            }
        }

        beginning.into_iter().for_each(|number| self.begin_attempt(number, sender, shards, cx));
        self.begin_writers(sender, shards, cx);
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
            "the transaction did not get all its keys before the deadline, and wrote nothing; if other transactions use \
             them, make fewer concurrent calls or set a longer deadline"
        }
    };
    Error::unknown(ErrorKind::Timeout, message).with_outcome(outcome)
}

fn random(cx: &mut Context<'_>) -> u64 {
    xxh3_64(&cx.unique.next_number().to_le_bytes())
}
