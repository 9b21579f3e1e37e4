//! Moves of a shard that is written so fast that its leader can't keep the log: the new replica catches up by files.

use kv_core::types::NodeId;

use super::stage::{Reached, SECOND, SHARD, Stage};
use crate::{
    invariants::shards::base_sent_once,
    simulator::{plan::Plan, world::World},
};

/// Writes come at about a quarter of the rate of moves, and a node keeps their entries for two seconds.
pub(super) fn little_memory(plan: &mut Plan) {
    (plan.workload.keys, plan.workload.value_bytes_max, plan.workload.deletes_percent) = (1_000, 1_000, 0);
    (plan.settings.kept_bytes_max, plan.settings.kept_node_bytes_max) = (12 * 1024, 32 * 1024);
    (plan.settings.move_bytes_per_second, plan.chunk_bytes_max) = (44 * 1024, 1024);
}

/// The same with streams that end before the base is sent.
pub(super) fn short_streams(plan: &mut Plan) {
    little_memory(plan);
    plan.settings.stream_ticks_max = 60;
}

/// The same with enough memory, but with a log on disk that the move would fill.
pub(super) fn little_log(plan: &mut Plan) {
    little_memory(plan);
    (plan.settings.kept_node_bytes_max, plan.settings.block_bytes_max) = (1024 * 1024, 8 * 1024);
    (plan.segment_bytes, plan.log_bytes_max, plan.settings.log_bytes_max) = (32 * 1024, 256 * 1024, 256 * 1024);
}

/// The move has to end, and to send one base.
pub(super) fn move_under_writes(stage: &mut Stage) -> Reached {
    stage.pass(25 * SECOND);
    let [a, b, _, d, ..] = stage.nodes(SHARD);
    stage.request_move(SHARD, &[a, b, d])?;
    let streams = |world: &World| world.observer.bases.streams(SHARD, NodeId(d as u64 + 1));
    stage.finish_moves(|stage| {
        stage.pass(SECOND / 10);
        if let Err(what) = streams(stage.world) {
            stage.world.fail(base_sent_once::NAME, what);
        }
    });
    streams(stage.world).is_ok_and(|streams| streams > 1).then_some(()).ok_or("a further stream is needed")
}
