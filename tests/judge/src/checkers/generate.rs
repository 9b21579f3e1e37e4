//! Generates a synthetic run, with closed-loop clients, a store that upholds every guarantee, and fault events. It is
//! used to benchmark the checkers and to demonstrate the report page.
//!
//! Some writes have an unknown outcome. Half of those take effect, in some cases after their client received the
//! response.

use std::{cmp::Reverse, collections::BinaryHeap};

use kv_core::{
    command::Condition,
    error::{ErrorKind, Outcome},
    types::{LogIndex, Revision, Sequence, SessionId, ShardId, Term, Token},
};

use crate::history::{
    Answer, Call, Consistency, Durability, History, Mode, Moment, Name, ObservedEntry, Previous, Stamp,
    run::{Run, RunEvent, RunEventData, RunMetadata},
};

/// The parameters of a synthetic run.
#[derive(Clone, Copy, Debug)]
pub struct RunParams {
    /// Total number of operations to generate.
    pub operations: u64,
    /// Number of clients, each with one operation in flight at a time.
    pub clients: u64,
    /// Number of keys. Operations choose among them uniformly.
    pub keys: u64,
    /// Percentage of writes that have an unknown outcome.
    pub unknown_percent: u64,
    /// The seed for the random number generator.
    pub seed: u64,
}

const SHARDS: u64 = 12;
const LATENCY_MICROS: std::ops::Range<u64> = 400..4_000;
/// How long a simulated client waits before an operation times out, in microseconds.
const DEADLINE_MICROS: u64 = 50_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ScheduledEvent {
    Effect(usize),
    Answer(usize),
    Call(u64),
}

struct PendingOperation {
    id: u64,
    client: u64,
    call: Call,
    shard: u64,
    answer: Option<Answer>,
    takes_effect: bool,
    is_unknown: bool,
}

struct Store {
    rng: fastrand::Rng,
    held: Vec<Option<ObservedEntry>>,
    revisions: Vec<u64>,
    /// The last log index of each shard. Indexes are assigned in the order in which writes take effect.
    indexes: Vec<u64>,
}

/// Generates a synthetic run with the given parameters.
#[must_use]
pub fn run(params: RunParams) -> Run {
    let mut store = Store {
        rng: fastrand::Rng::with_seed(params.seed),
        held: vec![None; params.keys.max(1) as usize],
        revisions: vec![0; SHARDS as usize],
        indexes: vec![0; SHARDS as usize],
    };
    let keys: Vec<Name> = (0..params.keys.max(1)).map(|key| Name::of(format!("k{key}").as_bytes())).collect();

    let mut history = History::default();
    let mut queue: BinaryHeap<Reverse<(u64, ScheduledEvent)>> = BinaryHeap::new();
    queue.extend((0..params.clients.max(1)).map(|client| Reverse((client * 7, ScheduledEvent::Call(client)))));
    let mut opens: Vec<PendingOperation> = Vec::new();
    let mut event = 0;
    let mut last_micros = 0;

    while let Some(Reverse((micros, due))) = queue.pop() {
        last_micros = micros;
        match due {
            ScheduledEvent::Call(_) if opens.len() as u64 >= params.operations => {}
            ScheduledEvent::Call(client) => {
                event += 1;
                let key = store.rng.usize(0..keys.len());
                let call = store.call(opens.len(), &keys[key], key);
                let id = history.invoke(client, call.clone(), Moment { event, micros });

                let is_unknown = matches!(call, Call::Write { .. }) && store.rng.u64(0..100) < params.unknown_percent;
                let takes_effect = !is_unknown || store.rng.bool();
                let until = if is_unknown { DEADLINE_MICROS } else { store.rng.u64(LATENCY_MICROS) };
                // A write with an unknown outcome may take effect after its client timed out.
                let effect = if is_unknown { store.rng.u64(0..2 * until) } else { store.rng.u64(0..until) };
                queue.push(Reverse((micros + effect, ScheduledEvent::Effect(opens.len()))));
                queue.push(Reverse((micros + until, ScheduledEvent::Answer(opens.len()))));

                let shard = key as u64 % SHARDS;
                opens.push(PendingOperation { id, client, call, shard, answer: None, takes_effect, is_unknown });
            }
            ScheduledEvent::Effect(open) => {
                if opens[open].takes_effect {
                    let answer = store.take_effect(&opens[open], key_number(&opens[open].call));
                    opens[open].answer = Some(answer);
                }
            }
            ScheduledEvent::Answer(open) => {
                let open = &mut opens[open];
                let unknown = Answer::Failed { kind: ErrorKind::Timeout, outcome: Outcome::Unknown, current: None };
                let answer = if open.is_unknown { unknown } else { open.answer.take().unwrap_or(unknown) };
                event += 1;
                if let Call::Write { .. } = open.call {
                    let session = SessionId(open.client);
                    let sequence = Sequence(open.id);
                    history.stamp(open.id, Stamp { shard: ShardId(open.shard + 1), session, sequence });
                }
                history.complete(open.id, answer, Moment { event, micros });
                queue.push(Reverse((micros + store.rng.u64(1..200), ScheduledEvent::Call(open.client))));
            }
        }
    }

    let about = RunMetadata {
        program: "check --generate".into(),
        version: env!("CARGO_PKG_VERSION").into(),
        seed: params.seed,
        workload: "made-up".into(),
        nodes: ["n1", "n2", "n3"].map(Into::into).to_vec(),
        shards: SHARDS,
        ..RunMetadata::default()
    };
    Run { about, history, transactions: Vec::new(), events: events(last_micros, &mut store.rng) }
}

fn key_number(call: &Call) -> usize {
    call.key().and_then(|key| key.as_str()[1..].parse().ok()).unwrap_or_default()
}

/// Generates fault and leader change events for the report page. They have no effect on the simulated store.
fn events(until_micros: u64, rng: &mut fastrand::Rng) -> Vec<RunEvent> {
    let mut events = Vec::new();
    for shard in 1..=SHARDS {
        let mut at = 0;
        let mut term = 2;
        while at < until_micros {
            let what = RunEventData::Leader { shard, node: rng.u64(1..=3), term };
            events.push(RunEvent { from_micros: at, until_micros: None, what });
            at += rng.u64(until_micros / 6..=until_micros / 2 + 1).max(1);
            term += 1;
        }
    }
    let names = ["kill", "partition", "pause", "power cut", "slow disk"];
    for (turn, name) in (0..).zip(names) {
        let from_micros = until_micros / 6 * turn + until_micros / 15;
        let what = RunEventData::Fault { name: name.into(), nodes: vec![rng.u64(1..=3)], detail: String::new() };
        events.push(RunEvent { from_micros, until_micros: Some(from_micros + until_micros / 12), what });
    }
    events
}

impl Store {
    fn call(&mut self, number: usize, key: &Name, place: usize) -> Call {
        let key = key.clone();
        let condition = Condition::Always;
        let mode = Mode::Sync;
        let value = || Some(Name::of(format!("v{number}").as_bytes()));
        match self.rng.u8(0..20) {
            0..9 => Call::Get { key, consistency: Consistency::Linearizable },
            9 => Call::Get { key, consistency: Consistency::Stale },
            10 => Call::Get { key, consistency: Consistency::Bounded(10_000) },
            11..15 => Call::Write { key, value: value(), condition, return_previous: false, mode },
            15..17 => Call::Write { key, value: value(), condition, return_previous: false, mode: Mode::Async },
            17 => Call::Write { key, value: value(), condition, return_previous: true, mode },
            18 => {
                // The key's revision at the time of the call, which may be outdated when the write takes effect.
                let held = self.held[place].as_ref().map_or(Revision(0), |seen| seen.revision);
                let condition = if self.rng.bool() { Condition::RevisionIs(held) } else { Condition::Absent };
                Call::Write { key, value: value(), condition, return_previous: false, mode }
            }
            _ => Call::Write { key, value: None, condition, return_previous: false, mode },
        }
    }

    fn take_effect(&mut self, open: &PendingOperation, key: usize) -> Answer {
        let held = self.held[key].clone();
        let last = &mut self.revisions[open.shard as usize];
        let current = held.as_ref().map_or(Revision(0), |seen| seen.revision);

        match &open.call {
            Call::Get { consistency, .. } => {
                let age_micros = if *consistency == Consistency::Linearizable { 0 } else { 500 };
                Answer::Read { entry: held, at: Some(Revision(*last)), age_micros }
            }
            Call::Write { value, condition, return_previous, mode, .. } => {
                let holds = match condition {
                    Condition::Always => true,
                    Condition::Absent => current == Revision(0),
                    Condition::RevisionIs(revision) => *revision == current,
                };
                if !holds {
                    return Answer::Failed {
                        kind: ErrorKind::Conflict,
                        outcome: Outcome::NotApplied,
                        current: Some(current),
                    };
                }

                let previous = match held {
                    _ if !return_previous => Previous::Unknown,
                    None => Previous::Absent,
                    Some(seen) => Previous::Entry(seen),
                };
                let changes = value.is_some() || current != Revision(0);
                *last += u64::from(changes);
                let revision = if changes { Revision(*last) } else { Revision(0) };
                self.held[key] = value.clone().map(|value| ObservedEntry { revision, value });

                let index = &mut self.indexes[open.shard as usize];
                *index += 1;
                let token = Token { shard: ShardId(open.shard + 1), term: Term(2), index: LogIndex(*index) };
                match mode {
                    Mode::Sync => Answer::Written { revision, previous, token: Some(token) },
                    Mode::Async => Answer::Accepted { token },
                }
            }
            Call::WaitDurable { .. } => Answer::Durability(Durability::Unknown),
        }
    }
}
