//! Generates callers whose cross-shard transactions contend for a few hot keys.

use fastrand::Rng;
use kv_core::types::ShardId;

use crate::simulator::{
    scenarios::shapes::{KeyUse, Shape, draw_tags},
    world::{World, data::key},
};

/// Generates the callers of one period of contention on `shards`. Returns each caller's transaction and its mean pause
/// between calls, in microseconds.
pub(super) fn draw_callers(world: &World, shards: &[ShardId], rng: &mut Rng) -> Vec<(Shape, u64)> {
    let plan = world.plan.liveness;
    let tags = draw_tags(world, shards, plan.hot_keys.max(1) + 1, rng);
    // The last tag has no hot key, and only holds the callers' own keys.
    let hot_tags = &tags[..tags.len() - 1];
    let is_counter: Vec<_> = hot_tags.iter().map(|_| rng.u32(..3) == 0).collect();
    let read = |number: usize| (KeyUse::Read, key(hot_tags[number % hot_tags.len()], 0));
    let write = |number: usize, put: KeyUse| {
        (if is_counter[number % hot_tags.len()] { KeyUse::Increment } else { put }, read(number).1)
    };

    // Busy writers form a cycle, in which each reads the key that the next one writes.
    let mut callers = Vec::new();
    for number in 0..hot_tags.len() * plan.cycle_writers {
        let tag = hot_tags[number % hot_tags.len()];
        callers.push((Shape { keys: vec![write(number, KeyUse::Put), read(number + 1)], tag }, 0));
    }

    for number in 1..=rng.usize(2..=6) {
        let tag = tags[rng.usize(..tags.len())];
        let mut keys = vec![(KeyUse::Put, key(tag, number))];
        let first = rng.usize(..hot_tags.len());
        for hot in first..first + rng.usize(1..=hot_tags.len()) {
            let put = if rng.u32(..4) == 0 { KeyUse::Swap } else { KeyUse::Put };
            keys.push(if rng.u32(..100) < plan.hot_writes_percent { write(hot, put) } else { read(hot) });
        }
        rng.shuffle(&mut keys);
        callers.push((Shape { keys, tag }, [0, 20_000, 300_000][rng.usize(..3)]));
    }
    callers
}
