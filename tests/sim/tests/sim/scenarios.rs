//! Plays each scenario twice; `sim --changes` and `sim --limits` play them with many more seeds.

use kv_sim::simulator::{
    report::trace::Trace,
    scenarios::{
        changes::{self, Played},
        limits,
    },
};

fn play_twice(scenarios: u64, run: fn(u64, Trace) -> Played) {
    for seed in 1..=2 * scenarios {
        let played = run(seed, Trace::new(None));
        assert_eq!((played.failure, played.missed), (None, None), "seed {seed}: {}", played.name);
    }
}

#[test]
fn faults_at_single_steps_of_moves_and_splits_break_no_promise() {
    play_twice(changes::SEEDS_FOR_ALL, changes::run);
}

#[test]
fn scans_watches_expiry_and_transactions_keep_their_limits() {
    play_twice(limits::SEEDS_FOR_ALL, limits::run);
}
