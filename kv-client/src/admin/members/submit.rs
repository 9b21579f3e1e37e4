//! Submits admin operations.
//!
//! Each operation is first validated against the current cluster state, so that a mistake produces an error message
//! that names the cause. The cluster validates the operation again when it records it.

use std::{sync::Arc, time::Duration};

use kv_core::{
    shard_map::Standing as Wanted,
    types::{NodeId, ShardId},
};
use tokio::time::Instant;

use super::{forecast::Forecast, progress::Goal};
use crate::{
    admin::{
        format::{node_names, shard_names},
        status::{
            fetch_cluster_detail,
            layout::{Layout, Shard, Standing, invalid},
        },
    },
    model::error::{Error, ErrorKind, Outcome, Result},
    net::{call::AdminOperation, cluster::Cluster},
};

/// Maximum number of attempts to submit a placement plan for a shard whose replicas keep changing concurrently.
const PLAN_ATTEMPTS_MAX: usize = 4;

/// The kind and parameters of an admin operation.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    Accept,
    Drain(NodeId),
    CancelDrain(NodeId),
    Remove { nodes: Vec<NodeId>, allows_fewer: bool },
    Move { shard: ShardId, from: NodeId, to: NodeId },
    Place { shard: ShardId, nodes: Vec<NodeId> },
    Split(ShardId),
    TransferLeadership { shard: ShardId, to: NodeId },
}

/// Submits admin operations to a cluster, with a timeout for the cluster to accept them.
///
/// Each submission starts with a status query, which doesn't count towards the timeout. The query has to wait for any
/// unresponsive nodes, and admin operations are often run precisely because a node is unresponsive.
#[derive(Debug)]
pub(crate) struct Submitter<'a> {
    pub(crate) cluster: &'a Arc<Cluster>,
    pub(crate) timeout: Duration,
}

impl Submitter<'_> {
    /// Submits an operation, and returns the cluster state in which it will be complete.
    pub(crate) async fn submit(&self, what: &Request) -> Result<Goal> {
        let layout = &fetch_cluster_detail(self.cluster).await?.layout;
        match what {
            Request::Accept => self.send(&AdminOperation::Accept).await.map(|()| Goal::Accepted),
            Request::Drain(node) => {
                if layout.member(*node)?.standing == Standing::Leaving {
                    return Err(invalid(format!(
                        "node {node} is being removed, so its replicas are moving off it anyway"
                    )));
                }
                self.set_member_state(*node, Wanted::Draining).await?;
                Ok(Goal::Drained(*node))
            }
            Request::CancelDrain(node) => self.cancel_drain(layout, *node).await,
            Request::Remove { nodes, allows_fewer } => self.remove(layout, nodes, *allows_fewer).await,

            Request::Move { shard, from, to } => {
                check_accepts_replica(layout, *shard, *to)?;
                let nodes = self.place(layout, *shard, |shard| nodes_after_move(shard, *from, *to)).await?;
                Ok(Goal::Placed(*shard, nodes))
            }
            Request::Place { shard, nodes } => {
                let known = layout.known_shard(*shard)?.planned_nodes();
                let new = nodes.iter().filter(|node| !known.contains(node));
                new.copied().try_for_each(|node| check_accepts_replica(layout, *shard, node))?;
                check_no_duplicates(nodes)?;
                let nodes = self.place(layout, *shard, |_| Ok(nodes.clone())).await?;
                Ok(Goal::Placed(*shard, nodes))
            }

            Request::Split(shard) => self.split(layout.known_shard(*shard)?).await,
            Request::TransferLeadership { shard, to } => self.transfer_leadership(layout, *shard, *to).await,
        }
    }

    async fn send(&self, operation: &AdminOperation) -> Result<()> {
        self.cluster.administer(operation, Instant::now() + self.timeout).await
    }

    async fn set_member_state(&self, node: NodeId, standing: Wanted) -> Result<()> {
        self.send(&AdminOperation::SetMemberState { node, standing }).await
    }

    async fn cancel_drain(&self, layout: &Layout, node: NodeId) -> Result<Goal> {
        layout.member(node)?;
        self.set_member_state(node, Wanted::Active).await?;
        Ok(Goal::Active(node))
    }

    async fn remove(&self, layout: &Layout, nodes: &[NodeId], allows_fewer: bool) -> Result<Goal> {
        let nodes = layout.members(nodes)?;
        let forecast = Forecast::new(layout, &nodes)?;
        if !allows_fewer && forecast.weakened().next().is_some() {
            return Err(invalid(format!("{forecast}\nadd a node first, or allow fewer replicas")));
        }
        // The first member of a host represents all of that host's members.
        let is_implied = |node: NodeId| layout.host_of(node) != node && nodes.contains(&layout.host_of(node));
        for node in nodes.iter().filter(|node| !is_implied(**node)) {
            self.set_member_state(*node, Wanted::Leaving).await?;
        }
        // The cluster only moves a replica automatically if another node can take it, so shards that shrink need an
        // explicit plan.
        for loss in &forecast.losses {
            self.place(layout, loss.shard, |shard| {
                let planned = shard.planned_nodes();
                let is_named = planned.iter().any(|node| nodes.contains(node));
                Ok(if is_named { loss.left.clone() } else { planned })
            })
            .await?;
        }
        Ok(Goal::Removed(nodes))
    }

    /// Submits a placement plan for a shard and returns the planned nodes. `nodes_of` chooses the nodes for the
    /// replicas, and is called again if the shard changes concurrently.
    async fn place(
        &self,
        layout: &Layout,
        shard: ShardId,
        nodes_of: impl Fn(&Shard) -> Result<Vec<NodeId>> + Send,
    ) -> Result<Vec<NodeId>> {
        self.plan(layout, shard, false, nodes_of).await
    }

    /// Submits a placement plan for a shard, like [`place`](Self::place). If `even_if_same` is set, the plan is
    /// submitted even when it matches the shard's current plan.
    async fn plan(
        &self,
        layout: &Layout,
        shard: ShardId,
        even_if_same: bool,
        nodes_of: impl Fn(&Shard) -> Result<Vec<NodeId>> + Send,
    ) -> Result<Vec<NodeId>> {
        let mut known = layout.known_shard(shard)?.clone();
        let mut plans = 0;
        loop {
            let nodes = nodes_of(&known)?;
            if known.planned_nodes() == nodes && !even_if_same {
                return Ok(nodes);
            }

            let operation = AdminOperation::Plan { shard, epoch: known.epoch, nodes: nodes.clone() };
            let refused = match self.send(&operation).await {
                Ok(()) => return Ok(nodes),
                Err(error) if error.kind() == ErrorKind::Invalid => error,
                Err(error) => return Err(error),
            };

            // The shard may have changed since the layout was fetched. If it hasn't, the same plan would be rejected
            // again.
            let now = fetch_cluster_detail(self.cluster).await?.layout.known_shard(shard)?.clone();
            plans += 1;
            if (now.epoch, &now.plan) == (known.epoch, &known.plan) || plans == PLAN_ATTEMPTS_MAX {
                return Err(refused);
            }
            known = now;
        }
    }

    async fn split(&self, known: &Shard) -> Result<Goal> {
        let shard = known.shard;
        let epoch = known.epoch;
        if known.arc.is_none() {
            return Err(invalid("the meta shard holds no keys, and can't be split".to_owned()));
        }
        if known.plan.is_some() {
            let message = format!("replicas of {} are being moved; it can be split afterwards", shard_names(&[shard]));
            return Err(Error::not_applied(ErrorKind::Unavailable, message));
        }
        let goal = Goal::Split(shard, known.splits_into, known.arc.clone());
        if known.splits_into.is_some() {
            return Ok(goal);
        }
        match self.send(&AdminOperation::Split { shard, epoch }).await {
            // If the first attempt was accepted but its response was lost, the retry is rejected. Check whether the
            // split has started.
            Err(error) if error.outcome() == Outcome::Unknown => {
                let layout = fetch_cluster_detail(self.cluster).await?.layout;
                let now = layout.known_shard(shard)?;
                if now.splits_into.is_some() || now.arc != known.arc { Ok(goal) } else { Err(error) }
            }
            submitted => submitted.map(|()| goal),
        }
    }

    /// Transfers leadership of a shard to `to` and makes that node the preferred leader, because leadership would
    /// otherwise return to the current preferred leader.
    async fn transfer_leadership(&self, layout: &Layout, shard: ShardId, to: NodeId) -> Result<Goal> {
        let known = layout.known_shard(shard)?;
        let member_state = layout.member(to)?.standing;
        if !known.nodes().contains(&to) || !known.planned_nodes().contains(&to) {
            return Err(no_replica_error(known, to));
        }
        if !member_state.takes_replicas() {
            return Err(invalid(format!("node {to} is {}, so it can't become a leader", member_state.name())));
        }
        let to_first = |shard: &Shard| {
            let mut nodes = shard.planned_nodes();
            nodes.sort_by_key(|node| *node != to);
            Ok(nodes)
        };
        // Send the plan even if the node is already preferred, so that the cluster marks the choice as an
        // operator's. Skip that while the shard is changing: during a split the cluster would reject the plan,
        // which must not block the leadership transfer.
        let can_mark = known.reason.is_none();
        self.plan(layout, shard, can_mark, to_first).await?;
        self.send(&AdminOperation::TransferLeadership { shard, to }).await?;
        Ok(Goal::Led(shard, to))
    }
}

/// Returns the nodes that will hold the shard's replicas once any in-progress change has finished and the replica on
/// `from` has moved to `to`.
fn nodes_after_move(shard: &Shard, from: NodeId, to: NodeId) -> Result<Vec<NodeId>> {
    let mut nodes = shard.planned_nodes();
    match (nodes.iter().position(|node| *node == from), nodes.contains(&to)) {
        // The same move was already submitted.
        (None, true) => {}
        (None, false) => return Err(no_replica_error(shard, from)),
        (Some(_), true) => {
            let name = shard_names(&[shard.shard]);
            let placement = node_names(&nodes);
            return Err(invalid(format!("node {to} has a replica of {name} already; it has replicas on {placement}")));
        }
        (Some(place), false) => nodes[place] = to,
    }
    Ok(nodes)
}

fn no_replica_error(shard: &Shard, node: NodeId) -> Error {
    let name = shard_names(&[shard.shard]);
    let placement = node_names(&shard.planned_nodes());
    invalid(format!("node {node} has no replica of {name}, or is about to lose it; it has replicas on {placement}"))
}

fn check_accepts_replica(layout: &Layout, shard: ShardId, node: NodeId) -> Result<()> {
    let member = layout.member(node)?;
    let known = layout.known_shard(shard)?;
    if !known.involves(node) && !member.has_free_space_for(known) {
        return Err(invalid(format!(
            "the disk of node {node} has too little free space for shard {shard}; free some, or name another node"
        )));
    }
    match member.standing {
        member_state if member_state.takes_replicas() => Ok(()),
        other => Err(invalid(format!("node {node} is {}, so it can't take replicas", other.name()))),
    }
}

fn check_no_duplicates(nodes: &[NodeId]) -> Result<()> {
    if nodes.is_empty() {
        return Err(invalid("a shard needs a replica on one node at least".to_owned()));
    }
    let twice = nodes.iter().enumerate().find(|(at, node)| nodes[..*at].contains(node));
    twice.map_or(Ok(()), |(_, node)| {
        Err(invalid(format!("node {node} is named twice; a node can hold only one replica of a shard")))
    })
}
