//! Tests a small sample of the crash points. `sim --crash-points` covers many more.

use kv_sim::simulator::scenarios::crash_points::{CrashTestConfig, Kind, run};

#[test]
#[ignore = "slow"]
fn a_crash_at_any_step_of_a_disk_leaves_what_was_promised() {
    let summary = run(CrashTestConfig { kind: Kind::Faults, seed: 1, states: 1_200, clusters: 2 });
    println!("{summary}");
    assert_eq!(summary.failure, None);
    let stats = summary.stats;
    assert!(stats.checkpoints > 100, "{stats:?}");
    assert!(stats.major_compactions > 0, "{stats:?}");
    assert!(stats.recycled > 5, "{stats:?}");
    assert!(stats.installs > 0, "{stats:?}");
    assert!(stats.states_lost > 0, "{stats:?}");
    assert!(summary.first > 500);
    assert!(summary.in_recovery > 100);
    assert!(summary.same_block > 50);
    assert!(summary.after_kill > 50);
    assert!(summary.compared > 10 * summary.not_seen);
}

#[test]
#[ignore = "slow"]
fn a_crash_in_a_join_a_move_or_a_split_leaves_what_was_promised() {
    let summary = run(CrashTestConfig { kind: Kind::Growth, seed: 1, states: 1_600, clusters: 4 });
    println!("{summary}");
    assert_eq!(summary.failure, None);
    let visited: Vec<_> = summary.parts.iter().filter(|part| part.states > 0).map(|part| part.name).collect();
    assert_eq!(visited, ["join", "move here", "split", "move away"]);
    assert!(summary.compared > 10 * summary.not_seen);
}
