//! Generates callers whose cross-shard transactions contend for a few hot keys.

use std::fmt;

use fastrand::Rng;
use kv_core::{
    command::{Lifetime, Mutation, Transaction},
    ring,
    types::{Key, ShardId},
};

use crate::simulator::world::{
    World,
    data::{KEYS, key},
};

/// The first hash tag to use. The data workload has the lower ones, and may have left their keys locked by a
/// transaction whose primary shard lost its quorum.
const FIRST_TAG: usize = KEYS.0;
/// The first key number that is never written. Lower numbers are for the hot key and the callers' own keys.
const FIRST_UNWRITTEN: usize = 100;

/// The keys of the transaction that a caller repeats.
#[derive(Clone, Debug)]
pub(super) struct Shape {
    /// The keys to put. The first key's shard is the primary shard.
    writes: Vec<Key>,
    reads: Vec<Key>,
    /// A hash tag of the primary shard.
    tag: usize,
}

impl Shape {
    /// Builds the next transaction. To be unique, it also reads a key that is never written.
    pub(super) fn transaction(&self, world: &mut World) -> Transaction {
        world.data.last += 1;
        let put = Some((world.data.value(0), Lifetime::Forever));
        let unique = key(self.tag, FIRST_UNWRITTEN + world.data.last as usize);
        Transaction {
            mutations: self.writes.iter().map(|key| Mutation { key: key.clone(), put: put.clone() }).collect(),
            reads: self.reads.iter().cloned().chain([unique]).collect(),
            ..Transaction::default()
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |keys: &[Key]| keys.iter().map(|key| key.as_bytes().escape_ascii().to_string()).collect::<Vec<_>>();
        write!(
            f,
            "a transaction that writes [{}] and reads [{}]",
            names(&self.writes).join(" "),
            names(&self.reads).join(" ")
        )
    }
}

/// Generates the callers of one period of contention on `shards`. Returns each caller's transaction and its mean pause
/// between calls, in microseconds.
pub(super) fn draw_callers(world: &World, shards: &[ShardId], rng: &mut Rng) -> Vec<(Shape, u64)> {
    let plan = world.plan.liveness;
    let mut shards = shards.to_vec();
    rng.shuffle(&mut shards);
    let mut tags: Vec<usize> = Vec::new();
    for shard in shards.iter().cycle().take(plan.hot_keys.max(1) + 1) {
        tags.push(tag_in(world, *shard, tags.last().map_or(FIRST_TAG, |last| last + 1)));
    }
    // The last tag has no hot key, and only serves as a primary shard.
    let hot_tags = &tags[..tags.len() - 1];
    let hot = |number: usize| key(hot_tags[number % hot_tags.len()], 0);

    // Busy writers form a cycle, in which each reads the key that the next one writes.
    let mut callers = Vec::new();
    for number in 0..hot_tags.len() * plan.cycle_writers {
        let tag = hot_tags[number % hot_tags.len()];
        callers.push((Shape { writes: vec![hot(number)], reads: vec![hot(number + 1)], tag }, 0));
    }

    for number in 1..=rng.usize(2..=4) {
        let tag = tags[rng.usize(..tags.len())];
        let mut shape = Shape { writes: vec![key(tag, number)], reads: Vec::new(), tag };
        let first = rng.usize(..hot_tags.len());
        for offset in 0..rng.usize(1..=hot_tags.len()) {
            let keys = if rng.u32(..100) < plan.hot_writes_percent { &mut shape.writes } else { &mut shape.reads };
            keys.push(hot(first + offset));
        }
        callers.push((shape, [0, 20_000, 300_000][rng.usize(..3)]));
    }
    callers
}

/// Returns the first hash tag from `first` onwards whose keys belong to `shard`.
fn tag_in(world: &World, shard: ShardId, first: usize) -> usize {
    let arc = world.membership.map.row(shard).and_then(|row| row.arc).expect("a data shard has an arc");
    (first..).find(|tag| arc.contains(ring::position(key(*tag, 0).as_bytes()))).expect("hash tags cover the ring")
}
