//! Simulates an operator who requests shard splits at random times during the fault phase.
//!
//! Each request is retried until the cluster accepts it. A request with an unknown outcome may have taken effect, so it
//! is not retried.

use kv_core::{
    command::ClusterCommand,
    level::Level,
    types::{META_SHARD, ShardId},
};

use super::{MemberEvent, World, operator::AdminOperation};
use crate::invariants::shards::splits_bounded;

/// Delay before a rejected split request is retried, in microseconds.
const RETRY_DELAY_MICROS: u64 = 500_000;
/// Interval at which the operator checks whether an upgraded cluster is waiting for approval of automatic node
/// replacement and shard splits, in microseconds.
const ACCEPT_MICROS: u64 = 4_000_000;

impl World {
    /// Schedules all shard splits of the simulation plan, at random times during the fault phase.
    pub(super) fn schedule_splits(&mut self) {
        for _ in 0..self.plan.members.splits {
            let after = self.membership.splits_rng.u64(..=self.plan.faults_micros);
            self.push_member_event(after, MemberEvent::Split);
        }
    }

    /// Sends a request to split a random data shard, or retries later if the cluster can't split shards yet.
    pub(super) fn request_split(&mut self) {
        if self.quiet {
            return;
        }
        let map = self.membership.map.clone();
        let rng = &mut self.membership.splits_rng;
        let rows: Vec<_> = map.shards.iter().filter(|row| row.shard != META_SHARD).collect();
        if map.members.level < Level::MEMBERS || rows.is_empty() {
            return self.push_member_event(RETRY_DELAY_MICROS, MemberEvent::Split);
        }
        let row = rows[rng.usize(..rows.len())];
        let node = rng.usize(..self.machines.len());
        let command = ClusterCommand::Split { shard: row.shard, epoch: row.epoch };
        self.trace.mark(self.now, None, || format!("operation: {command:?}"));
        self.push_operation(0, node, AdminOperation::new(command));
    }

    /// Approves automatic node replacement and shard splits with `ClusterCommand::Accept`, if an upgraded cluster is
    /// waiting for that. Schedules another check as long as an approval may still be needed.
    pub(super) fn accept_plan(&mut self) {
        let members = &self.membership.map.members;
        let is_open = members.level < Level::NEWEST || members.awaits_acceptance;
        if self.quiet || !is_open {
            return;
        }
        if members.awaits_acceptance
            && let Some(leader) = self.leader_of(META_SHARD)
        {
            self.push_operation(0, leader, AdminOperation::new(ClusterCommand::Accept));
        }
        self.push_member_event(ACCEPT_MICROS, MemberEvent::Accept);
    }

    /// Checks that every split was either requested by the operator or justified by the number of nodes or the shard's
    /// size.
    pub(super) fn check_splits(&mut self) {
        let plan = &self.plan;
        let wanted = if plan.members.joins > 0 { plan.machines() * plan.settings.shards_per_node as u64 } else { 0 };
        let others = plan.members.splits + wanted.saturating_sub(plan.shards);
        if let Err(what) = splits_bounded::check(&self.observer.sizes_at_splits(), plan.settings.split_bytes, others) {
            self.fail(splits_bounded::NAME, what);
        }
    }

    /// Schedules a retry after a split request was rejected or couldn't be delivered.
    pub(super) fn split_refused(&mut self) {
        self.push_member_event(RETRY_DELAY_MICROS, MemberEvent::Split);
    }

    /// Returns the ids of all shards that currently exist.
    pub(crate) fn shards(&self) -> Vec<ShardId> {
        self.observer.groups.shards().collect()
    }
}
