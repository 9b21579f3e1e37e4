//! `instructions`: a fixed load on three nodes of the core in one thread, for callgrind.
//!
//! Instructions are counted, not time, since their number hardly depends on how busy the machine is. `.ci/instructions`
//! runs this program under valgrind and compares the counts with those of the last release.
//!
//! *Left out*: network, disks and threads (`kv bench` includes them). The number of operations per turn is fixed here.

mod cluster;
mod disk;
mod store;

use std::{hint::black_box, process::ExitCode};

use kv_core::types::Key;

use cluster::Cluster;

/// Keys that are written before the count begins, and then written or read in another order.
const KEYS: u64 = 20_000;
/// Number of shards beside the meta shard, the default of a cluster.
const SHARDS: u32 = 12;

/// A load: the number of concurrent operations, and how often they are made.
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

/// The function whose instructions callgrind counts, by its name.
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

/// Another order of the keys. The step is prime, so every key is used once before any is used again.
fn scattered(number: u64) -> u64 {
    number * 7_919 % KEYS
}

fn key(number: u64) -> Key {
    Key::new(format!("bench/{number:010}")).expect("a short key")
}
