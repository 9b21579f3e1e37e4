//! The transactions that this node coordinates, each from its admission to its answer.
//!
//! The node answers as soon as the primary shard has decided, and frees the locks afterwards. A caller with a session
//! hears of an abort, and goes on under its next sequence. For a caller without one the node uses a session of its own,
//! and begins another attempt after a random pause.
//!
//! Invariant: the caller hears only the decision of the primary shard. A coordinator may give up, but never declares an
//! abort itself, because another one may have the same transaction.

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
        types::{RequestId, ShardId, Time, UserId},
    },
    node::local_shards::LocalShards,
    turn::{
        Context,
        io::{Answer, Operation, Output, Request},
        settings::Settings,
    },
};

/// Most transactions that a node coordinates. Further ones are refused as overloaded.
const TRANSACTIONS_MAX: usize = 4_096;
/// Most bytes of them, on a node with much memory.
const BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes that each key of a transaction counts for beside its own: steps and locks have copies of it.
const KEY_OVERHEAD_BYTES: usize = 512;
/// The pause after an abort is up to so many ticks.
const BACKOFF_TICKS_MAX: u64 = 4;
/// So many pausing transactions of one primary shard, each aborted more than once, back off together.
const SHARD_BACKOFF_THRESHOLD: usize = 3;
/// They then retry at one in so many ticks.
const SHARD_BACKOFF_TICKS: u64 = 3;
/// The replica has so many microseconds to open a session of the node's own.
const OPEN_SESSION_TIMEOUT_MICROS: u64 = 5_000_000;

/// The transactions that this node coordinates, by numbers of its own.
#[derive(Default)]
pub(super) struct Transactions {
    open: BTreeMap<u64, OpenTransaction>,
    /// Bytes of all of them, with the values that they have read.
    bytes: usize,
    sessions: OwnSessions,
    readers: ReaderQueues,
    /// The primary shards in which a retry has ended without an abort since the last tick.
    progressing: BTreeSet<ShardId>,
}

struct OpenTransaction {
    /// `None` once the caller has its answer.
    request: Option<RequestId>,
    deadline: Time,
    /// The primary shard.
    shard: ShardId,
    transaction: Transaction,
    aborts: u64,
    phase: Phase,
}

enum Phase {
    /// It waits for a session of the node's own.
    Opening,
    /// It begins an attempt after so many ticks.
    BackingOff(u64),
    /// It only reads, and waits for its [turn](super::readers).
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
    /// Takes a client's transaction if there is room, and returns its number.
    pub(super) fn admit(
        &mut self,
        request: &Request,
        transaction: Transaction,
        cx: &mut Context<'_>,
    ) -> Result<u64, Error> {
        let bytes = memory_cost(&transaction);
        if self.open.len() >= TRANSACTIONS_MAX || bytes > self.remaining_budget_bytes(cx.settings) {
            return Err(Error::overloaded("the node coordinates as many transactions as it may", RETRY_SOON_MS));
        }
        self.bytes += bytes;
        let &Request { id, shard, deadline, .. } = request;
        let number = cx.unique.next_number();
        let open =
            OpenTransaction { request: Some(id), deadline, shard, transaction, aborts: 0, phase: Phase::Opening };
        self.open.insert(number, open);
        Ok(number)
    }

    /// Bytes that the node may still take. Without room it refuses transactions, and aborts those that read. The bound
    /// shrinks with the node's memory.
    fn remaining_budget_bytes(&self, settings: &Settings) -> usize {
        let bytes_max = (settings.tables_bytes_max / 4).clamp(4 * TRANSACTION_BYTES_MAX, BYTES_MAX);
        debug_assert!(self.bytes <= bytes_max, "the transactions stay within their bound");
        bytes_max.saturating_sub(self.bytes)
    }

    /// Sends the first step of a new attempt, unless the transaction has to end or to wait.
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

        // Checked before each attempt: the node may have lost the leadership, or the key, during a pause.
        let checked = shards.replicas.work_on(shard, cx, |replica, cx| replica.check_transaction(&transaction, cx));
        let gone = || Err(Error::not_applied(ErrorKind::NotLeader, format!("shard {shard} has left this node")));
        let checked = if is_late { Err(timed_out(Outcome::NotApplied)) } else { checked.unwrap_or_else(gone) };
        if let Err(error) = checked {
            return self.end(number, Err(error), cx.outputs);
        }

        let primary = shards.replicas.state(shard);
        let turns = ReaderQueues::turns_of(&transaction, primary);

        // The turn comes before the sequence, so that a reader that waits takes no place in the session's window.
        if !self.readers.admit(number, &turns) {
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

        self.readers.take(&turns);
        let (attempt, step) = CommitAttempt::begin(&transaction, stamp, turns, primary);
        self.set_phase(number, Phase::Attempting(Box::new(attempt)));
        sender.send(step, StepPurpose::Transaction(number), shards, cx);
    }

    /// Begins the read-only transactions whose turn has come. Their `Prepare`s follow the `Finish` of the one before.
    pub(super) fn begin_readers(
        &mut self,
        sender: &mut StepSender,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        while let Some(number) = self.readers.next() {
            self.begin_attempt(number, sender, shards, cx);
        }
    }

    /// Goes on with the transactions that have waited for the node's session in a shard.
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

    /// The first phase: one of a transaction's `Prepare`s has ended. After the last one, returns the step to send.
    pub(super) fn handle_prepare_result(
        &mut self,
        number: u64,
        prepare: &Prepare,
        result: Result<StepAnswer, ErrorKind>,
        cx: &mut Context<'_>,
    ) -> Option<Step> {
        let budget_bytes = self.remaining_budget_bytes(cx.settings);
        let OpenTransaction { transaction, phase, .. } = self.open.get_mut(&number)?;
        let Phase::Attempting(attempt) = phase else { return None };
        if let Ok(StepAnswer::YieldToWriters(key, micros)) = &result {
            // Writers have this key for a while. Other readers of it wait at this node, and don't lock their other keys
            // in vain.
            self.readers.close(key, *micros, cx.steady);
        }
        self.bytes += attempt.handle_prepare_result(transaction, &prepare.part, result, budget_bytes);
        attempt.second_phase(transaction)
    }

    /// The second phase: a transaction's `Decide` or `Resolve` has ended.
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
            // A `Decide` without an answer may be in the log, so the locks must stay. A `Resolve` settles the matter:
            // it reads the commit, or keeps a late `Decide` from committing.
            failed if matches!(step, Step::Decide(_)) => {
                assert_eq!(outcome, Outcome::Unknown, "a transaction may commit once its Decide is sent");
                attempt.fail(failed.err().unwrap_or(ErrorKind::Internal));
                return sender.send(attempt.resolve(), StepPurpose::Transaction(number), shards, cx);
            }
            // Without a decision the locks stay, for lock recovery.
            _ => {
                let error = Error::unknown(ErrorKind::NoQuorum, "the transaction's primary shard has not answered");
                return self.end(number, Err(error.with_outcome(outcome)), cx.outputs);
            }
        };

        // The `Finish` leaves before the answer, so a caller that reads its own write meets the lock only briefly.
        sender.finish(attempt.primary(), attempt.locks(), &listed, shards, cx);

        let transacted = |transacted| Ok(Answer::Transacted(Box::new(transacted)));
        let result = match (decision, attempt.take_cause()) {
            (Decision::Committed { revisions, reads, topic }, _) => {
                transacted(Transacted::Committed { revisions, reads, topic })
            }
            (Decision::NotDone(AbortReason::Unmet { requirement, current }), _) => {
                transacted(Transacted::Unmet { requirement, current })
            }
            (Decision::NotDone(AbortReason::Refused(refusal)), _) => transacted(Transacted::Refused(refusal)),
            (Decision::NotDone(AbortReason::TooLarge), _) => Err(Transaction::too_large()),
            (Decision::NotDone(AbortReason::Aborted), Some(cause)) => Err(cause),
            // A retry needs a new sequence. The node can take one from its own session, but a caller with a session
            // must hear of the abort and take its own.
            (Decision::NotDone(AbortReason::Aborted), None) if has_own_session => return self.back_off(number, cx),
            (Decision::NotDone(AbortReason::Aborted), None) => transacted(Transacted::Aborted),
            (Decision::Forgotten, _) => {
                let kind = if has_own_session { ErrorKind::NoQuorum } else { ErrorKind::SessionExpired };
                Err(Error::unknown(kind, "the transaction's session is no longer known").with_outcome(outcome))
            }
        };

        // A retry that gets through shows that its shard is not stuck, so that shard does not back off at the next
        // tick.
        let retry = self.open.get(&number).filter(|open| open.aborts > 0 && result.is_ok());
        self.progressing.extend(retry.map(|open| open.shard));
        self.end(number, result, cx.outputs);
    }

    /// Lets an aborted transaction begin again later. Transactions that have met each other wait for different times,
    /// or they would meet again for ever.
    fn back_off(&mut self, number: u64, cx: &mut Context<'_>) {
        let random = random(cx);
        let Some(open) = self.open.get_mut(&number).filter(|open| open.request.is_some()) else {
            return self.end(number, Err(timed_out(Outcome::NotApplied)), cx.outputs);
        };
        assert!(open.transaction.session.is_none(), "only its caller gives a transaction in a session a new sequence");
        open.aborts += 1;
        let ticks = 1 + random % (1 + open.aborts).min(BACKOFF_TICKS_MAX);
        self.set_phase(number, Phase::BackingOff(ticks));
    }

    /// The primary shards whose repeated retries all skip this tick.
    ///
    /// Of retries with one primary shard, the first gets its locks. Those with different ones can all abort, and a pause
    /// has only a few lengths: with many callers, each tick would have both kinds. So they back off by shard, which
    /// needs no agreement between coordinators. A shard whose retries get through keeps going.
    fn backing_off(&mut self, cx: &mut Context<'_>) -> BTreeSet<ShardId> {
        let progressing = std::mem::take(&mut self.progressing);
        let mut pausing = BTreeMap::new();
        for open in self.open.values().filter(|open| open.aborts > 1 && matches!(open.phase, Phase::BackingOff(_))) {
            *pausing.entry(open.shard).or_insert(0) += 1;
        }
        pausing.retain(|shard, count| *count >= SHARD_BACKOFF_THRESHOLD && !progressing.contains(shard));
        pausing.into_keys().filter(|_| !random(cx).is_multiple_of(SHARD_BACKOFF_TICKS)).collect()
    }

    /// Changes a transaction's phase. An attempt that ends by this gives back its bytes, its turns and its sequence.
    fn set_phase(&mut self, number: u64, phase: Phase) {
        let Some(open) = self.open.get_mut(&number) else { return };
        let Phase::Attempting(ended) = std::mem::replace(&mut open.phase, phase) else { return };
        self.bytes -= ended.read_bytes();
        if open.transaction.session.is_none() {
            self.sessions.close(open.shard, ended.stamp());
        }
        self.readers.release(ended.into_turns());
    }

    /// Forgets a transaction, and answers its caller unless that has an answer already.
    fn end(&mut self, number: u64, result: Result<Answer, Error>, outputs: &mut Vec<Output>) {
        // Leaving the attempt gives back its bytes, its turns and its sequence. The new phase does not matter.
        self.set_phase(number, Phase::Opening);
        let Some(open) = self.open.remove(&number) else { return };
        self.bytes -= memory_cost(&open.transaction);
        debug_assert!(!self.open.is_empty() || self.bytes == 0, "the last transaction gives back all bytes");
        outputs.extend(open.request.map(|request| Output::Reply { request, result }));
    }

    /// Answers callers whose deadline has passed, and ends pauses.
    pub(super) fn tick(&mut self, sender: &mut StepSender, shards: &mut LocalShards<'_>, cx: &mut Context<'_>) {
        debug_assert_eq!(self.open.values().map(OpenTransaction::bytes).sum::<usize>(), self.bytes, "bytes add up");

        let mut beginning = Vec::new();
        let backing_off = self.backing_off(cx);
        for (number, open) in &mut self.open {
            let is_late = open.deadline <= cx.now;
            match &mut open.phase {
                // The attempt goes on without its caller, so that its locks are freed.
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
                // `begin_attempt` ends a transaction that is late, with a timeout.
                Phase::Opening | Phase::Yielding if is_late => beginning.push(*number),
                Phase::Attempting(_) | Phase::Opening | Phase::Yielding => {}
            }
        }

        beginning.into_iter().for_each(|number| self.begin_attempt(number, sender, shards, cx));
        self.readers.tick(cx.steady, |number| self.open.contains_key(&number));
        self.begin_readers(sender, shards, cx);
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
            "the deadline passed before the transaction had all its keys; others may have locked them"
        }
    };
    Error::unknown(ErrorKind::Timeout, message).with_outcome(outcome)
}

fn random(cx: &mut Context<'_>) -> u64 {
    xxh3_64(&cx.unique.next_number().to_le_bytes())
}
