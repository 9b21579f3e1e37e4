//! Plays each scenario of moves and splits twice; `sim --changes` plays them with many more seeds.

use kv_tests::sim::{
    report::trace::Trace,
    scenarios::changes::{SEEDS_FOR_ALL, run},
};

#[test]
fn faults_at_single_steps_of_moves_and_splits_break_no_promise() {
    for seed in 1..=2 * SEEDS_FOR_ALL {
        let played = run(seed, Trace::new(None));
        assert_eq!((played.failure, played.missed), (None, None), "seed {seed}: {}", played.name);
    }
}
