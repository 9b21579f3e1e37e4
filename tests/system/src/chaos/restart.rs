//! Rolling restarts, with the steps that `docs/running.md` gives to operators: check that the node can stop, send
//! SIGTERM, start the node again, and wait until it is ready.
//!
//! The manual's pause of ten seconds after each node is left out. It only preserves the history that watches resume
//! from, and the workloads accept the loss of that history.

use std::time::Duration;

use kv_client::NodeId;
use kv_judge::history::run::{RunEvent, RunEventData};

use crate::{chaos::world::World, harness::until};

/// Maximum time until a node can stop. The manual passes the same time to `kv node can-stop --wait`.
const CAN_STOP_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum time for a node to exit after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for a restarted node to become ready.
pub(super) const READY_TIMEOUT: Duration = Duration::from_mins(1);

/// Restarts each of `nodes` once, one at a time. Calls `reconfigure` with each node before it starts again. The
/// restarts appear in the history, but don't count as injected faults.
///
/// # Errors
/// Fails at the first step that doesn't finish in time. The message says what the cluster was waiting for.
pub(super) async fn roll(world: &World, mut nodes: Vec<usize>, reconfigure: impl Fn(usize)) -> Result<(), String> {
    while !nodes.is_empty() {
        let first_that_can_stop = async || Ok::<_, String>(those_that_can_stop(world, &nodes).await?[0]);
        let node = until(CAN_STOP_TIMEOUT, first_that_can_stop)
            .await
            .map_err(|why| format!("no node could stop within {} s: {why}", CAN_STOP_TIMEOUT.as_secs()))?;
        nodes.retain(|other| *other != node);

        let from_micros = world.recorder.micros();
        reconfigure(node);
        stop_and_start(world, node).await?;
        let detail = "SIGTERM, in a rolling restart".to_owned();
        let what = RunEventData::Fault { name: "restart".to_owned(), nodes: vec![node as u64], detail };
        world.recorder.event(&RunEvent { from_micros, until_micros: Some(world.recorder.micros()), what });

        wait_ready(world, node).await?;
    }
    Ok(())
}

/// Returns those of `nodes` without which every shard keeps an up-to-date quorum, as `kv node can-stop` checks it.
///
/// # Errors
/// Fails if no node can stop, so the returned list is never empty.
pub(super) async fn those_that_can_stop(world: &World, nodes: &[usize]) -> Result<Vec<usize>, String> {
    let detail = world.detail().await?;
    let mut stoppable = Vec::new();
    let mut reasons = Vec::new();
    for &node in nodes {
        let needing = detail.shards_that_need(NodeId(world.cluster.borrow().id(node)));
        if needing.is_empty() {
            stoppable.push(node);
        } else {
            let shards: Vec<_> = needing.iter().map(|shard| shard.0).collect();
            reasons.push(format!("the shards {shards:?} need node {node}"));
        }
    }
    if stoppable.is_empty() { Err(reasons.join("; ")) } else { Ok(stoppable) }
}

/// Sends SIGTERM to a node, waits for it to exit, and starts it again. Records a violation if it exits with an error.
/// If it doesn't exit in time, records a missed deadline and kills it.
///
/// # Errors
/// Fails if the new process can't be spawned.
pub(super) async fn stop_and_start(world: &World, node: usize) -> Result<(), String> {
    world.may_exit.borrow_mut().insert(node);
    world.cluster.borrow_mut().terminate(node);
    match world.wait_for_exit(node, EXIT_TIMEOUT).await {
        // A process that has only just started may not handle the signal yet, and then has no exit code.
        Some(status) if status.code().is_some_and(|code| code != 0) && world.active_faults() <= 1 => {
            let log_tail = world.cluster.borrow().log_tail(node);
            world.record_violation(format!("after SIGTERM, node {node} ended with {status}: {log_tail}"));
        }
        Some(_) => {}
        None => {
            let secs = EXIT_TIMEOUT.as_secs();
            world.record_missed_deadline(format!("node {node} was told to end, and still runs after {secs} s"));
            world.kill(&[node]);
        }
    }

    let started = world.cluster.borrow_mut().spawn(node);
    world.may_exit.borrow_mut().remove(&node);
    started
}

/// Waits until a node's `/ready` endpoint succeeds.
///
/// # Errors
/// Fails on timeout, with the reason that the node gave.
pub(super) async fn wait_ready(world: &World, node: usize) -> Result<(), String> {
    until(READY_TIMEOUT, async || world.check_ready(node).await)
        .await
        .map_err(|why| format!("{} s after its restart, node {node} is {why}", READY_TIMEOUT.as_secs()))
}
