//! Runs: the leader of the primary shard coordinates a client's transaction.
//!
//! It prepares the keys of all other shards at once. If all are locked, it decides; otherwise it resolves. It answers as soon as
//! the primary shard has ruled, and finishes the locks afterwards.
//!
//! A caller with a session hears of an abort, and goes on under its next sequence. For a caller without one the node uses a
//! session of its own, and begins again after a random pause.
//!
//! Invariant: the caller hears only the primary shard's decision. A coordinator may give up, but never declares an abort itself, because
//! another one may have the same transaction.
//!
//! Invariant: no key is locked under a session that the primary shard does not know. It might open one with that number later, and then
//! the transaction would be undecided again.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

use super::{Asker, step_sender::Purpose};
use crate::{
    model::{
        command::{
            Lifetime, SessionStamp, Transacted, Transaction,
            transaction::TRANSACTION_BYTES_MAX,
            two_phase::{Decide, Decision, Granted, NotDone, Owner, Prepare, Resolve, Step, StepAnswer},
        },
        error::{Error, ErrorKind, Outcome},
        level::Level,
        ring,
        types::{Key, RequestId, SessionId, ShardId, Time, UserId, Value},
    },
    node::Node,
    replica::Replica,
    routing::router::Window,
    storage::disk::StateStore,
    turn::{
        io::{Answer, Operation, Output},
        settings::Settings,
    },
};

/// Most transactions that a node coordinates. Further ones are refused as overloaded.
const RUNS_MAX: usize = 4_096;
/// Bytes that each key of a run counts for beside its own: steps and locks have copies of it.
const KEY_BYTES: usize = 512;
/// The pause after an abort is up to so many ticks.
const PAUSE_TICKS_MAX: u64 = 4;
/// The replica has so many microseconds to open a session of the node's own.
const OPENING_MICROS: u64 = 5_000_000;

/// A transaction that this node coordinates.
pub(super) struct Run {
    /// `None` once the caller has its answer.
    request: Option<RequestId>,
    pub(super) deadline: Time,
    shard: ShardId,
    transaction: Transaction,
    /// Bytes of the values that its `Prepare`s have read.
    read_bytes: usize,
    aborts: u64,
    phase: Phase,
}

enum Phase {
    /// It waits for a session of the node's own.
    Opening,
    /// It begins after so many ticks.
    Pausing(u64),
    /// It only reads, and waits for its [turn](super::readers).
    Yielding,
    Trying(Box<Try>),
}

/// A run under one sequence.
struct Try {
    stamp: SessionStamp,
    owner: Owner,
    granted: Vec<Granted>,
    /// The number of keys whose `Prepare` is under way.
    unanswered: usize,
    /// The reason why it must not commit.
    not_done: Option<NotDone>,
    /// A refusal that says more than the abort that follows it.
    cause: Option<Error>,
    /// Whether a `Decide` was sent.
    may_commit: bool,
    /// If it only reads: the keys for which it has its turn.
    turns: BTreeSet<Key>,
}

/// The node's session in a shard; `None` while it is being opened.
pub(super) type OwnSession = Option<(SessionId, Window)>;

/// Most bytes of a node's runs. Past it transactions are refused as overloaded, and those that read are aborted. It shrinks with
/// the node's memory.
fn run_bytes_max(settings: &Settings) -> usize {
    (settings.tables_bytes_max / 4).clamp(4 * TRANSACTION_BYTES_MAX, 64 * 1024 * 1024)
}

fn charge_of(transaction: &Transaction) -> usize {
    transaction.bytes() + KEY_BYTES * transaction.keys().count()
}

impl Run {
    fn outcome(&self) -> Outcome {
        if matches!(&self.phase, Phase::Trying(trying) if trying.may_commit) {
            Outcome::Unknown
        } else {
            Outcome::NotApplied
        }
    }
}

impl Try {
    fn give_up(&mut self, reason: NotDone) {
        self.not_done = Some(self.not_done.map_or(reason, |known| known.min(reason)));
    }

    fn failed(&mut self, kind: ErrorKind) {
        self.give_up(NotDone::Aborted);
        self.cause = self.cause.take().or(match kind {
            ErrorKind::DiskFull => Some(
                Error::not_applied(kind, "the disk of a node that leads one of the transaction's keys is full")
                    .with(|detail| detail.retry_after_ms = Some(1_000)),
            ),
            ErrorKind::Overloaded => Some(Error::overloaded("a shard of the transaction's keys is overloaded", 50)),
            _ => None,
        });
    }

    fn resolve(&self) -> Step {
        let (reason, locks) = (self.not_done.unwrap_or(NotDone::Aborted), self.granted.iter().map(Granted::id));
        Step::Resolve(Resolve { owner: self.owner, floor: self.stamp.floor, reason, locks: locks.collect() })
    }

    /// The step that follows the answers to all its `Prepare`s.
    fn next_step(&mut self, whole: &Transaction) -> Step {
        if self.not_done.is_some() {
            return self.resolve();
        }
        self.may_commit = true;
        self.granted.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        let mut transaction = Transaction { session: None, ..whole.clone() };
        for mutation in &mut transaction.mutations {
            if self.granted.binary_search_by(|granted| granted.key.cmp(&mutation.key)).is_ok() {
                mutation.put = mutation.put.take().map(|_| (Value::default(), Lifetime::Forever));
            }
        }
        Step::Decide(Decide { stamp: self.stamp, transaction, bytes: whole.bytes(), granted: self.granted.clone() })
    }
}

impl<S: StateStore> Node<S> {
    /// Takes a transaction whose keys have several hash tags. It is answered now, or later, exactly once.
    pub(in crate::node) fn coordinate(
        &mut self,
        (request, deadline): (RequestId, Time),
        shard: ShardId,
        transaction: Transaction,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        let (all, bytes) = (&mut self.transactions, charge_of(&transaction));
        if all.runs.len() >= RUNS_MAX || all.bytes + bytes > run_bytes_max(&self.settings) {
            let error = Error::overloaded("the node coordinates as many transactions as it may", 50);
            return outputs.push(Output::Reply { request, result: Err(error) });
        }
        all.bytes += bytes;
        let run = Run {
            request: Some(request),
            deadline,
            shard,
            transaction,
            read_bytes: 0,
            aborts: 0,
            phase: Phase::Opening,
        };
        let number = self.unique.next_number();
        all.runs.insert(number, run);
        self.begin_run(number, now, outputs);
    }

    fn begin_run(&mut self, number: u64, now: Time, outputs: &mut Vec<Output>) {
        let Some(run) = self.transactions.runs.get(&number) else { return };
        let (shard, transaction, is_late) = (run.shard, run.transaction.clone(), run.deadline <= now);
        let checked = self.on(shard, now, outputs, |replica, cx| replica.check_transaction(&transaction, cx));
        let gone = || Err(Error::not_applied(ErrorKind::NotLeader, format!("shard {shard} has left this node")));
        if let Err(error) = if is_late { Err(timed_out(Outcome::NotApplied)) } else { checked.unwrap_or_else(gone) } {
            return self.end_run(number, Err(error), outputs);
        }
        let turns = self.turns_of(&transaction, shard);
        if !self.transactions.readers.admit(number, &turns) {
            return self.set_phase(number, Phase::Yielding);
        }
        let Some(stamp) = transaction.session.or_else(|| self.own_stamp(number, shard, now, outputs)) else { return };
        let (owner, state) = (Owner::of(&transaction, stamp), self.replicas.get(shard).and_then(Replica::state));
        let arc = state.filter(|state| state.is_undecided(&owner)).and_then(|state| state.arc());
        let part = transaction.part(|position| arc.is_some_and(|arc| !arc.contains(position)));
        let is_read_only = !turns.is_empty();
        self.transactions.readers.take(&turns);
        let mut trying = Try {
            turns,
            stamp,
            owner,
            granted: Vec::new(),
            unanswered: part.keys().collect::<BTreeSet<_>>().len(),
            not_done: arc.is_none().then_some(NotDone::Aborted),
            cause: None,
            may_commit: false,
        };
        let read_bytes_max = TRANSACTION_BYTES_MAX.saturating_sub(transaction.bytes());
        let step = match trying.unanswered {
            0 => trying.next_step(&transaction),
            _ => Step::Prepare(Prepare { owner, part, read_bytes_max, is_read_only }),
        };
        self.set_phase(number, Phase::Trying(Box::new(trying)));
        self.send_step(step, Purpose::Run(number), now, outputs);
    }

    /// The keys that a transaction which only reads must lock. Below level 3 no leader would tell it to give way, and readers that
    /// take turns would hold a key all the time.
    fn turns_of(&self, transaction: &Transaction, shard: ShardId) -> BTreeSet<Key> {
        let state = self.replicas.get(shard).and_then(Replica::state).filter(|_| transaction.mutations.is_empty());
        let Some(arc) = state.filter(|state| state.level() >= Level::GENERATIONS).and_then(|state| state.arc()) else {
            return BTreeSet::new();
        };
        transaction.keys().filter(|key| !arc.contains(ring::position(key.as_bytes()))).cloned().collect()
    }

    /// Begins the read-only runs whose turn has come. Their `Prepare`s follow the `Finish` of the run before them.
    pub(super) fn begin_readers(&mut self, now: Time, outputs: &mut Vec<Output>) {
        while let Some(number) = self.transactions.readers.next() {
            self.begin_run(number, now, outputs);
        }
    }

    /// A place in the node's own session. `None` if the run has to wait for it.
    fn own_stamp(&mut self, run: u64, shard: ShardId, now: Time, outputs: &mut Vec<Output>) -> Option<SessionStamp> {
        let state = self.replicas.get(shard).and_then(Replica::state);
        let is_known = |session: SessionId| state.is_some_and(|state| state.session(session).is_some());
        match self.transactions.sessions.get_mut(&shard) {
            Some(Some((session, window))) if is_known(*session) => {
                if let Some(sequence) = window.take() {
                    return Some(SessionStamp {
                        session: *session,
                        sequence,
                        floor: window.floor(),
                        user: UserId::NODE,
                    });
                }
                self.set_phase(run, Phase::Pausing(1));
            }
            Some(None) => self.set_phase(run, Phase::Opening),
            _ => {
                self.set_phase(run, Phase::Opening);
                self.transactions.sessions.insert(shard, None);
                let open = (shard, Operation::OpenSession(UserId::NODE, None));
                self.ask_replica(Asker::Session(shard), open, OPENING_MICROS, now, outputs);
            }
        }
        None
    }

    pub(super) fn session_opened(
        &mut self,
        shard: ShardId,
        result: Result<Answer, Error>,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        self.transactions.sessions.remove(&shard);
        if let Ok(Answer::SessionOpened(session)) = result {
            let window = Window::of(self.settings.session_bounds.open_max);
            self.transactions.sessions.insert(shard, Some((session, window)));
        }
        let waits = |(_, run): &(&u64, &Run)| run.shard == shard && matches!(run.phase, Phase::Opening);
        for number in self.transactions.runs.iter().filter(waits).map(|(number, _)| *number).collect::<Vec<_>>() {
            match &result {
                Ok(_) => self.begin_run(number, now, outputs),
                Err(error) => self.end_run(number, Err(error.clone().with_outcome(Outcome::NotApplied)), outputs),
            }
        }
    }

    /// One of a run's `Prepare`s has ended.
    pub(super) fn prepared(
        &mut self,
        number: u64,
        Prepare { part, .. }: &Prepare,
        result: Result<StepAnswer, ErrorKind>,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        let all = &mut self.transactions;
        let Some(Run { transaction, read_bytes, phase: Phase::Trying(trying), .. }) = all.runs.get_mut(&number) else {
            return;
        };
        let keys: BTreeSet<_> = part.keys().collect();
        match result {
            Ok(StepAnswer::Granted(mut granted)) if granted.iter().map(|one| &one.key).eq(keys.iter().copied()) => {
                let read: usize =
                    granted.iter().flat_map(|one| &one.entry).map(|entry| entry.value.as_bytes().len()).sum();
                let is_too_large = transaction.bytes() + *read_bytes + read > TRANSACTION_BYTES_MAX;
                if is_too_large || all.bytes + read > run_bytes_max(&self.settings) {
                    trying.give_up(if is_too_large { NotDone::TooLarge } else { NotDone::Aborted });
                    granted.iter_mut().for_each(|one| one.entry = None);
                } else {
                    [read_bytes, &mut all.bytes].into_iter().for_each(|bytes| *bytes += read);
                }
                trying.granted.append(&mut granted);
            }
            Ok(StepAnswer::NotGranted(NotDone::Unmet { requirement, current })) => {
                let unmet = part.requirements.get(requirement);
                let requirement = transaction.requirements.iter().position(|required| Some(required) == unmet);
                trying.give_up(
                    requirement.map_or(NotDone::Aborted, |requirement| NotDone::Unmet { requirement, current }),
                );
            }
            Ok(StepAnswer::NotGranted(reason)) => trying.give_up(reason),
            Ok(StepAnswer::GivesWay(key, micros)) => {
                trying.give_up(NotDone::Aborted);
                all.readers.close(&key, micros, self.steady);
            }
            Ok(_) => trying.failed(ErrorKind::Internal),
            Err(kind) => trying.failed(kind),
        }
        trying.unanswered -= keys.len();
        if mutant!("GC6") && trying.not_done.is_some() {
            return self.end_run(number, Ok(Answer::Transacted(Box::new(Transacted::Aborted))), outputs);
        }
        if trying.unanswered == 0 {
            let step = trying.next_step(transaction);
            self.send_step(step, Purpose::Run(number), now, outputs);
        }
    }

    /// A run's `Decide` or `Resolve` has ended.
    pub(super) fn ruled(
        &mut self,
        number: u64,
        step: &Step,
        result: Result<StepAnswer, ErrorKind>,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        let Some(run) = self.transactions.runs.get_mut(&number) else { return };
        let (outcome, is_own) = (run.outcome(), run.transaction.session.is_none());
        let Phase::Trying(trying) = &mut run.phase else { return };
        let (decision, listed) = match result {
            Ok(StepAnswer::Decided(decision, listed)) => (decision, listed),
            Err(_) if mutant!("GC5") => {
                return self.end_run(number, Ok(Answer::Transacted(Box::new(Transacted::Aborted))), outputs);
            }
            failed if matches!(step, Step::Decide(_)) => {
                trying.failed(failed.err().unwrap_or(ErrorKind::Internal));
                let resolve = trying.resolve();
                if let (true, Step::Resolve(Resolve { owner, locks, .. })) = (mutant!("GC1"), &resolve) {
                    self.finish(owner.primary, locks.clone(), (&Decision::Forgotten, &[]), now, outputs);
                }
                return self.send_step(resolve, Purpose::Run(number), now, outputs);
            }
            _ => {
                let error =
                    Error::unknown(ErrorKind::NoQuorum, "the shard of the transaction's first key has not answered");
                return self.end_run(number, Err(error.with_outcome(outcome)), outputs);
            }
        };
        let (primary, locks) = (trying.owner.primary, trying.granted.iter().map(Granted::id).collect());
        let cause = trying.cause.take();
        self.finish(primary, locks, (&decision, &listed), now, outputs);
        let transacted = |transacted| Ok(Answer::Transacted(Box::new(transacted)));
        let result = match (decision, cause) {
            (Decision::Committed { revisions, reads }, _) => transacted(Transacted::Committed { revisions, reads }),
            (Decision::NotDone(NotDone::Unmet { requirement, current }), _) => {
                transacted(Transacted::Unmet { requirement, current })
            }
            (Decision::NotDone(NotDone::TooLarge), _) => Err(Transaction::too_large()),
            (Decision::NotDone(NotDone::Aborted), Some(cause)) => Err(cause),
            (Decision::NotDone(NotDone::Aborted), None) if is_own && mutant!("GC12") => {
                self.set_phase(number, Phase::Opening);
                return self.begin_run(number, now, outputs);
            }
            (Decision::NotDone(NotDone::Aborted), None) if is_own => return self.pause_run(number, outputs),
            (Decision::NotDone(NotDone::Aborted), None) => transacted(Transacted::Aborted),
            (Decision::Forgotten, _) => {
                let kind = if is_own { ErrorKind::NoQuorum } else { ErrorKind::SessionExpired };
                Err(Error::unknown(kind, "the transaction's session is no longer known").with_outcome(outcome))
            }
        };
        self.end_run(number, result, outputs);
    }

    /// Lets an aborted run begin again. Runs that have met each other wait for different times.
    fn pause_run(&mut self, number: u64, outputs: &mut Vec<Output>) {
        let random = xxh3_64(&self.unique.next_number().to_le_bytes());
        let Some(run) = self.transactions.runs.get_mut(&number).filter(|run| run.request.is_some()) else {
            return self.end_run(number, Err(timed_out(Outcome::NotApplied)), outputs);
        };
        run.aborts += 1;
        let ticks = 1 + random % (1 + run.aborts).min(PAUSE_TICKS_MAX);
        self.set_phase(number, Phase::Pausing(ticks));
    }

    /// Ends a run's try, if it has one.
    fn set_phase(&mut self, number: u64, phase: Phase) {
        let all = &mut self.transactions;
        let Some(run) = all.runs.get_mut(&number) else { return };
        let Phase::Trying(ended) = std::mem::replace(&mut run.phase, phase) else { return };
        all.bytes -= std::mem::take(&mut run.read_bytes);
        all.readers.give_back(ended.turns);
        if let Some(Some((session, window))) = all.sessions.get_mut(&run.shard)
            && (run.transaction.session, *session) == (None, ended.stamp.session)
        {
            window.close(ended.stamp.sequence);
        }
    }

    fn end_run(&mut self, number: u64, result: Result<Answer, Error>, outputs: &mut Vec<Output>) {
        self.set_phase(number, Phase::Opening);
        let Some(run) = self.transactions.runs.remove(&number) else { return };
        self.transactions.bytes -= charge_of(&run.transaction);
        outputs.extend(run.request.map(|request| Output::Reply { request, result }));
    }

    /// Answers callers whose deadline has passed, and ends pauses. A try goes on without its caller, so that its locks go.
    pub(super) fn tick_runs(&mut self, now: Time, outputs: &mut Vec<Output>) {
        let mut beginning = Vec::new();
        for (number, run) in &mut self.transactions.runs {
            let (is_late, outcome) = (run.deadline <= now, run.outcome());
            match &mut run.phase {
                Phase::Trying(trying) if is_late => {
                    trying.give_up(NotDone::Aborted);
                    outputs.extend(
                        run.request.take().map(|request| Output::Reply { request, result: Err(timed_out(outcome)) }),
                    );
                }
                Phase::Pausing(ticks) if *ticks > 1 && !is_late => *ticks -= 1,
                Phase::Pausing(_) => beginning.push(*number),
                Phase::Opening | Phase::Yielding if is_late => beginning.push(*number),
                Phase::Trying(_) | Phase::Opening | Phase::Yielding => {}
            }
        }
        beginning.into_iter().for_each(|number| self.begin_run(number, now, outputs));
        let all = &mut self.transactions;
        all.readers.tick(self.steady, |number| all.runs.contains_key(&number));
        self.begin_readers(now, outputs);
    }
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
