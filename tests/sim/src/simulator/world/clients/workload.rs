//! Generates client operations at random, according to the percentages in the plan.
//!
//! There are few keys, so that clients contend for them, and every shard has at least one, so that every shard is
//! tested. Each value is unique within the run, so a read identifies the write that it observed. Most conditions use
//! the revision that the client saw last, so that they succeed often enough to matter. Some values are padded with
//! random bytes and the rest with dots, so that files contain both raw and compressed blocks.
//!
//! *Never produced here*: keys and values near the size limits, keys with a hash tag, a condition on a revision that
//! the client never saw, or an invalid operation.

use std::collections::BTreeMap;

use bytes::Bytes;
use fastrand::Rng;
use kv_core::{
    command::{Action, Condition, Write},
    error::Outcome,
    io::{Consistency, Operation},
    ring::position,
    shard_map::ShardMap,
    types::{Durability, Key, Revision, ShardId, Value},
};
use kv_judge::history::{Answer, Name};

use crate::simulator::plan::{Plan, Workload as Shares};

/// Generates random operations for one client.
#[derive(Debug)]
pub struct Workload {
    shares: Shares,
    async_by_default: bool,
    client: usize,
    drawn: u64,
    random_values_percent: u32,
    /// Random number generator for padding values. It is separate so that the contents of values don't affect any other
    /// random choice.
    values_rng: Rng,
    /// The newest revision that the client has seen for each key.
    seen: BTreeMap<Key, Revision>,
}

/// Number of writes with an unknown outcome after which a key is retired. This bounds the linearizability search, which
/// must try each such write at every position.
const UNKNOWN_MAX: u32 = 8;

/// The set of keys that the clients use in a run, including retired keys.
#[derive(Debug)]
pub struct Keys {
    map: ShardMap,
    /// The keys that clients currently use. The parallel vector `unknown` counts each key's writes with an unknown
    /// outcome.
    in_use: Vec<Key>,
    unknown: Vec<u32>,
    retired: Vec<Key>,
    /// Number of key names generated so far.
    names: u64,
}

impl Keys {
    /// Creates the number of keys given by the plan, plus one for each shard that would otherwise have none.
    #[must_use]
    pub fn new(plan: &Plan, map: ShardMap) -> Self {
        let mut keys = Self { map, in_use: Vec::new(), unknown: Vec::new(), retired: Vec::new(), names: 0 };
        for _ in 0..plan.workload.keys {
            let key = keys.next_name();
            keys.in_use.push(key);
        }
        for row in keys.map.shards.clone() {
            if row.arc.is_some() && !keys.in_use.iter().any(|key| keys.shard_of(key) == row.shard) {
                let key = keys.next_in(row.shard);
                keys.in_use.push(key);
            }
        }
        keys.unknown = vec![0; keys.in_use.len()];
        keys
    }

    /// Returns the keys that clients currently read and write.
    #[must_use]
    pub fn in_use(&self) -> &[Key] {
        &self.in_use
    }

    /// Returns every key that was ever in use, including retired keys.
    #[must_use]
    pub fn all(&self) -> Vec<Key> {
        self.retired.iter().chain(&self.in_use).cloned().collect()
    }

    /// Returns the shard of each key according to the initial shard map.
    #[must_use]
    pub fn shards(&self) -> BTreeMap<Name, ShardId> {
        self.all().iter().map(|key| (Name::of(key.as_bytes()), self.shard_of(key))).collect()
    }

    /// Returns the shard of each key according to `map`, or to the initial shard map if `map` is `None`. Used at the
    /// end of a run, when shards may have split.
    #[must_use]
    pub fn shards_on(&self, map: Option<&ShardMap>) -> BTreeMap<Name, ShardId> {
        let map = map.unwrap_or(&self.map);
        let shard_of = |key: &Key| {
            let at = position(key.as_bytes());
            let row = map.shards.iter().find(|row| row.arc.is_some_and(|arc| arc.contains(at)));
            row.map_or_default(|row| row.shard)
        };
        self.all().iter().map(|key| (Name::of(key.as_bytes()), shard_of(key))).collect()
    }

    /// Records the result of a write. A key with too many unknown outcomes is retired and replaced by a new key in the
    /// same shard.
    pub fn record_write(&mut self, key: &Key, answer: &Answer) {
        let Some(place) = self.in_use.iter().position(|other| other == key) else { return };
        self.unknown[place] += match answer {
            Answer::Failed { outcome: Outcome::Unknown, .. } => 1,
            _ => 0,
        };
        if self.unknown[place] >= UNKNOWN_MAX {
            let fresh = self.next_in(self.shard_of(key));
            self.retired.push(std::mem::replace(&mut self.in_use[place], fresh));
            self.unknown[place] = 0;
        }
    }

    /// Returns the keys in use that belong to `shard`. There is at least one.
    #[must_use]
    pub fn in_shard(&self, shard: ShardId) -> Vec<Key> {
        self.in_use.iter().filter(|key| self.shard_of(key) == shard).cloned().collect()
    }

    fn next_name(&mut self) -> Key {
        self.names += 1;
        Key::new(format!("k{}", self.names - 1)).expect("a short key is a key")
    }

    fn next_in(&mut self, shard: ShardId) -> Key {
        loop {
            let key = self.next_name();
            if self.shard_of(&key) == shard {
                return key;
            }
        }
    }

    fn shard_of(&self, key: &Key) -> ShardId {
        let position = position(key.as_bytes());
        let rows = self.map.shards.iter();
        let mut holding = rows.filter(|row| row.arc.is_some_and(|arc| arc.contains(position)));
        holding.next().expect("the arcs of a map cover the ring").shard
    }
}

impl Workload {
    /// Creates the workload generator for the client with index `client`.
    #[must_use]
    pub fn new(client: usize, plan: &Plan) -> Self {
        Self {
            shares: plan.workload,
            async_by_default: plan.operated.async_by_default,
            client,
            drawn: 0,
            random_values_percent: plan.storage.random_values_percent,
            values_rng: plan.stream(&format!("values of client {client}")),
            seen: BTreeMap::new(),
        }
    }

    /// Generates a random read or write on one of `keys`.
    pub fn draw(&mut self, rng: &mut Rng, keys: &[Key]) -> Operation {
        let key = keys[rng.usize(..keys.len())].clone();
        let percent = |rng: &mut Rng, share: u32| rng.u32(..100) < share;
        if percent(rng, self.shares.reads_percent) {
            let consistency = match percent(rng, self.shares.old_reads_percent) {
                true if rng.bool() => Consistency::Stale,
                true => Consistency::Bounded { age_micros_max: rng.u64(10_000..3_000_000) },
                false => Consistency::Linearizable,
            };
            return Operation::Get { key, consistency };
        }

        let action = if percent(rng, self.shares.deletes_percent) { Action::Delete } else { self.put(rng) };
        let condition = if percent(rng, self.shares.conditions_percent) {
            match self.seen.get(&key) {
                Some(revision) if rng.u32(..4) > 0 && *revision > Revision(0) => Condition::RevisionIs(*revision),
                _ => Condition::Absent,
            }
        } else {
            Condition::Always
        };

        let return_previous = percent(rng, self.shares.previous_percent);
        let may_be_async = condition == Condition::Always && !return_previous;
        let durability = match may_be_async && percent(rng, self.shares.async_percent) {
            true => Some(Durability::Async),
            // If writes are asynchronous by default, a write that can't be asynchronous must explicitly request sync
            // durability.
            false => (rng.bool() || self.async_by_default && !may_be_async).then_some(Durability::Sync),
        };
        Operation::Write { write: Write { key, action, condition, return_previous, session: None }, durability }
    }

    /// Makes all values generated from now on as small as possible.
    pub fn shorten_values(&mut self) {
        self.shares.value_bytes_max = 0;
    }

    /// Returns an unconditional, synchronous put of a new value to `key`.
    pub fn final_put(&mut self, rng: &mut Rng, key: Key) -> Operation {
        let write =
            Write { key, action: self.put(rng), condition: Condition::Always, return_previous: false, session: None };
        Operation::Write { write, durability: Some(Durability::Sync) }
    }

    /// Records that the client saw `key` at `revision`, keeping the newest revision seen.
    pub fn record_revision(&mut self, key: &Key, revision: Revision) {
        let seen = self.seen.entry(key.clone()).or_default();
        *seen = (*seen).max(revision);
    }

    fn put(&mut self, rng: &mut Rng) -> Action {
        self.drawn += 1;
        let mut value = format!("c{}-{}.", self.client, self.drawn).into_bytes();
        let name_bytes = value.len();
        let bytes = rng.usize(..=self.shares.value_bytes_max).max(name_bytes);

        value.resize(bytes, b'.');
        if self.values_rng.u32(..100) < self.random_values_percent {
            self.values_rng.fill(&mut value[name_bytes..]);
        }
        Action::Put(Value::new(Bytes::from(value)).expect("the plan's values are short"))
    }
}
