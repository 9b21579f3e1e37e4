//! Shards that are split, at the operator's request, at random moments of the phase with faults.
//!
//! Each operation is sent again until the cluster takes it. One of unknown outcome may have been carried out, and is sent no
//! more.

use kv_core::{
    command::ClusterCommand,
    level::Level,
    types::{META_SHARD, ShardId},
};

use super::{MemberEvent, World, operator::AdminOperation};
use crate::invariants::shards::splits_bounded;

/// An operation that was not taken is sent again after so many microseconds.
const RETRY_DELAY_MICROS: u64 = 500_000;
/// The operator looks so often whether the cluster waits for acceptance, in microseconds.
const ACCEPT_MICROS: u64 = 4_000_000;

impl World {
    /// Schedules all splits of the plan.
    pub(super) fn schedule_splits(&mut self) {
        for _ in 0..self.plan.members.splits {
            let after = self.membership.splits_rng.u64(..=self.plan.faults_micros);
            self.push_member_event(after, MemberEvent::Split);
        }
    }

    /// Has some shard split.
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

    /// Looks now and then whether the cluster waits for a person's acceptance, and gives it.
    pub(super) fn accept_plan(&mut self) {
        let members = &self.membership.map.members;
        let is_open = members.level < self.plan.members.newest() || members.awaits_acceptance;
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

    /// Judges that each split was requested, or was due by the number of nodes or by the size of its shard.
    pub(super) fn check_splits(&mut self) {
        let plan = &self.plan;
        let wanted = if plan.members.joins > 0 { plan.machines() * plan.settings.shards_per_node as u64 } else { 0 };
        let others = plan.members.splits + wanted.saturating_sub(plan.shards);
        if let Err(what) = splits_bounded::check(&self.observer.sizes_at_splits(), plan.settings.split_bytes, others) {
            self.fail(splits_bounded::NAME, what);
        }
    }

    /// An operation to split a shard was not taken.
    pub(super) fn split_refused(&mut self) {
        self.push_member_event(RETRY_DELAY_MICROS, MemberEvent::Split);
    }

    /// All shards that there are.
    pub(crate) fn shards(&self) -> Vec<ShardId> {
        self.observer.groups.shards().collect()
    }
}
