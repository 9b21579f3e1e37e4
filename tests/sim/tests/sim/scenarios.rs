//! Runs the simulator's scenarios. `.ci/run` runs each scenario once or twice, while `sim --changes`, `--limits`,
//! `--pauses`, `--troubles` and `--wakes` run them with many more seeds.

use kv_sim::{
    simulator::{
        self,
        plan::{Options, Plan},
        report::trace::Trace,
        scenarios::{
            changes::{self, ScenarioOutcome},
            digraphs, every_network, limits, overload, pauses, sustained_faults, wakeups,
        },
    },
    sweep,
};

/// Runs every scenario with two seeds, where `scenarios` is the number of scenarios. Unless `KV_SWEEP=full` is set,
/// only the first few scenarios are run.
fn play_twice(scenarios: u64, run: fn(u64, Trace) -> ScenarioOutcome) {
    for seed in 1..=sweep::size(3, 2 * scenarios) {
        let played = run(seed, Trace::new(None));
        assert_eq!((played.failure, played.missed), (None, None), "seed {seed}: {}", played.name);
    }
}

#[test]
fn faults_at_single_steps_of_moves_and_splits_break_no_promise() {
    play_twice(changes::SCENARIO_COUNT, changes::run);
}

#[test]
#[ignore = "slow"]
fn nothing_that_a_caller_waits_for_needs_a_tick() {
    play_twice(wakeups::SCENARIO_COUNT, wakeups::run);
}

#[test]
fn watches_that_were_offline_catch_up_or_report_their_loss() {
    play_twice(limits::catch_ups::SCENARIO_COUNT, limits::catch_ups::run);
}

#[test]
fn a_wait_for_durability_needs_no_tick_behind_the_probe_of_a_read() {
    assert_eq!(wakeups::run(14, Trace::new(None)).failure, None);
}

#[test]
#[ignore = "slow"]
fn scans_watches_expiry_and_transactions_keep_their_limits() {
    play_twice(limits::SCENARIO_COUNT, limits::run);

    let kept = [
        // The leader crashes before its followers have applied its time command.
        ("one node after the other crashes while a key has a deadline", 1_798_492_309),
        // A writer conflicts with readers in two shards one after the other, and backs off after each conflict.
        ("transactions that only read meet a writer", 1_798_492_320),
        // Random backoff delays the writer's first chances to commit, so in the first four seconds it achieves less
        // than half of its uncontended throughput.
        ("transactions that only read meet a writer", 86),
        // Enough clients write in opposite key orders that some of each kind finish their backoff on every tick. The
        // first seed has this on two nodes, and the second on one.
        ("transactions lock two keys in opposite orders", 28),
        ("transactions lock two keys in opposite orders", 38),
        // A node takes over a leadership while its log entries exceed their memory limit.
        ("long puts fill the memory of all nodes", 1_798_996_451),
        ("long puts fill the memory of all nodes", 5_059),
    ];
    for (name, seed) in kept {
        assert_eq!(limits::run_named(name, seed, Trace::new(None)).failure, None, "seed {seed}: {name}");
    }
}

#[test]
#[ignore = "slow"]
fn failed_and_slow_nodes_cause_no_long_pause_and_leaders_go_where_they_belong() {
    let kept = [
        // The node that leads the most shards leads none that has a replica on the node that leads the fewest.
        ("a cluster is founded", 1_798_996_462),
        // Lease promises delay an election, and a client starts its backoff just before the election finishes.
        ("a node with read leases is killed", 5_079),
    ];
    let fresh = (1..=pauses::SCENARIO_COUNT).map(|seed| (seed, pauses::run(seed, Trace::new(None))));
    let saved = kept.into_iter().map(|(name, seed)| (seed, pauses::run_named(name, seed, Trace::new(None))));
    for (seed, played) in fresh.chain(saved) {
        assert_eq!((played.failure, played.missed), (None, None), "seed {seed}: {}", played.name);
    }
}

#[test]
#[ignore = "slow"]
fn shards_commit_and_keys_expire_while_faults_last() {
    // In the first two seeds, a leader loses large messages. Its disk also hangs in the first, and it misses a slow
    // follower in the second. In the third seed, delayed writes form one large entry. In the fourth, a retry scheduled
    // before a rewind comes due.
    let kept = [146, 182, 12, 15];
    for seed in (1..=sustained_faults::SCENARIO_COUNT).chain(kept) {
        let played = sustained_faults::run(seed, Trace::new(None));
        assert_eq!((played.failure, played.missed), (None, None), "seed {seed}: {}", played.name);
    }
}

/// `.ci/simulate` runs more seeds with `sim --liveness`.
#[test]
fn shards_with_a_quorum_serve_while_another_has_none() {
    let mut plan = Plan::draw(14, Options::default());
    plan.focus_on_liveness();
    let (report, _) = simulator::run(plan, Trace::new(None));
    assert_eq!(report.failure, None);
    assert!(report.counts.quorums_lost > 0, "choose a seed in which a shard loses its quorum");
}

#[test]
#[ignore = "slow"]
fn backups_under_faults_are_complete_and_tear_no_transaction() {
    let judged = (1..=7).map(|seed| {
        let mut plan = Plan::draw(seed, Options::default());
        plan.focus_on_backups();
        let (report, _) = simulator::run(plan, Trace::new(None));
        assert_eq!(report.failure, None, "sim --backups --seed {seed}");
        report.counts.operations[&("backup", "ok")]
    });
    assert!(judged.sum::<u64>() > 12, "most of them before the faults have ended");
}

#[test]
#[ignore = "slow"]
fn snapshots_under_faults_show_one_moment() {
    let mut unseen = vec!["cut", "one-tag", "read", "closed", "retried"];
    for seed in 1..=8 {
        let mut plan = Plan::draw(seed, Options::default());
        plan.focus_on_snapshots();
        let (report, _) = simulator::run(plan, Trace::new(None));
        assert_eq!(report.failure, None, "sim --snapshots --seed {seed}");
        unseen.retain(|kind| !report.counts.operations.contains_key(&("snapshot", *kind)));
    }
    assert!(unseen.is_empty(), "no reader came to {unseen:?}");
}

#[test]
#[ignore = "slow"]
fn topics_under_faults_keep_their_promises() {
    let mut unseen = vec!["appended", "redelivered", "acknowledged", "late", "full", "dead"];
    unseen.extend(["delayed", "fired", "duplicate", "failed", "pinned", "returned", "rewound", "purged"]);

    // Seed 23 is included because few runs purge a message.
    for seed in (1..=8).chain([23]) {
        let mut plan = Plan::draw(seed, Options::default());
        plan.focus_on_topics();
        let (report, _) = simulator::run(plan, Trace::new(None));
        assert_eq!(report.failure, None, "sim --topics --seed {seed}");
        unseen.retain(|kind| !report.counts.operations.contains_key(&("topic", *kind)));
    }
    assert!(unseen.is_empty(), "no command came to {unseen:?}");
}

/// Tests a few arbitrary network topologies, plus the fully disconnected and the fully connected one. `sim --networks`
/// tests all topologies.
#[test]
#[ignore = "slow"]
fn a_sample_of_networks_is_safe_and_as_live_as_required() {
    let all = digraphs::all();
    for number in (0..all.len()).step_by(343).chain([all.len() - 1]) {
        let outcome = every_network::run_network(number, all[number], Trace::new(None));
        if let Some(what) = outcome.violation() {
            panic!("network {number} ({}): {what}", outcome.network);
        }
    }
}

#[test]
#[ignore = "slow"]
fn ten_times_the_load_costs_neither_goodput_nor_elections() {
    let figures = overload::measure_briefly(1);
    assert_eq!(figures.violations(), Vec::<String>::new(), "{figures:#?}");
}
