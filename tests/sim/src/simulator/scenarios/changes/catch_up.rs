//! Scenarios that move a shard whose write rate is too high for the leader to retain its Raft log, so the new replica
//! must catch up from checkpoint files.

use kv_core::{configuration::ConfigurationStep, log::record::Record, types::NodeId};

use super::{
    moves::writes_step,
    stage::{SECOND, SHARD, ScenarioDriver, StepResult, writes},
};
use crate::{
    invariants::shards::base_sent_once,
    simulator::{
        plan::{Plan, Storage},
        world::{World, cluster::disturbances::MessageFilter},
    },
};

/// Limits the memory for Raft log entries to about two seconds' worth of writes.
///
/// A moving replica can still catch up, because checkpoint files are sent about four times as fast as new data is
/// written. Half of that speed is the configured rate limit, and half is an extra allowance of two bytes for each byte
/// written.
pub(super) fn little_memory(plan: &mut Plan) {
    plan.workload.keys = 1_000;
    plan.workload.value_bytes_max = 1_000;
    plan.workload.deletes_percent = 0;
    plan.settings.kept_bytes_max = 12 * 1024;
    plan.settings.kept_node_bytes_max = 32 * 1024;
    plan.settings.move_bytes_per_second = 24 * 1024;
    plan.chunk_bytes_max = 1024;

    // Disable compression. The rate limit counts stored bytes, so compressed files might arrive before the log is
    // truncated past them.
    plan.storage = Storage::default();
}

/// Makes Raft snapshot streams time out before all files are sent. Also limits the memory for Raft log entries, as
/// `little_memory` does.
pub(super) fn short_streams(plan: &mut Plan) {
    little_memory(plan);
    plan.settings.stream_ticks_max = 40;
}

/// Makes the WAL so small that retaining all Raft entries during a replica move would fill it. The workload is as
/// write-heavy as in `little_memory`, but there is enough memory for the entries.
pub(super) fn little_log(plan: &mut Plan) {
    little_memory(plan);
    plan.settings.kept_node_bytes_max = 1024 * 1024;
    plan.settings.block_bytes_max = 8 * 1024;
    plan.segment_bytes = 64 * 1024;
    plan.log_bytes_max = 192 * 1024;
    plan.settings.log_bytes_max = 192 * 1024;
}

/// Checks that a move under heavy writes finishes and sends the base file only once, while the leader's WAL stays
/// within its size limit.
pub(super) fn move_under_writes(stage: &mut ScenarioDriver) -> StepResult {
    let (leader, receiver) = begin(stage)?;
    stage.finish_moves(|stage| {
        stage.run_for(SECOND / 10);
        let world = &mut *stage.world;
        if let Err(what) = streams(world, receiver) {
            world.fail(base_sent_once::NAME, what);
        }
        let segments = world.machines[leader].disk.paths().iter().filter(|path| path.starts_with("log/")).count();
        if segments as u64 * world.plan.segment_bytes > world.plan.log_bytes_max {
            world.fail("a move does not fill the log of its sender", format!("it has {segments} segments"));
        }
    });
    stage.world.shorten_values();
    streams(stage.world, receiver).is_ok_and(|streams| streams > 1).ok_or("a further stream is needed")
}

/// Moves a replica under such heavy writes that the destination needs a second Raft snapshot. Cuts the destination's
/// power at a random disk operation around the installation of that snapshot.
pub(super) fn crash_in_second_round(stage: &mut ScenarioDriver) -> StepResult {
    let (_, receiver) = begin(stage)?;
    stage.until("a further round begins", |world| {
        streams(world, receiver) != Ok(0) && streams(world, receiver) != Ok(1)
    })?;
    stage.until("its install is next", |world| {
        writes(world, receiver, |record| matches!(record, Record::Install { shard: SHARD, .. }))
    })?;
    let steps = stage.world.plan.stream("steps before the crash").u64(..12);
    stage.world.machines[receiver].disk.power_off_after(steps);
    // Restart the node explicitly, because a process that only reads wouldn't notice that the disk is off.
    if stage.within(SECOND, |world| world.machines[receiver].disk.is_off()) {
        stage.restart(receiver);
    }
    // The sender may wait this long on a stream that the receiver lost in the crash.
    stage.within(20 * SECOND, |world| world.membership.map.members.plans.is_empty());
    stage.finish_moves(|stage| stage.run_for(SECOND / 10));
    stage.world.shorten_values();
    Ok(())
}

/// A leadership transfer to the preferred leader becomes due while the current leader is sending files for a replica
/// move. The leadership transfer must wait until the move finishes.
pub(super) fn leader_transfer_is_due(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, ..] = fill(stage);
    stage.reorder(SHARD, &[b, a, c])?;
    let settings = &stage.world.plan.settings;
    stage.run_for((settings.hand_over_ticks * settings.tick_micros).saturating_sub(3 * SECOND));
    stage.request_move(SHARD, &[b, a, d])?;
    stage.until_voters_changed()?;
    // Small replicas often have identical files, so counting base files alone would rarely reveal a leadership
    // transfer.
    if stage.world.leader_of(SHARD) != Some(a) {
        stage.world.fail(base_sent_once::NAME, "the sender gave up its leadership during the move".to_owned());
    }
    end_with_one_base(stage, d);
    stage.until("the preferred leader leads", |world| world.leader_of(SHARD) == Some(b))
}

/// Moves the leader's own replica to another node. Just as the new replica is promoted to voter, isolates it so that it
/// falls behind the leader's Raft log.
pub(super) fn leader_removed_while_receiver_lags(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, ..] = fill(stage);
    stage.request_move(SHARD, &[d, b, c])?;
    stage.until("the vote is proposed", |world| {
        writes_step(world, a, |step| matches!(step, ConfigurationStep::Vote { .. }))
    })?;
    stage.isolate(&[d], MessageFilter::Shard(SHARD));
    stage.run_for(3 * SECOND);
    stage.unmute();
    end_with_one_base(stage, d);
    Ok(())
}

pub(super) fn end_with_one_base(stage: &mut ScenarioDriver, receiver: usize) {
    stage.finish_moves(|stage| stage.run_for(SECOND / 10));
    stage.run_for(2 * SECOND);
    if let Err(what) = streams(stage.world, receiver) {
        stage.world.fail(base_sent_once::NAME, what);
    }
    stage.world.shorten_values();
}

/// Runs the workload long enough to fill the shard with data. Returns the [nodes](ScenarioDriver::nodes), with the
/// shard's leader first.
fn fill(stage: &mut ScenarioDriver) -> [usize; 6] {
    let micros = stage.world.plan.stream("time to fill").u64(20 * SECOND..26 * SECOND);
    stage.run_for(micros);
    stage.nodes(SHARD)
}

/// Fills the shard with data and requests a move. Returns the leader's node and the new replica's node.
pub(super) fn begin(stage: &mut ScenarioDriver) -> Result<(usize, usize), &'static str> {
    let [a, b, _, d, ..] = fill(stage);
    stage.request_move(SHARD, &[a, b, d])?;
    Ok((a, d))
}

pub(super) fn streams(world: &World, to: usize) -> Result<usize, String> {
    world.observer.bases.streams(SHARD, NodeId(to as u64 + 1))
}
