//! Helpers and measurements shared by the pause scenarios.

use std::ops::Range;

use kv_core::cluster_settings::Setting;

use crate::simulator::{
    scenarios::changes::{
        settings::set,
        stage::{SECOND, ScenarioDriver, StepResult},
    },
    world::{World, clients::latencies::CompletedCall},
};

/// One millisecond, in microseconds.
pub(super) const MILLI: u64 = 1_000;

/// The property name that failure reports use when clients see a longer pause than a scenario allows.
pub(super) const NO_PAUSE: &str = "clients notice no pause";

/// Returns the number of shards that each node leads, excluding the meta shard.
pub(super) fn leaderships(world: &World) -> Vec<usize> {
    let mut counts = vec![0; world.machines.len()];
    for leader in world.membership.map.shards[1..].iter().filter_map(|row| world.leader_of(row.shard)) {
        counts[leader] += 1;
    }
    counts
}

/// Returns whether the planner has finished placing leaders, and every shard is led by its preferred leader.
fn is_settled(world: &World) -> bool {
    let is_led = world
        .membership
        .map
        .shards
        .iter()
        .all(|row| world.leader_of(row.shard).map(|leader| world.machines[leader].id()) == row.preferred_leader());
    let mut planners = world.machines.iter().filter_map(|machine| machine.process.as_ref()?.node.planner_status());
    is_led && planners.next().is_some_and(|planner| !planner.is_reordering)
}

impl ScenarioDriver<'_> {
    /// Waits until every shard is led by its preferred leader, and fails the run if that takes more than `seconds`
    /// seconds. Then runs the cluster for up to one more second.
    pub(super) fn settle_within(&mut self, seconds: u64) {
        // Poll every 100 ms, because checking all shards after each event would dominate the run time.
        let limit = self.world.now + seconds * SECOND;
        while self.world.failure.is_none() && !is_settled(self.world) {
            if self.world.now >= limit {
                let what = format!("after {seconds} s the nodes lead {:?} shards", leaderships(self.world));
                return self.world.fail("leaders settle in time", what);
            }
            self.run_for(100 * MILLI);
        }

        let micros = self.world.plan.stream("after settling").u64(SECOND / 2..SECOND);
        self.run_for(micros);
    }

    /// Switches the cluster to the `gathered` leader placement mode, which puts all leaders on one node. Waits until
    /// one node leads all shards, and returns that node.
    pub(super) fn gather(&mut self) -> Result<usize, &'static str> {
        self.set_leaders("gathered")?;
        self.settle_within(20);
        let shards = self.world.plan.shards as usize;
        leaderships(self.world).iter().position(|count| *count == shards).ok_or("one node leads all shards")
    }

    pub(super) fn set_leaders(&mut self, mode: &str) -> StepResult {
        let value = kv_core::cluster_settings::LEADER_MODES.iter().position(|known| *known == mode);
        set(self, Setting::Leaders, value.map(|value| value as u64))
    }

    /// Runs `part` with the workload paused, so that clients start no new operations.
    pub(super) fn without_writes(&mut self, part: impl FnOnce(&mut Self)) {
        self.world.closing = true;
        part(self);

        self.world.closing = false;
        for client in 0..self.world.clients.len() {
            self.world.schedule_work(client);
        }
    }

    /// Returns a random node that leads at least one shard.
    pub(super) fn draw_leader(&self) -> usize {
        let counts = leaderships(self.world);
        let leaders: Vec<usize> = (0..counts.len()).filter(|node| counts[*node] > 0).collect();
        self.world.plan.stream("the victim").choice(leaders).unwrap_or(0)
    }

    /// Returns the completed client operations whose start time is in the range `began`.
    pub(super) fn calls(&self, began: Range<u64>) -> impl Iterator<Item = &CompletedCall> {
        self.world.completed_calls.iter().flatten().filter(move |call| began.contains(&call.began))
    }

    /// Runs the simulation for two seconds, and fails the run if a write in a session fails or takes more than
    /// `micros_max`. Each write is timed from its start or from this call, whichever is later. Writes without a session
    /// are exempt, because they can't be retried on another node.
    pub(super) fn assert_pause_at_most(&mut self, micros_max: u64) {
        let from = self.world.now;
        self.run_for(2 * SECOND);

        let is_bad = |call: &&CompletedCall| {
            call.is_in_session && (call.failure.is_some() || call.ended > call.began.max(from) + micros_max)
        };
        let bad = self.calls(0..self.world.now).find(is_bad).map(|call| format!("{call:?}"));
        let stuck = self.world.oldest_write_in_session().filter(|began| self.world.now - began > micros_max);
        if let Some(call) = bad.or(stuck.map(|began| format!("a write that began at {began}"))) {
            self.world.fail(NO_PAUSE, format!("from {from} on, writes may wait {micros_max} us, but not {call}"));
        }
    }
}
