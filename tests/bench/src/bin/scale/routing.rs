//! Benchmarks how long a client takes to route a key to its shard, node and address.
//!
//! Routing takes the same steps for any number of shards, but it becomes memory-bound when the keys are spread over a
//! large shard map. Both a small and a large key set are therefore timed.

use std::{hint::black_box, time::Instant};

use kv_core::{router::Router, shard_map::ShardMap, types::Key};

const ROUTES: usize = 1_000_000;
const RUNS: usize = 5;

/// Benchmarks routing with each shard map, and prints the median time per key over several runs.
pub(crate) fn run(maps: &[ShardMap]) {
    let keys: Vec<Key> = (0..ROUTES).filter_map(|number| Key::new(format!("key-{number}")).ok()).collect();
    for map in maps {
        let mut router = Router::new();
        router.update_map(map).expect("the maps of this program are valid");
        let nanos = |keys: &[Key]| {
            let mut runs = [(); RUNS].map(|()| {
                let began = Instant::now();
                for key in keys.iter().cycle().take(ROUTES) {
                    black_box(router.route(key).map(|target| (target, router.address(target.node))));
                }
                began.elapsed().as_nanos() / ROUTES as u128
            });
            runs.sort_unstable();
            runs[RUNS / 2]
        };
        let shards = map.shards.len() - 1;
        let few = nanos(&keys[..1_000]);
        let many = nanos(&keys);
        println!("routing with {shards} shards: {few} ns among 1,000 keys, {many} ns among 1,000,000");
    }
}
