//! Builds a [`Layout`] from the shard map and the nodes' status responses.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, UNIX_EPOCH},
};

use kv_common::text::shown;
use kv_core::{
    placement::Tolerance,
    shard_map::{self, ReplicaPlace, ShardMap, ShardRow},
    types::{META_SHARD, NodeId, ShardId},
};
use kv_proto::{convert::restore_from_wire, v1};

use super::{
    broken_links::{BrokenLink, is_unreachable},
    diagnosis::RaftGroupStatus,
    layout::{Layout, Node, Plan, Replica, Shard, Standing},
    outlook::Outlook,
    report::{NodeQueryResult, NodeResponse, report},
    settings::Setting,
};
use crate::net::transport::NotConnected;

impl Layout {
    /// Builds the layout from a shard map and the nodes' status responses.
    pub(crate) fn new(map: &ShardMap, responses: &BTreeMap<NodeId, NodeQueryResult>) -> Self {
        let answers: BTreeMap<_, _> =
            responses.iter().filter_map(|(node, responses)| Some((*node, responses.answer.as_ref().ok()?))).collect();
        let groups = RaftGroupStatus::all(map.shards.iter().map(|row| row.shard), &answers);

        let nodes = map.nodes.iter().map(|node| {
            let answer = answers.get(&node.node);
            let result = responses.get(&node.node).map(|responses| &responses.answer);
            let report = match result {
                Some(Ok(answer)) => Ok(report(&answer.status)),
                Some(Err(reason)) => Err(reason.to_string()),
                None => Err("the cluster changed too often to query this node".to_owned()),
            };

            Node {
                node: node.node,
                host: map.members.hosts.of(node.node),
                client_address: node.client_address.clone(),
                peer_address: node.peer_address.clone(),
                zone: map.node(map.members.hosts.of(node.node)).unwrap_or(node).zone.clone(),
                weight: node.weight,
                standing: member_state(map, node.node),
                replicas: map.shards.iter().filter(|row| row.replica_on(node.node).is_some()).count(),
                leads: groups.values().filter(|group| group.leader == Some(node.node)).count(),
                asked_at: responses.get(&node.node).map_or_default(|responses| responses.address.clone()),
                report,
                is_address_taken: matches!(result, Some(Err(NotConnected::AddressTaken))),
                commit: answer.map(|answer| answer.status.commit.clone()).filter(|commit| !commit.is_empty()),
                is_heard: has_leader_contact(node.node, groups.values()),
                is_unreachable: is_unreachable(node.node, &answers),
                is_slow: answer
                    .and_then(|answer| answer.status.vitals.as_ref())
                    .is_some_and(|vitals| vitals.slow_reason != i32::from(v1::SlowReason::Unspecified)),
                is_stalled: answer
                    .and_then(|answer| answer.status.vitals.as_ref())
                    .is_some_and(|vitals| vitals.log_stalled),
                lacks_files: answer
                    .and_then(|answer| answer.status.vitals.as_ref())
                    .is_some_and(|vitals| vitals.lacks_files),
                unready_reason: answer
                    .map(|answer| shown(answer.status.unready_reason.as_bytes()))
                    .filter(|reason| !reason.is_empty()),
                data_bytes: answer.and_then(|answer| {
                    answer
                        .status
                        .shards
                        .iter()
                        .try_fold(0_u64, |sum, shard| Some(sum.saturating_add(shard.data_bytes?)))
                }),
                room_bytes: answer.and_then(|answer| answer.status.room_bytes),
            }
        });

        let removed = map.members.standings.iter().filter(|(_, standing)| **standing == shard_map::Standing::Removed);
        let leader = groups.get(&META_SHARD).and_then(|group| answers.get(&group.leader?));

        // A node that is not bootstrapped yet reports a replication factor of 0.
        let bootstrapped = answers.values().map(|answer| &answer.status).filter(|status| status.replication > 0);
        let newest_bootstrapped = bootstrapped.max_by_key(|status| status.settings_version);

        let notes = leader.and_then(|leader| leader.status.backups).unwrap_or_default();
        let seconds = notes.backup_seconds;
        let restore = restore_from_wire(notes.restore);
        // After a disaster recovery, a shard may be closed for a restore that the meta shard has no record of.
        let restoring = restore.is_running().then_some(restore.backup);
        let restoring = restoring.or_else(|| groups.values().find_map(|group| group.leader_status?.restoring));

        let mut layout = Self {
            last_backup: UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).filter(|_| seconds > 0),
            restoring: restoring.map(|backup| format!("{backup:016x}")),
            replication: newest_bootstrapped.map(|status| status.replication as usize),
            founded_shards: newest_bootstrapped.map(|status| status.founded_shards),
            settings: Setting::all(&answers),
            tolerance: Tolerance::default(),
            broken_links: BrokenLink::all(&answers),
            awaits_acceptance: map.members.awaits_acceptance,
            outlook: leader.and_then(|leader| leader.status.outlook.as_ref()).map(Outlook::new),
            map_version: map.version,
            level: map.members.level.0,
            is_level_held: answers.values().any(|answer| answer.status.holds_level),
            nodes: nodes.collect(),
            removed: removed.map(|(node, _)| *node).collect(),
            shards: map.shards.iter().map(|row| shard(row, map, groups.get(&row.shard))).collect(),
        };

        // The tolerance and the reasons are derived from the rest of the layout, so they come last.
        layout.tolerance = layout.current_tolerance(map, &answers);
        let reasons: Vec<_> =
            layout.shards.iter().map(|shard| groups.get(&shard.shard)?.reason(shard, &layout)).collect();
        for (shard, reason) in layout.shards.iter_mut().zip(reasons) {
            shard.reason = reason;
        }
        layout
    }

    /// Computes the cluster's current fault tolerance. A replica counts as live if its node is responsive, reachable
    /// and has a working disk with all its files, and doesn't report an error for that replica.
    fn current_tolerance(&self, map: &ShardMap, answers: &BTreeMap<NodeId, &NodeResponse>) -> Tolerance {
        let failed_replicas = answers.iter().flat_map(|(node, answer)| {
            let shards = answer.status.shards.iter().filter(|shard| !shard.trouble.is_empty());
            shards.map(|shard| (ShardId(shard.shard), *node))
        });
        let failed_replicas: BTreeSet<_> = failed_replicas.collect();
        Tolerance::new(map, self.replication.unwrap_or(0), |shard, node| {
            self.node(node)
                .is_some_and(|node| !node.is_silent() && !node.is_unreachable && !node.is_stalled && !node.lacks_files)
                && !failed_replicas.contains(&(shard, node))
        })
    }
}

fn member_state(map: &ShardMap, node: NodeId) -> Standing {
    match map.members.standing(node) {
        shard_map::Standing::Active => Standing::Active,
        shard_map::Standing::Filling => Standing::Filling,
        shard_map::Standing::Draining => Standing::Draining,
        shard_map::Standing::Dead => Standing::Dead,
        shard_map::Standing::Leaving | shard_map::Standing::Removed => Standing::Leaving,
    }
}

/// Returns whether any responding leader is in contact with `node`, or `None` if none of them lists it as a follower.
fn has_leader_contact<'a>(node: NodeId, groups: impl Iterator<Item = &'a RaftGroupStatus<'a>>) -> Option<bool> {
    let followers = groups.filter_map(|group| group.leader_status).flat_map(|leading| &leading.followers);
    followers.filter(|follower: &&v1::FollowerStatus| follower.node == node.0).map(|follower| follower.active).max()
}

fn shard(row: &ShardRow, map: &ShardMap, group: Option<&RaftGroupStatus<'_>>) -> Shard {
    let replicas = |places: &[ReplicaPlace]| {
        places.iter().map(|place| Replica { id: place.replica.0, node: place.node }).collect::<Vec<_>>()
    };
    let plan = map.members.plans.get(&row.shard);
    let split = map.members.splits.get(&row.shard);
    let is_cut = split.is_none_or(|split| row.arc.is_none_or(|arc| !arc.contains(split.cut)));
    let copying = split.filter(|_| !is_cut).map_or_default(|split| {
        let nodes = split.replicas.iter().map(|place| place.node);
        nodes.filter(|node| !split.ready.contains(node)).collect()
    });
    Shard {
        shard: row.shard,
        arc: row.arc.map(|arc| arc.first.0..=arc.last.0),
        epoch: row.epoch,
        data_bytes: group.and_then(|group| group.leader_status?.data_bytes),
        leader: group.and_then(|group| group.leader),
        is_stopped: group.and_then(|group| group.leader_status).is_some_and(|leading| !leading.trouble.is_empty()),
        replicas: replicas(&row.replicas),
        plan: plan.map(|plan| Plan { replicas: replicas(&plan.replicas), others: replicas(&plan.others) }),
        splits_into: split.map(|split| split.child),
        copying,
        reason: None,
    }
}
