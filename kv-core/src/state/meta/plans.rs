//! Plans for the replicas of shards in the state of the cluster, and rows that follow their groups.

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
        // Once a split is prepared, a leader may have proposed it. Only before that can a plan end the split.
        if self.is_splitting(shard) && self.splits.get(&shard).is_none_or(Split::is_prepared) {
            return Err(NoChangeReason::InProgress);
        }

        // The proposer chose the nodes by a row that may have changed since.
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

        // A node keeps the replica that it has or that is planned for it. New ids are drawn from a copy of the counter,
        // because a refused plan must change nothing.
        let known = row.possible_replicas();
        let planned = row.plan.as_ref().map_or(&row.row.replicas, |plan| &plan.replicas);
        let mut last_replica = self.last_replica;
        let mut replicas = Vec::with_capacity(wanted.len());
        for node in wanted {
            let kept = row.row.replicas.iter().chain(planned).find(|place| place.node == *node);
            let place = match kept {
                Some(place) => *place,
                // The node's old replica is still being removed, and a node has at most one replica of a shard.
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

        // A repeated command changes nothing, so the plan keeps the number that the group may have noted already.
        if replicas == *planned {
            return Ok(());
        }
        debug_assert!(
            replicas.iter().map(|place| &place.node).eq(wanted),
            "a plan has one replica on each wanted node"
        );

        // The plan lists all other known replicas, since the group may still have them.
        let others: Vec<_> = known.into_iter().filter(|place| !replicas.contains(place)).collect();

        // Nothing refuses the plan from here on. A planned split would put its child on the old nodes, so it gives way.
        self.abort_split(shard, changes);
        self.unmark_chosen(shard, changes);

        // A new order of the same replicas needs no change in the group, so the row takes it at once.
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

    /// Protects a shard's preferred leader from the planner. A move that is under way will bring another.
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

    /// Leaves all preferred leaders to the planner again.
    pub(super) fn unmark_all_chosen(&mut self, changes: &mut Changes) {
        for shard in self.chosen_leaders.clone() {
            self.unmark_chosen(shard, changes);
        }
    }

    /// Plans the present replicas again for each shard that was to give up the one on this node. If other nodes are
    /// still to go, the planner plans that anew.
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

    pub(super) fn follow(
        &mut self,
        shard: ShardId,
        index: LogIndex,
        noted: MapVersion,
        voters: &[ReplicaPlace],
        others: &[ReplicaPlace],
        changes: &mut Changes,
    ) -> Result<(), NoChangeReason> {
        let row = self.rows.get_mut(&shard).ok_or(NoChangeReason::NoShard)?;

        // Without a plan the row has nothing to follow. A report that comes late must not take the row back.
        let Some(number) = row.plan.as_ref().map(|plan| plan.number) else { return Ok(()) };
        if index < row.followed_index || voters.is_empty() {
            return Ok(());
        }

        let known = row.possible_replicas();
        // A group has no replicas but those that were planned for it.
        if !voters.iter().chain(others).all(|place| known.contains(place)) {
            return Err(NoChangeReason::Outdated);
        }

        // Until the group has noted this plan, its leader may still carry out an earlier one. So any known replica may
        // still turn up in the group, and none counts as removed.
        let is_noted = noted == number;
        row.followed_index = index;
        let planned = row.plan.as_ref().map_or(&[][..], |plan| &plan.replicas);

        // The first replica is the preferred leader, so the order matters: that of the plan, then that of the row.
        let mut replicas: Vec<ReplicaPlace> = Vec::with_capacity(voters.len());
        for place in planned.iter().chain(&row.row.replicas).chain(voters) {
            if voters.contains(place) && !replicas.contains(place) {
                replicas.push(*place);
            }
        }

        // A replica is removed once neither the group nor the plan has it. Its node then deletes it.
        let is_here = |place: &ReplicaPlace| {
            !is_noted || voters.contains(place) || others.contains(place) || planned.contains(place)
        };
        let removed: Vec<_> = known.iter().filter(|place| !is_here(place)).copied().collect();

        if let Some(plan) = row.plan.as_mut().filter(|_| !is_noted) {
            plan.others = known.into_iter().filter(|place| !plan.replicas.contains(place)).collect();
        } else if let Some(plan) = &mut row.plan {
            plan.others = others.iter().filter(|place| !plan.replicas.contains(place)).copied().collect();

            // Voters that the plan does not want stay listed until the group has removed them.
            plan.others.extend(voters.iter().filter(|place| !plan.replicas.contains(place)));
            let is_done = plan.others.is_empty() && others.is_empty() && voters.len() == plan.replicas.len();
            if is_done {
                row.plan = None;
            }
        }

        debug_assert!(removed.iter().all(|place| !replicas.contains(place)), "no voter is listed as removed");
        // A new epoch outdates the commands that were based on the row, so only a real change raises it.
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
