//! Tests crashes at each step of a Raft snapshot install, on both the receiving and the sending node. Whatever survives
//! on the disk, the node must restart, no replica may leave the group, and all replicas must reach the same state.
//!
//! *Not covered*: torn writes and partial survival of unsynced data. A crash here keeps either all unsynced data or
//! none. The WAL tests, the checkpoint tests and the simulator cover the cases in between.

use kv_core::{level::Level, settings::Settings, types::NodeId};
use kv_sim::script::{cluster::Cluster, commands::run_command};

const SENDER: NodeId = NodeId(1);
const RECEIVER: NodeId = NodeId(3);

/// Number of ticks within which a Raft snapshot install completes if nothing crashes.
const INSTALL_TICKS: u64 = 14;
/// Number of ticks that the cluster gets to recover from a crash. It covers an abandoned snapshot transfer, an election
/// and a new install.
const RECOVERY_TICKS: u64 = 130;

fn run(cluster: &mut Cluster, command: &str) {
    run_command(cluster, &command.split_whitespace().collect::<Vec<_>>()).expect("it is a command");
    cluster.settle();
}

/// Returns a cluster whose third node is so far behind that it needs a Raft snapshot.
fn cluster_with_lagging_node() -> Cluster {
    let settings = Settings { kept_bytes_max: 4_000, stream_ticks_max: 40, ..Settings::default() };
    let mut cluster = Cluster::new(3, 1, Level::NEWEST, &settings);
    for node in cluster.nodes() {
        cluster.start(node).expect("an empty disk is no reason to refuse");
    }
    cluster.settle();
    for command in ["crash 3", "fill 1 8 900", "restart 3"] {
        run(&mut cluster, command);
    }
    cluster
}

fn trace_contains(cluster: &Cluster, what: &str) -> bool {
    cluster.trace.iter().any(|line| line.contains(what))
}

/// Starts a Raft snapshot install, crashes `node` after `steps` disk operations, and asserts that the cluster recovers.
/// Returns `false` if the install completed before the crash point.
fn crash_after(node: NodeId, steps: u64, keeps_all: bool) -> bool {
    let mut cluster = cluster_with_lagging_node();
    cluster.host(node).disk.power_off_after(steps);
    let nodes = cluster.nodes();
    for _ in 0..INSTALL_TICKS {
        cluster.tick(&nodes);
    }

    // A process that only reads doesn't detect the power loss, but it can't serve anything either.
    let has_crashed = cluster.host(node).process.is_none() || cluster.host(node).disk.is_off();
    if has_crashed {
        if keeps_all {
            cluster.host(node).disk.crash_keeping(|| true, |_, _| true);
        }
        cluster.crash(node);
        let started = cluster.start(node);
        assert_eq!(started, Ok(()), "after {steps} steps of node {node}, all kept: {keeps_all}");
    } else {
        assert!(trace_contains(&cluster, "n3 syncs install"), "what is crashed is an install");
        cluster.host(node).disk.kill();
    }

    cluster.settle();
    for _ in 0..RECOVERY_TICKS {
        cluster.tick(&nodes);
    }

    let states: Vec<_> = nodes.iter().map(|node| cluster.state(*node)).collect();
    let trace = || cluster.trace[cluster.trace.len().saturating_sub(40)..].join("\n");
    assert!(states[0].is_some(), "after {steps} steps of node {node}, all kept: {keeps_all}: {states:?}\n{}", trace());
    assert!(
        states.iter().all(|state| *state == states[0]),
        "after {steps} steps of node {node}, all kept: {keeps_all}: {states:?}\n{}",
        trace()
    );
    assert!(!trace_contains(&cluster, "out of service"), "after {steps} steps of node {node}\n{}", trace());
    has_crashed
}

fn crash_at_each_step(node: NodeId, steps_min: u64) {
    for keeps_all in [false, true] {
        let steps = (0..500).take_while(|steps| crash_after(node, *steps, keeps_all)).count() as u64;
        assert!((steps_min..500).contains(&steps), "{steps} steps were crashed at: is it an install?");
    }
}

#[test]
#[ignore = "slow"]
fn a_crash_at_each_step_of_an_install_on_the_receiver() {
    crash_at_each_step(RECEIVER, 15);
}

#[test]
fn a_crash_at_each_step_of_an_install_on_the_sender() {
    crash_at_each_step(SENDER, 1);
}
