//! The `instructions` binary: runs a fixed workload against three kv-core nodes on a single thread, for profiling with
//! callgrind.
//!
//! It is measured in instructions instead of time, because the count barely depends on how busy the machine is.
//! `.ci/instructions` runs the binary under valgrind and compares the counts with those of the last release.
//!
//! The network, disks and threads are not covered (use `kv bench` for those), and the number of operations per event
//! loop turn is fixed.

mod cluster;
mod disk;
mod store;

use std::{hint::black_box, process::ExitCode};

use kv_core::types::Key;

use cluster::Cluster;

/// Number of keys that are preloaded before counting starts. The measured workload overwrites or reads them in a
/// different order.
const KEYS: u64 = 20_000;
/// Number of data shards, excluding the meta shard. Matches a cluster's default.
const SHARDS: u32 = 12;

/// A benchmark workload of `times` batches, each consisting of `at_a_time` concurrent puts or gets.
struct Load {
    name: &'static str,
    at_a_time: u64,
    times: u64,
    is_put: bool,
}

const LOADS: [Load; 5] = [
    Load { name: "put-1", at_a_time: 1, times: 500, is_put: true },
    Load { name: "put-26", at_a_time: 26, times: 100, is_put: true },
    Load { name: "put-100", at_a_time: 100, times: 40, is_put: true },
    Load { name: "get-26", at_a_time: 26, times: 100, is_put: false },
    Load { name: "get-100", at_a_time: 100, times: 40, is_put: false },
];

fn main() -> ExitCode {
    let name = std::env::args().nth(1).unwrap_or_default();
    let Some(load) = LOADS.iter().find(|load| load.name == name) else {
        eprintln!("usage: instructions {}", LOADS.map(|load| load.name).join("|"));
        return ExitCode::from(2);
    };
    let mut cluster = Cluster::start(3, SHARDS);
    for first in (0..KEYS).step_by(500) {
        cluster.put((first..first + 500).map(key));
    }
    measured(&mut cluster, load);
    println!("{} {}", load.name, load.at_a_time * load.times);
    ExitCode::SUCCESS
}

/// Runs the workload. Callgrind selects this function by name and counts only the instructions executed inside it.
#[inline(never)]
fn measured(cluster: &mut Cluster, load: &Load) {
    for time in 0..load.times {
        let keys = (0..load.at_a_time).map(|one| key(scattered(time * load.at_a_time + one)));
        if load.is_put {
            cluster.put(keys);
        } else {
            cluster.get(keys);
        }
    }
    black_box(cluster);
}

/// Maps a sequence number to a key number, in a scattered order. The stride is prime, so every key is visited once
/// before any key repeats.
fn scattered(number: u64) -> u64 {
    number * 7_919 % KEYS
}

fn key(number: u64) -> Key {
    Key::new(format!("bench/{number:010}")).expect("a short key")
}
