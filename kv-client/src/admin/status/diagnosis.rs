//! Diagnoses why a change to a shard's replicas has not finished yet.
//!
//! The shard's leader executes a plan step by step: it has the new replicas created and caught up, promotes them to
//! voters, and removes the old replicas. This module applies the same rules to the follower progress that the leader
//! reports.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::types::{META_SHARD, NodeId, ShardId};
use kv_proto::v1;

use super::{
    broken_links::BrokenLink,
    layout::{Layout, Node, Plan, Replica, Shard, Standing},
    reason::{Reason, percent},
    report::NodeResponse,
};

/// Maximum number of entries by which a replica can lag and still count as caught up. Under load, some entries are
/// always in flight.
const ENTRIES_BEHIND_MAX: u64 = 1_000;

/// The state of a shard's Raft group, as reported by its replicas.
#[derive(Debug)]
pub(crate) struct RaftGroupStatus<'a> {
    /// The leader's node, according to the replica with the highest term.
    pub(crate) leader: Option<NodeId>,
    /// The status reported by the leader itself, if it responded.
    pub(crate) leader_status: Option<&'a v1::ShardStatus>,
}

impl<'a> RaftGroupStatus<'a> {
    /// Returns the state of each shard's Raft group, based on the nodes' status responses.
    pub(crate) fn all(
        shards: impl Iterator<Item = ShardId>,
        answers: &BTreeMap<NodeId, &'a NodeResponse>,
    ) -> BTreeMap<ShardId, Self> {
        let mut statuses: BTreeMap<_, _> = shards.map(|shard| (shard, Vec::new())).collect();
        for replica in answers.values().flat_map(|answer| &answer.status.shards) {
            statuses.entry(ShardId(replica.shard)).and_modify(|statuses| statuses.push(replica));
        }
        statuses.into_iter().map(|(shard, statuses)| (shard, Self::new(&statuses))).collect()
    }

    /// Returns the state of a Raft group, given the statuses that its replicas reported.
    pub(super) fn new(statuses: &[&'a v1::ShardStatus]) -> Self {
        let statuses = statuses.iter().copied();
        let newest = statuses.clone().max_by_key(|statuses| (statuses.term, statuses.leader));
        let leader_status =
            statuses.filter(|statuses| statuses.role() == v1::ReplicaRole::Leader).max_by_key(|statuses| statuses.term);
        Self {
            leader: newest.filter(|statuses| statuses.leader != 0).map(|statuses| NodeId(statuses.leader)),
            leader_status,
        }
    }

    /// Returns the next step of a pending change to the shard, or what the change is waiting for. Returns `None` if no
    /// change is due.
    pub(crate) fn reason(&self, shard: &Shard, layout: &Layout) -> Option<Reason> {
        let planned = shard.planned_nodes();
        let is_leaving = |node: &NodeId| layout.node(*node).is_some_and(|node| !node.keeps_replicas());
        if shard.plan.is_none() && shard.splits_into.is_none() && !planned.iter().any(is_leaving) {
            let set =
                layout.replication.filter(|_| shard.shard != META_SHARD && layout.setting("replication").is_some());
            return match set {
                Some(wanted) if planned.len() > wanted => Some(Reason::Queued),
                Some(wanted) if planned.len() < wanted && layout.active_hosts() >= wanted => {
                    Some(unplanned_reason(shard, layout))
                }
                _ => {
                    (!layout.awaits_acceptance && layout.is_spread_due(shard)).then(|| unplanned_reason(shard, layout))
                }
            };
        }

        if self.leader.is_none() {
            let is_silent = |node: &NodeId| layout.node(*node).is_some_and(|node| node.report.is_err());
            return Some(Reason::NoLeader { silent: shard.nodes().into_iter().filter(is_silent).collect() });
        }

        if let Some(into) = shard.splits_into {
            let half = shard.data_bytes.unwrap_or(0) / 2;
            let is_full =
                |node: &NodeId| layout.node(*node).and_then(|node| node.room_bytes).is_some_and(|room| room <= half);
            if !shard.copying.is_empty() && shard.copying.iter().all(is_full) {
                return Some(Reason::DisksFull { nodes: shard.copying.clone() });
            }
            return Some(Reason::Splitting { into, copying: shard.copying.clone() });
        }

        let Some(plan) = &shard.plan else { return Some(unplanned_reason(shard, layout)) };
        Some(match (self.leader_status, self.leader) {
            (Some(leader_status), _) => in_progress_reason(shard, plan, leader_status, layout),
            (None, leader) => Reason::Silent { nodes: leader.into_iter().collect() },
        })
    }
}

/// Returns the reason why the cluster has not started to change the shard's replicas, even though a change is due.
fn unplanned_reason(shard: &Shard, layout: &Layout) -> Reason {
    let nodes = shard.nodes();
    let stays = |node: &NodeId| layout.node(*node).is_some_and(Node::keeps_replicas);
    let staying: Vec<_> = nodes.iter().copied().filter(stays).collect();
    let others = layout.nodes.iter().filter(|node| node.keeps_replicas() && !layout.shares_host(node, &staying));
    let (rejoining, active): (Vec<&Node>, Vec<&Node>) = others.partition(|node| node.is_rejoining());
    let (silent, candidates): (Vec<&Node>, Vec<&Node>) = active.into_iter().partition(|node| node.is_silent());
    let ids = |nodes: &[&Node]| nodes.iter().map(|node| node.node).collect::<Vec<_>>();

    // The meta shard's leader only places replicas on nodes that it can reach.
    let planner = layout.shard(META_SHARD).and_then(|meta| meta.leader);
    let reached: Vec<_> =
        candidates.iter().copied().filter(|node| unreachable_reason(layout, planner, &[node.node]).is_none()).collect();

    let is_dead = |node: &NodeId| layout.node(*node).is_some_and(|node| node.standing == Standing::Dead);
    let can_shrink = shard.shard == META_SHARD && nodes.len() > 3 && layout.replication.is_some_and(|most| most <= 3);
    if reached.iter().any(|node| node.has_free_space_for(shard)) {
        Reason::Queued
    } else if let Some(reason) = unreachable_reason(layout, planner, &ids(&candidates)) {
        reason
    } else if !rejoining.is_empty() {
        Reason::Rejoining { nodes: ids(&rejoining) }
    } else if !candidates.is_empty() {
        Reason::DisksFull { nodes: ids(&candidates) }
    } else if !silent.is_empty() {
        Reason::Silent { nodes: ids(&silent) }
    } else if can_shrink && !nodes.iter().any(is_dead) {
        Reason::Queued
    } else {
        Reason::NoRoom
    }
}

/// Returns `Reason::Unreachable` if any link between `leader` and one of `nodes` is broken.
fn unreachable_reason(layout: &Layout, leader: Option<NodeId>, nodes: &[NodeId]) -> Option<Reason> {
    let leader = leader?;
    let is_between = |link: &&BrokenLink| {
        (nodes.contains(&link.to) && link.from.contains(&leader))
            || (link.to == leader && link.from.iter().any(|from| nodes.contains(from)))
    };
    let links: Vec<_> = layout.broken_links.iter().filter(is_between).cloned().collect();
    (!links.is_empty()).then_some(Reason::Unreachable { links })
}

/// Returns what an in-progress change to a shard's replicas is currently doing or waiting for, based on the status that
/// the shard's leader reported.
fn in_progress_reason(shard: &Shard, plan: &Plan, leader_status: &v1::ShardStatus, layout: &Layout) -> Reason {
    let follower = |replica: &Replica| leader_status.followers.iter().find(|follower| follower.replica == replica.id);
    let is_silent = |replica: &&Replica| follower(replica).is_some_and(|follower| !follower.active);
    let new = || plan.replicas.iter().filter(|replica| !shard.replicas.contains(replica));

    for replica in new().filter(|replica| replica.id != leader_status.replica) {
        let node = replica.node;
        match follower(replica) {
            None => return Reason::Creating { node },
            Some(&v1::FollowerStatus {
                snapshot_bytes: bytes @ 1..,
                snapshot_sent_bytes: sent_bytes,
                active: true,
                ..
            }) => return Reason::SendingFiles { node, sent_bytes, bytes },
            Some(follower) if follower.snapshot => return Reason::Sending { node, percent: None },
            Some(follower) if !follower.active => {
                // A replica can't respond to its leader until it has been created.
                let is_new = follower.matched == 0 && layout.node(node).is_some_and(|node| node.report.is_ok());
                let reason = if is_new { Reason::Creating { node } } else { Reason::Silent { nodes: vec![node] } };
                return unreachable_reason(layout, shard.leader, &[node]).unwrap_or(reason);
            }
            Some(follower) if follower.matched == 0 => return Reason::Sending { node, percent: None },
            Some(follower) if leader_status.commit.saturating_sub(follower.matched) > ENTRIES_BEHIND_MAX => {
                return Reason::Sending { node, percent: Some(percent(follower.matched, leader_status.commit)) };
            }
            Some(_) => {}
        }
    }

    let nodes = |replicas: &mut dyn Iterator<Item = &Replica>| replicas.map(|replica| replica.node).collect::<Vec<_>>();
    let silent = nodes(&mut plan.replicas.iter().filter(is_silent));
    // The leader only waits if the new configuration would have no quorum, or if it would have fewer responsive voters
    // than the current one even though the group is not shrinking.
    let answering = plan.replicas.len() - silent.len();
    let answering_now = shard.replicas.len() - shard.replicas.iter().filter(is_silent).count();
    let is_smaller = plan.replicas.len() < shard.replicas.len();
    if answering <= silent.len() || (!is_smaller && answering < answering_now) {
        return unreachable_reason(layout, shard.leader, &silent).unwrap_or(Reason::Silent { nodes: silent });
    }

    let joining = nodes(&mut new());
    if !joining.is_empty() {
        return Reason::Joining { nodes: joining };
    }

    let former = shard.replicas.iter().chain(&plan.others).filter(|replica| !plan.replicas.contains(replica));
    let former: BTreeSet<_> = former.map(|replica| replica.node).collect();
    if former.is_empty() { Reason::Queued } else { Reason::Removing { nodes: former.into_iter().collect() } }
}
