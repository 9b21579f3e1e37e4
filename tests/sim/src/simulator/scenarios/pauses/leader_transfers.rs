//! Scenarios that check that leadership transfers are invisible to clients.

use kv_core::types::{NodeId, ShardId};

use super::helpers::{MILLI, NO_PAUSE};
use crate::simulator::{
    plan::{ColdReads, Plan},
    scenarios::changes::stage::{SECOND, ScenarioDriver, StepResult},
    world::clients::latencies::CompletedCall,
};

const LEADER_TRANSFER_MICROS_MAX: u64 = 60 * MILLI;

/// Configures two shards with many writes, some of them async and some without a client session. A fifth of the key
/// lookups miss the cache, which delays applying entries.
pub(super) fn mixed_writes(plan: &mut Plan) {
    plan.shards = 2;
    plan.workload.operations_per_second = 400;
    plan.workload.async_percent = 30;
    plan.settings.checkpoint_ticks = 20;
    plan.cold = ColdReads { miss_percent: 20, lost_percent: 0, fetch_micros_max: 2 * MILLI };
}

pub(super) fn under_load(stage: &mut ScenarioDriver) -> StepResult {
    let mut rng = stage.world.plan.stream("hand-overs");
    let began = stage.world.now;

    for _ in 0..100 {
        let shard = ShardId(rng.u64(1..=2));
        let leader = stage.world.leader_of(shard).ok_or("the shard has a leader")?;
        let successor = (leader + rng.usize(1..=2)) % 3;

        // Slow the leader down, so that the followers have each entry long before the leader can apply it.
        stage.world.machines[leader].slow_factor = 6;
        stage.run_for(20 * MILLI);
        stage.world.ask_for_transfer(leader, shard, NodeId(successor as u64 + 1));
        stage.until("the successor leads", |world| world.leader_of(shard) == Some(successor))?;
        stage.world.machines[leader].slow_factor = 1;
        stage.run_for(rng.u64(50 * MILLI..100 * MILLI));
    }

    let is_bad = |call: &&CompletedCall| call.failure.is_some() || call.ended - call.began > LEADER_TRANSFER_MICROS_MAX;
    let bad = stage.calls(began..stage.world.now).find(is_bad).copied();
    if let Some(call) = bad {
        stage.world.fail(NO_PAUSE, format!("a hand-over has disturbed {call:?}"));
    }
    if stage.world.counts.operations.keys().any(|(_, outcome)| *outcome == "lost") {
        stage.world.fail(NO_PAUSE, "a hand-over has lost an async write".to_owned());
    }
    Ok(())
}

/// Stalls a leader's disk. The leader can't apply the entries it proposed, but must still transfer its leadership.
pub(super) fn stalled_disk(stage: &mut ScenarioDriver) -> StepResult {
    let victim = stage.draw_leader();
    stage.world.machines[victim].stalled_until = stage.world.now + 4 * SECOND;
    // Allow 500 ms to detect the stall, 250 ms of waiting, and the client's own backoff.
    stage.assert_pause_at_most(1_400 * MILLI);
    Ok(())
}
