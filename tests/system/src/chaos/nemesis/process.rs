//! Kills, stops and starves processes.
//!
//! *Can't produce* the loss of unsynced writes: those of a killed process stay in the kernel (see `power`). The clock
//! of a stopped process goes on, and its kernel still answers on the network. `starve` stops the process many times a
//! second, so that all of its threads stand still at the same moments. Both count only if the kernel's records of the
//! node's threads and CPU prove the effect.

use std::{
    collections::BTreeMap,
    num::NonZero,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use kv_client::ClusterStatus;
use kv_core::types::ShardId;
use tokio::time::sleep;

use crate::{
    chaos::world::World,
    harness::usage::{cpu, is_stopped},
};

/// How long the next kill of all nodes waits for the cluster to be whole.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(15);
/// Milliseconds that a killed node stays away.
const DOWNTIME_MS: std::ops::Range<u64> = 500..4_000;
/// Milliseconds that a node is stopped: up to eight times the longest election timeout.
const STOPPED_MS: std::ops::Range<u64> = 300..8_000;
/// A stop of this length outlasts an election, so it shows the time of a failover.
const FREEZE: Duration = Duration::from_secs(2);
/// All threads of a stopped node must stand still within this time. A thread that waits for a disk stops afterwards.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two checks of the threads.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Milliseconds that a node is starved.
const STARVED_MS: std::ops::Range<u64> = 3_000..10_000;
/// Milliseconds for which a starved node is stopped at a time, and for which it runs in between.
const STARVED_STOPPED_MS: std::ops::Range<u64> = 45..95;
const STARVED_RUNS_MS: u64 = 5;
/// The fault counts if the node stood still in this percentage of the checks.
const STARVED_SEEN_PERCENT: usize = 90;
/// Maximum error of the kernel's CPU time: a tick for user and for system time, before and after.
const CPU_SLACK: Duration = Duration::from_millis(40);

/// Kills the node that leads most shards, and measures when each of them takes a write again.
pub(super) async fn kill(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let alone = world.sole_fault().await;
    if world.is_stopping.get() {
        return Ok(false);
    }

    let (victim, led) = busiest(world, &world.status().await?);
    // With other faults active there may be no leader, or the busiest node may be reserved. Then any other node is
    // killed.
    let taken = victim.and_then(|node| world.reserve(node)).or_else(|| world.reserve_any(random));
    let Some(taken) = taken else { return Ok(false) };
    let led = if victim == Some(taken.node) { led } else { Vec::new() };

    let from = world.recorder.micros();
    world.kill(&[taken.node]);
    let back = async {
        world.hold(Duration::from_millis(random.u64(DOWNTIME_MS))).await;
        // The probes may take much longer than the fault.
        world.record("kill", from, &[taken.node], format!("SIGKILL; it led {} shards", led.len()));
        world.cluster.borrow_mut().spawn(taken.node)
    };
    let (waits, is_back) = tokio::join!(join_all(led.iter().map(|shard| world.probe(*shard))), back);
    is_back?;

    let took: Vec<_> = waits.into_iter().flatten().collect();
    // With another fault at the same time this would not measure the kill.
    if !took.is_empty() && alone.still_holds(world) {
        world.failovers.borrow_mut().kills.push(took);
    }
    Ok(true)
}

/// Kills all nodes at once.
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
    // The cluster should take some writes before the next kill.
    let _whole = world.wait_healthy(HEALTHY_TIMEOUT).await;
    Ok(true)
}

/// Stops a node for a while. The fault counts if no thread of it ran meanwhile. If it is the busiest node, this measures
/// when each of its shards takes a write again.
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
    let (waits, stood) = tokio::join!(join_all(led.iter().map(|shard| world.probe(*shard))), hold);

    let took: Vec<_> = waits.into_iter().flatten().collect();
    if stood && !took.is_empty() && alone.still_holds(world) {
        world.failovers.borrow_mut().freezes.push(took);
    }
    Ok(stood)
}

/// The CPU time of a node once all of its threads stand still; `None` if they don't.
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

/// Lets a node run only a small part of the time. The fault counts if the node stood still in between, and used some
/// CPU time, but no more than it could in the time that it ran.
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

/// The node that leads most shards, and these shards.
pub(super) fn busiest(world: &World, status: &ClusterStatus) -> (Option<usize>, Vec<ShardId>) {
    let mut leads: BTreeMap<u64, Vec<ShardId>> = BTreeMap::new();
    // Clients do not write to the meta shard.
    for shard in status.shards.iter().filter(|shard| shard.shard.0 > 0) {
        if let Some(leader) = shard.leader {
            leads.entry(leader.0).or_default().push(shard.shard);
        }
    }
    let most = leads.into_iter().max_by_key(|(_, shards)| shards.len());
    most.map_or((None, Vec::new()), |(node, shards)| (world.cluster.borrow().node_of(node), shards))
}
