//! The forger: a simulated user who writes arbitrary records under `topics/forged/`, locks them, and sends commands
//! that read them.
//!
//! A forged topic offers no guarantees, so the topic checkers ignore it. All other checks still apply: replicas agree,
//! no node panics, keys expire, and the other topic keeps its guarantees. An event loop turn may block on the disk only
//! for keys of the forged topic.
//!
//! *Never produced*: records larger than a few hundred bytes.

use fastrand::Rng;
use kv_core::{
    command::{Action, Condition, Lifetime, Mutation, Transaction, Write},
    io::Operation,
    level::Level,
    range::KeyRange,
    topic::{
        Extra, GroupExtra, Head, KeyKind, Limits, MessageTotals, Name, Partition, Publishing, ReturnQueue, Slot,
        TopicAction, TopicCommand,
    },
    types::{Durability, Key, META_SHARD, Ttl, Value},
};

use super::{DataEvent, KEYS, key};
use crate::{
    invariants::facts::TopicStep,
    simulator::world::{Event, World, cluster::cold_store::FORGED_PREFIX},
};

const TOPIC_ID: u64 = 7;
/// Maximum number of keys deleted per transaction when the topic that was filled with arbitrary records is cleaned up
/// at the end of a run. Without the cleanup, timers in a partition that has no metadata record would restart forever.
const DELETES_PER_CALL: usize = 16;

/// Checks whether a key belongs to the topic that a simulated user (the forger) fills with arbitrary records.
pub(crate) fn is_forged(key: &Key) -> bool {
    key.as_bytes().starts_with(FORGED_PREFIX)
}

/// Checks whether a key is a timer for a delayed message or retry, in the topic that the simulator fills with arbitrary
/// records.
pub(super) fn is_forged_timer(key: &Key) -> bool {
    is_forged(key) && matches!(Partition::of_key(key.as_bytes()), Some((_, KeyKind::Slot(Slot::Timer { .. }))))
}

pub(crate) fn forged_partition() -> Partition {
    Partition::new(&Name::new("forged").expect("it is a name"), 0).expect("each topic has this partition")
}

/// Encodes a timer record that holds a delayed message.
pub(crate) fn timer_record(message: &[u8]) -> Vec<u8> {
    [b"\xffTT1", &TOPIC_ID.to_le_bytes()[..], &[1], message].concat()
}

fn group() -> Name {
    Name::new("g").expect("it is a name")
}

/// Returns a random number for a field of an arbitrary topic record. The number is usually small, so that the ids and
/// offsets in different records often match.
fn number(rng: &mut Rng) -> u64 {
    if rng.u32(..8) == 0 { (1 << 62) - rng.u64(..3) } else { rng.u64(..4) }
}

fn ttl(rng: &mut Rng) -> Ttl {
    Ttl::from_millis(rng.u64(1..2_000)).expect("the time is short")
}

fn limits(rng: &mut Rng) -> Limits {
    Limits {
        messages_max: rng.u64(1..20),
        age_max: rng.bool().then(|| ttl(rng)),
        drops_oldest: rng.bool(),
        is_queue: rng.bool(),
        ..Limits::default()
    }
}

fn slot(rng: &mut Rng) -> Slot {
    match rng.u32(..4) {
        0 => Slot::Return { group_id: number(rng), position: number(rng) },
        _ => Slot::Timer { number: number(rng), bytes: number(rng) },
    }
}

fn head(rng: &mut Rng) -> Head {
    Head {
        topic_id: if rng.u32(..8) == 0 { 0 } else { TOPIC_ID },
        limits: limits(rng),
        next: number(rng),
        bytes: number(rng),
        needs_sweep: rng.bool(),
        groups: vec![group(); rng.usize(..3)],
        ..Head::default()
    }
}

fn extra(rng: &mut Rng) -> Extra {
    let [returns, retired] = [(); 2].map(|()| ReturnQueue { group_id: number(rng), positions: 0..number(rng) });
    let [delayed, parked] = [(); 2].map(|()| MessageTotals { count: number(rng), bytes: number(rng) });
    Extra {
        topic_id: TOPIC_ID,
        is_ordered: rng.bool(),
        counter: number(rng),
        delayed,
        parked,
        retries: number(rng),
        groups: vec![GroupExtra { name: group(), new_goes_first: rng.bool(), retries: number(rng), returns }],
        retired: vec![retired; rng.usize(..2)],
        ..Extra::default()
    }
}

/// Generates an arbitrary internal record of a topic partition: a random key in the partition, and a value that is
/// usually well-formed.
fn record(rng: &mut Rng, partition: &Partition) -> (Key, Value) {
    let id = &TOPIC_ID.to_le_bytes()[..];
    let numbers = [(); 3].map(|()| rng.u8(..4));
    let (key, mut record) = match rng.u32(..12) {
        0 | 1 => (partition.head().clone(), head(rng).encode()),
        2 => (partition.extra(), extra(rng).encode()),
        3 => (partition.slot(slot(rng)), timer_record(&numbers[rng.usize(..3)..])),
        4 => (partition.slot(slot(rng)), timer_record(&[0; 200])),
        5 | 6 => (partition.slot(slot(rng)), [b"\xffTT1", id, &[2], &numbers].concat()),
        7 => (partition.pin(number(rng)), [b"\xffTP1", id, &numbers[..2]].concat()),
        8 => (partition.group(&group()), [b"\xffTG1", &numbers[..2], &[0]].concat()),
        9 => (partition.index(), [b"\xffTN1", id, &numbers[..2], &[1, 0, numbers[2]]].concat()),
        10 => (partition.page(0), [b"\xffTS1", id, &[1], &numbers[..2]].concat()),
        _ => (partition.message(number(rng)), numbers.to_vec()),
    };
    if rng.u32(..10) == 0 {
        record.truncate(rng.usize(..record.len()));
    }
    (key, Value::new(record).expect("the record is short"))
}

fn action(rng: &mut Rng, message: Value) -> TopicAction {
    match rng.u32(..12) {
        0 | 1 => TopicAction::Append(vec![message]),
        2 => TopicAction::Publish(Publishing { messages: vec![message], delay: Some(ttl(rng)), id: None }),
        3 | 4 => TopicAction::Claim { group: group(), count: rng.u32(..4), visibility: ttl(rng) },
        5 => TopicAction::RemoveGroup(group()),
        6 => TopicAction::Configure(limits(rng)),
        7 => TopicAction::Rewind(group(), number(rng)),
        8 => TopicAction::Purge(number(rng)),
        9 => TopicAction::Skip(group(), number(rng)),
        10 => TopicAction::Sweep,
        _ => TopicAction::Cancel { end: number(rng), slots: vec![slot(rng)] },
    }
}

impl World {
    /// Sends the next request of the forger, a simulated user who writes arbitrary topic records, and schedules the
    /// following request.
    pub(super) fn forge(&mut self) {
        let after = self.data.rng.u64(1..=2_000 * self.plan.data.forge_millis);
        self.queue.push(self.now + after, Event::Data(DataEvent::Forge));
        if self.observer.level(META_SHARD) < Some(Level::TOPIC_TIMERS) || !self.data.may_begin_call() {
            return;
        }

        let partition = forged_partition();
        let mut transaction = self.unique_transaction(&partition);
        let message = self.data.value(0);
        let rng = &mut self.data.rng;
        let client = rng.usize(..self.clients.len());
        let (forged, value) = record(rng, &partition);

        // Sometimes read an unrelated key first. In a read-only transaction, that key's shard becomes the primary
        // shard, so the transaction has to lock the partition's keys.
        if rng.u32(..100) < self.plan.data.spread_percent {
            transaction.reads.insert(0, key(rng.usize(..KEYS.0), 0));
        }

        match rng.u32(..10) {
            0 => {
                // The checkers identify a plain put by its value, so each value must be unique.
                let value = Value::new(timer_record(message.as_bytes())).expect("the record is short");
                let action = Action::PutWithTtl(value, ttl(rng));
                let condition = Condition::Always;
                let write = Write { key: forged, action, condition, return_previous: false, session: None };
                self.call(client, Operation::Write { write, durability: Some(Durability::Sync) });
                return;
            }
            1..=5 => {
                let lifetime = if rng.bool() { Lifetime::For(ttl(rng)) } else { Lifetime::Kept };
                let put = (rng.u32(..6) > 0).then_some((value, lifetime));
                transaction.mutations.push(Mutation { key: forged, put });
            }
            6 => transaction.reads.push(forged),
            _ => {
                // Only a publish may be combined with other keys.
                let action = action(rng, message);
                if action.messages().is_none() {
                    transaction.reads.clear();
                }
                transaction.topic = Some(Box::new(TopicCommand { partition, topic_id: 0, action }));
            }
        }
        self.transact(client, transaction);
    }

    /// Returns a transaction that differs from all others because it reads a fresh key in `partition`.
    pub(crate) fn unique_transaction(&mut self, partition: &Partition) -> Transaction {
        self.data.last += 1;
        let key = [partition.prefix(), self.data.last.to_string().as_bytes()].concat();
        Transaction { reads: vec![Key::new(key).expect("the key is short")], ..Transaction::default() }
    }

    /// Reports to the expiry checker the TTLs that `step` set on keys of the topic that the simulator fills with
    /// arbitrary records. For other topics the topic checker does this, but it ignores that topic.
    pub(super) fn record_forged_step(&mut self, step: &TopicStep) {
        *self.counts.operations.entry(("topic", "forged")).or_default() += 1;
        for (key, ttl) in &step.ttls {
            self.data.expiry.record_ttl(key.clone(), *ttl, 0);
        }
    }

    /// Deletes all keys of the topic with arbitrary (forged) records, after fault injection has stopped.
    pub(super) fn end_forgery(&mut self) {
        // A cluster recovery rebuilds the model from the first entry, so the checkers would see every effect twice.
        if self.data.is_after_loss {
            return;
        }

        let limit = self.now + self.plan.quiet_micros_max;
        let range = KeyRange::prefix(FORGED_PREFIX);
        while self.plan.data.forge_millis > 0 && self.failure.is_none() && self.now < limit {
            self.take_effects();
            let mut transaction = self.unique_transaction(&forged_partition());
            for (key, versions) in self.data.versions.within(&range) {
                if versions.last().is_some_and(|version| version.exists()) {
                    transaction.mutations.push(Mutation { key: key.clone(), put: None });
                }
            }
            if transaction.mutations.is_empty() {
                return;
            }

            transaction.mutations.truncate(DELETES_PER_CALL);
            self.transact(0, transaction);
            self.run_until(self.now + 1_000_000);
        }
    }
}
