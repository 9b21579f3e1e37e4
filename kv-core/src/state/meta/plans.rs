//! Plans for moving shard replicas, and the updates that keep each shard map row in sync with its Raft group.

use std::collections::BTreeMap;

use super::{Changes, ClusterState, KIND_CHOSEN_LEADER, key};
use crate::model::{
    command::NoChangeReason,
    configuration::REPLICAS_MAX,
    shard_map::{NodeDescription, Plan, ReplicaPlace, Split, Standing},
    types::{Epoch, LogIndex, MapVersion, NodeId, ShardId},
};

impl ClusterState {
    pub(super) fn plan(
        &mut self,
        shard: ShardId,
        epoch: Epoch,
        wanted: &[NodeId],
        number: MapVersion,
        nodes: &BTreeMap<NodeId, NodeDescription>,
        changes: &mut Changes,
    ) -> Result<(), NoChangeReason> {
        let row = self.rows.get(&shard).ok_or(NoChangeReason::NoShard)?;
        // Once a split is prepared, a leader may already have proposed it. A plan can only abort a split before that.
        if self.is_splitting(shard) && self.splits.get(&shard).is_none_or(Split::is_prepared) {
            return Err(NoChangeReason::InProgress);
        }

        // The proposer chose the nodes based on a row that may have changed since.
        if row.row.epoch != epoch {
            return Err(NoChangeReason::Outdated);
        }
        if wanted.is_empty() || wanted.len() > REPLICAS_MAX / 2 || !self.hosts.are_apart(wanted) {
            return Err(NoChangeReason::InvalidPlan);
        }
        let is_member = |node: &NodeId| nodes.contains_key(node) && self.member_state(*node) != Standing::Removed;
        if let Some(unknown) = wanted.iter().find(|node| !is_member(node)) {
            return Err(NoChangeReason::NoNode(*unknown));
        }

        // A node keeps its existing or already planned replica. Allocate new ids from a copy of the counter, because a
        // rejected plan must not change anything.
        let known = row.possible_replicas();
        let planned = row.plan.as_ref().map_or(&row.row.replicas, |plan| &plan.replicas);
        let mut last_replica = self.last_replica;
        let mut replicas = Vec::with_capacity(wanted.len());
        for node in wanted {
            let kept = row.row.replicas.iter().chain(planned).find(|place| place.node == *node);
            let place = match kept {
                Some(place) => *place,
                // The node's old replica is still being removed, and a node can only have one replica of a shard.
                None if known.iter().any(|place| place.node == *node) => {
                    return Err(NoChangeReason::RemovalPending(*node));
                }
                None => {
                    last_replica = last_replica.next();
                    ReplicaPlace { replica: last_replica, node: *node }
                }
            };
            replicas.push(place);
        }

        // A duplicate command has no effect, so the plan keeps its number, which the group may already have recorded.
        if replicas == *planned {
            return Ok(());
        }
        debug_assert!(
            replicas.iter().map(|place| &place.node).eq(wanted),
            "a plan has one replica on each wanted node"
        );

        // The plan also lists all other known replicas, since they may still be in the group.
        let others: Vec<_> = known.into_iter().filter(|place| !replicas.contains(place)).collect();

        // The plan can't be rejected after this point. Abort any planned split, which would put its child shard on the
        // old nodes.
        self.abort_split(shard, changes);
        self.unmark_chosen(shard, changes);

        // Reordering the same replicas needs no Raft configuration change, so update the row immediately.
        let row = self.rows.get_mut(&shard).ok_or(NoChangeReason::NoShard)?;
        let is_another_order = others.is_empty() && replicas.len() == row.row.replicas.len() && row.plan.is_none();
        if is_another_order {
            row.row.replicas = replicas;
            row.row.epoch = row.row.epoch.next();
        } else {
            row.plan = Some(Plan { number, replicas, others });
        }

        changes.push(row.record());
        if last_replica > self.last_replica {
            self.last_replica = last_replica;
            changes.push(self.counters());
        }
        Ok(())
    }

    /// Records that an operator chose the shard's preferred leader, so that automatic rebalancing doesn't change it.
    /// Does nothing while the shard's replicas are being moved, because the move will set a different preferred leader.
    pub(super) fn mark_chosen(&mut self, shard: ShardId, changes: &mut Changes) {
        if self.rows.get(&shard).is_some_and(|row| row.plan.is_none()) && self.chosen_leaders.insert(shard) {
            changes.push((key(KIND_CHOSEN_LEADER, shard.0), Some(vec![1])));
        }
    }

    fn unmark_chosen(&mut self, shard: ShardId, changes: &mut Changes) {
        if self.chosen_leaders.remove(&shard) {
            changes.push((key(KIND_CHOSEN_LEADER, shard.0), None));
        }
    }

    /// Clears all operator choices of preferred leaders, and returns control of them to the planner.
    pub(super) fn unmark_all_chosen(&mut self, changes: &mut Changes) {
        for shard in self.chosen_leaders.clone() {
            self.unmark_chosen(shard, changes);
        }
    }

    /// Cancels the planned moves that would take a replica off `node`, by resetting each affected shard's plan to its
    /// current placement. If replicas still have to leave other nodes, the planner schedules new moves for them.
    pub(super) fn withdraw_plans(
        &mut self,
        node: NodeId,
        number: MapVersion,
        nodes: &BTreeMap<NodeId, NodeDescription>,
        changes: &mut Changes,
    ) {
        let drops = |plan: &Plan| plan.replicas.iter().all(|place| place.node != node);
        let planned = self.rows.values().filter(|row| row.plan.as_ref().is_some_and(drops)).map(|row| &row.row);
        let rows: Vec<_> = planned.filter(|row| row.replica_on(node).is_some()).cloned().collect();
        for row in rows {
            let withdrawn = self.plan(row.shard, row.epoch, &row.nodes(), number, nodes, changes);
            debug_assert_eq!(withdrawn, Ok(()), "a shard can always be planned as it is");
        }
    }

    pub(super) fn apply_replica_report(
        &mut self,
        shard: ShardId,
        index: LogIndex,
        reported_plan: MapVersion,
        voters: &[ReplicaPlace],
        others: &[ReplicaPlace],
        changes: &mut Changes,
    ) -> Result<(), NoChangeReason> {
        let row = self.rows.get_mut(&shard).ok_or(NoChangeReason::NoShard)?;

        // Without a plan, there is no change for the row to follow. A delayed report must not roll the row back.
        let Some(number) = row.plan.as_ref().map(|plan| plan.number) else { return Ok(()) };
        if index < row.reported_index || voters.is_empty() {
            return Ok(());
        }

        let known = row.possible_replicas();
        // A group can only contain replicas that were planned for it.
        if !voters.iter().chain(others).all(|place| known.contains(place)) {
            return Err(NoChangeReason::Outdated);
        }

        // Until the group has recorded this plan, its leader may still be carrying out an earlier one. Any known
        // replica may therefore still join the group, and none counts as removed.
        let is_current_plan = reported_plan == number;
        row.reported_index = index;
        let planned = row.plan.as_ref().map_or(&[][..], |plan| &plan.replicas);

        // The order matters, because the first replica is the preferred leader. Use the plan's order, followed by the
        // row's.
        let mut replicas: Vec<ReplicaPlace> = Vec::with_capacity(voters.len());
        for place in planned.iter().chain(&row.row.replicas).chain(voters) {
            if voters.contains(place) && !replicas.contains(place) {
                replicas.push(*place);
            }
        }

        // A replica counts as removed once it is in neither the group nor the plan. Its node then deletes it.
        let is_here = |place: &ReplicaPlace| {
            !is_current_plan || voters.contains(place) || others.contains(place) || planned.contains(place)
        };
        let removed: Vec<_> = known.iter().filter(|place| !is_here(place)).copied().collect();

        if let Some(plan) = row.plan.as_mut().filter(|_| !is_current_plan) {
            plan.others = known.into_iter().filter(|place| !plan.replicas.contains(place)).collect();
        } else if let Some(plan) = &mut row.plan {
            plan.others = others.iter().filter(|place| !plan.replicas.contains(place)).copied().collect();

            // Voters that are not in the plan stay listed until the group has removed them.
            plan.others.extend(voters.iter().filter(|place| !plan.replicas.contains(place)));
            let is_done = plan.others.is_empty() && others.is_empty() && voters.len() == plan.replicas.len();
            if is_done {
                row.plan = None;
            }
        }

        debug_assert!(removed.iter().all(|place| !replicas.contains(place)), "no voter is listed as removed");
        // A new epoch invalidates commands that were based on the row, so only raise it for an actual change.
        if replicas != row.row.replicas {
            row.row.replicas = replicas;
            row.row.epoch = row.row.epoch.next();
        }

        changes.push(row.record());
        for place in removed {
            self.record_removed(place, changes);
        }
        Ok(())
    }
}
