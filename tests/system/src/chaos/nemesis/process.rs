//! Nemeses that kill, pause and starve node processes.
//!
//! `starve` stops the process many times per second, so all of its threads are suspended at the same moments. Pausing
//! and starving only count as faults if the kernel's thread states and CPU accounting confirm the effect.
//!
//! *Limitations:* these can't lose unsynced writes, because a killed process's writes remain in the page cache (see
//! `power`). While a process is stopped, its clock keeps running and its kernel still responds on the network.

use std::{
    collections::BTreeMap,
    num::NonZero,
    time::{Duration, Instant},
};

use kv_client::ClusterStatus;
use kv_core::types::ShardId;
use tokio::time::sleep;

use crate::{
    chaos::world::World,
    harness::usage::{cpu, is_stopped},
};

/// Maximum time to wait for a healthy cluster after killing all nodes, before the next kill.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a killed node stays down, in milliseconds.
const DOWNTIME_MS: std::ops::Range<u64> = 500..4_000;
/// How long a node is paused, in milliseconds. The upper bound is eight times the longest election timeout.
const STOPPED_MS: std::ops::Range<u64> = 300..8_000;
/// Minimum length of a pause that is used to measure failover time. A pause this long exceeds the time that an election
/// takes.
const FREEZE: Duration = Duration::from_secs(2);
/// Maximum time for all of a node's threads to stop after SIGSTOP. A thread that is waiting for the disk only stops
/// once its IO completes.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between checks of whether all of a node's threads have stopped.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long a node is starved of CPU, in milliseconds.
const STARVED_MS: std::ops::Range<u64> = 3_000..10_000;
/// How long a starved node is stopped in each cycle, in milliseconds. In between, it runs for `STARVED_RUNS_MS`.
const STARVED_STOPPED_MS: std::ops::Range<u64> = 45..95;
const STARVED_RUNS_MS: u64 = 5;
/// Minimum percentage of stop and resume cycles in which a CPU-starved node must actually be observed as stopped. Below
/// this, the fault is not recorded.
const STARVED_SEEN_PERCENT: usize = 90;
/// Maximum error when measuring a process's CPU time as the difference between two samples. Each sample can be off by
/// one kernel clock tick of user time and one of system time.
const CPU_SLACK: Duration = Duration::from_millis(40);

/// Kills and restarts the node that leads the most shards, and measures how long each of those shards takes to accept a
/// write again. Idle shards are not measured.
pub(super) async fn kill(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let alone = world.sole_fault().await;
    if world.is_stopping.get() {
        return Ok(false);
    }

    let (victim, led) = busiest(world, &world.status().await?);
    // While other faults are active, there may be no leader, or the busiest node may be reserved. In that case, kill
    // any other node.
    let taken = victim.and_then(|node| world.reserve(node)).or_else(|| world.reserve_any(random));
    let Some(taken) = taken else { return Ok(false) };
    let led = if victim == Some(taken.node) { led } else { Vec::new() };

    let from = world.recorder.micros();
    world.kill(&[taken.node]);
    let back = async {
        world.hold(Duration::from_millis(random.u64(DOWNTIME_MS))).await;
        // Record the fault now, since the probe writes may take much longer than the fault itself.
        world.record("kill", from, &[taken.node], format!("SIGKILL; it led {} shards", led.len()));
        world.cluster.borrow_mut().spawn(taken.node)
    };
    let (waits, is_back) = tokio::join!(world.probe_busy(&led), back);
    is_back?;

    let took: Vec<_> = waits.into_iter().filter_map(|(_, took)| took).collect();
    // Only keep the times if no other fault was active, otherwise they don't measure the kill.
    if !took.is_empty() && alone.still_holds(world) {
        world.failovers.borrow_mut().kills.push(took);
    }
    Ok(true)
}

/// Simultaneously kills all running nodes that no other fault injector has reserved, then restarts them after random
/// delays.
pub(super) async fn kill_all(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let taken = world.reserve_all();
    let nodes: Vec<_> = taken.iter().map(|taken| taken.node).collect();
    if nodes.is_empty() {
        return Ok(false);
    }
    let from = world.recorder.micros();
    world.kill(&nodes);
    world.hold(Duration::from_millis(random.u64(0..1_500))).await;
    for node in &nodes {
        world.cluster.borrow_mut().spawn(*node)?;
        if random.bool() {
            world.hold(Duration::from_millis(random.u64(0..1_000))).await;
        }
    }
    world.record("kill-all", from, &nodes, "SIGKILL of all".to_owned());
    // Give the cluster a chance to accept some writes before the next kill.
    let _healthy = world.wait_healthy(HEALTHY_TIMEOUT).await;
    Ok(true)
}

/// Pauses a node with SIGSTOP for a while. The fault is only recorded if none of the node's threads ran during the
/// pause.
///
/// Half of the time, the target is the node that leads the most shards. If the pause is long enough for an election
/// (`FREEZE`), this also measures how long each of those shards takes to accept a write again.
pub(super) async fn pause(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let alone = world.sole_fault().await;
    let (busy, led) = if random.bool() { busiest(world, &world.status().await?) } else { (None, Vec::new()) };
    let taken = busy.and_then(|node| world.reserve(node)).or_else(|| world.reserve_any(random));
    let Some(taken) = taken else { return Ok(false) };
    let Some(process) = world.cluster.borrow().process(taken.node) else { return Ok(false) };
    let time = Duration::from_millis(random.u64(STOPPED_MS));
    let led = if busy == Some(taken.node) && time >= FREEZE { led } else { Vec::new() };

    let from = world.recorder.micros();
    world.cluster.borrow_mut().stop(taken.node);
    let hold = async {
        let used_before = wait_stopped(process).await;
        world.hold(time).await;
        let stood = used_before.is_some() && used_before == cpu_time_if_stopped(process);
        world.cluster.borrow_mut().resume(taken.node);
        if stood {
            world.record("pause", from, &[taken.node], "SIGSTOP, SIGCONT; no thread of it ran".to_owned());
        }
        stood
    };
    let (waits, stood) = tokio::join!(world.probe_busy(&led), hold);

    let took: Vec<_> = waits.into_iter().filter_map(|(_, took)| took).collect();
    if stood && !took.is_empty() && alone.still_holds(world) {
        world.failovers.borrow_mut().freezes.push(took);
    }
    Ok(stood)
}

/// Waits until all threads of `process` are stopped, and returns its CPU time. Returns `None` on timeout.
async fn wait_stopped(process: u32) -> Option<Duration> {
    let began = Instant::now();
    while began.elapsed() < STOP_TIMEOUT {
        let used = cpu_time_if_stopped(process);
        if used.is_some() {
            return used;
        }
        sleep(STOP_POLL_INTERVAL).await;
    }
    None
}

fn cpu_time_if_stopped(process: u32) -> Option<Duration> {
    if is_stopped(process) == Ok(true) { cpu(process).ok() } else { None }
}

/// Starves a random node of CPU by repeatedly stopping it and briefly resuming it.
///
/// The fault is only recorded if it verifiably worked: the node must be observed as stopped, and must use some CPU
/// time, but no more than fits in the periods when it was resumed.
pub(super) async fn starve(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(taken) = world.reserve_any(random) else { return Ok(false) };
    let Some(process) = world.cluster.borrow().process(taken.node) else { return Ok(false) };
    let from = world.recorder.micros();
    let still = Duration::from_millis(random.u64(STARVED_STOPPED_MS));
    let time = Duration::from_millis(random.u64(STARVED_MS));

    let used_before = cpu(process);
    let began = Instant::now();
    let mut stops = 0;
    let mut seen = 0;
    let mut ran = Duration::ZERO;
    while began.elapsed() < time && !world.is_stopping.get() {
        world.cluster.borrow_mut().stop(taken.node);
        sleep(still).await;
        stops += 1;
        seen += usize::from(is_stopped(process) == Ok(true));
        world.cluster.borrow_mut().resume(taken.node);
        let resumed = Instant::now();
        sleep(Duration::from_millis(STARVED_RUNS_MS)).await;
        ran += resumed.elapsed();
    }

    let lasted = began.elapsed();
    let (Ok(used_before), Ok(used_after)) = (used_before, cpu(process)) else { return Ok(false) };
    let used = used_after.saturating_sub(used_before);
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let had = ran.saturating_mul(u32::try_from(cores).unwrap_or(u32::MAX)) + CPU_SLACK;
    let is_starved = seen * 100 >= stops * STARVED_SEEN_PERCENT && used > Duration::ZERO && used <= had;

    if is_starved {
        let detail = format!("ran {ran:.1?} of {lasted:.1?}, in {stops} pieces, and used {used:?} of CPU");
        world.record("starve", from, &[taken.node], detail);
    }
    Ok(is_starved)
}

/// Returns the node that leads the most data shards, together with those shards.
pub(super) fn busiest(world: &World, status: &ClusterStatus) -> (Option<usize>, Vec<ShardId>) {
    let mut leads: BTreeMap<u64, Vec<ShardId>> = BTreeMap::new();
    // Skip the meta shard, which clients don't write to.
    for shard in status.shards.iter().filter(|shard| shard.shard.0 > 0) {
        if let Some(leader) = shard.leader {
            leads.entry(leader.0).or_default().push(shard.shard);
        }
    }
    let most = leads.into_iter().max_by_key(|(_, shards)| shards.len());
    most.map_or((None, Vec::new()), |(node, shards)| (world.cluster.borrow().node_of(node), shards))
}
