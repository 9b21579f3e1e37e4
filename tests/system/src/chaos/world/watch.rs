//! Monitors the nodes during a run for leader changes, unexpected exits and memory usage.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use kv_judge::{
    checkers::outcome::Kind,
    history::run::{RunEvent, RunEventData},
};
use tokio::time::sleep;

use super::World;

/// Interval between polls of the cluster status.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of unexpected exits after which a node is no longer restarted.
const UNEXPECTED_EXITS_MAX: u32 = 3;
/// Interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Polls the cluster to record leader changes and memory usage, and handles unexpected node exits. Runs until the
/// future is dropped.
pub(crate) async fn watch(world: &World) {
    let mut leaders: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    let mut last_progress = Instant::now();
    loop {
        handle_unexpected_exits(world);
        if let Ok(status) = world.status().await {
            for shard in &status.shards {
                let Some(leader) = shard.leader else { continue };
                // Identify the leader by its machine number, as fault events do.
                let Some(node) = world.cluster.borrow().node_of(leader.0) else { continue };
                if leaders.insert(shard.shard.0, (shard.term, leader.0)) != Some((shard.term, leader.0)) {
                    let what = RunEventData::Leader { shard: shard.shard.0, node: node as u64, term: shard.term };
                    let from_micros = world.recorder.micros();
                    world.recorder.event(&RunEvent { from_micros, until_micros: None, what });
                }
            }

            for node in &status.nodes {
                let usage = node.report.as_ref().ok().and_then(|report| report.process);
                let number = world.cluster.borrow().node_of(node.node.0);
                let (Some(usage), Some(number)) = (usage, number) else { continue };
                let mut most = world.resident_bytes_max.borrow_mut();
                let most = most.entry(number).or_default();
                *most = usage.resident_bytes.max(*most);
            }
        }

        if last_progress.elapsed() > PROGRESS_INTERVAL {
            last_progress = Instant::now();
            progress(world);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Records a violation for every node that exited although no injected fault explains the exit. Restarts each such
/// node, unless it has already exited too often.
pub(crate) fn handle_unexpected_exits(world: &World) {
    if world.is_interrupted.get() {
        return;
    }

    for node in world.nodes() {
        if world.may_exit.borrow().contains(&node) || world.permanently_down.borrow().contains(&node) {
            continue;
        }
        let ended = world.cluster.borrow_mut().take_exit_status(node);
        if let Some(status) = ended {
            let words = world.cluster.borrow().log_tail(node);
            world.record_violation(format!("node {node} ended by itself with {status}: {words}"));
            let mut deaths = world.unexpected_exits.borrow_mut();
            let deaths = deaths.entry(node).or_default();
            *deaths += 1;
            if *deaths == UNEXPECTED_EXITS_MAX {
                world.record_violation(format!("node {node} is not started again"));
                world.permanently_down.borrow_mut().insert(node);
                continue;
            }
            if let Err(error) = world.cluster.borrow_mut().spawn(node) {
                world.record_violation(format!("node {node} can't be started again: {error}"));
            }
        }
    }
}

fn progress(world: &World) {
    let seconds = world.recorder.micros() / 1_000_000;
    let faults = world.faults_recorded();
    let violations = world.outcome.borrow().count(Kind::Violation);
    eprintln!("chaos: {seconds:>5} s, {faults} faults, {violations} violations");
}
