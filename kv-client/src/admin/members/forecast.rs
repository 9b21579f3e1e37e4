//! Predicts the effects of removing nodes: which nodes will receive their replicas, and which shards will tolerate
//! fewer failures.

use std::{collections::BTreeMap, fmt};

use kv_core::{
    placement::Zones,
    types::{NodeId, ShardId},
};

use crate::{
    admin::{
        format::{node_names, shard_names},
        status::layout::{Layout, Node, invalid},
    },
    model::error::Result,
};

/// The predicted effect of removing nodes on replica placement, returned by
/// [`Removal::forecast`](crate::admin::Removal::forecast).
///
/// The cluster only chooses the target nodes when it performs the removal. If several nodes could take a replica, its
/// choice may differ from this forecast.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Forecast {
    /// The nodes to be removed.
    pub removed: Vec<NodeId>,
    /// Total number of replicas on the nodes to be removed.
    pub replicas: usize,
    /// The nodes that will receive replicas, sorted by id.
    pub gains: Vec<Gain>,
    /// Shards that will be left with fewer replicas, because no other node can take one.
    pub losses: Vec<Loss>,
    /// Remaining nodes that are unresponsive or dead and hold replicas of the affected shards.
    pub silent: Vec<NodeId>,
    /// Shards whose remaining responsive nodes don't form a quorum. The removal can't proceed for these shards until
    /// the unresponsive nodes return.
    pub stalled: Vec<ShardId>,
    /// Shards that can currently survive the loss of any one zone, but won't after the removal.
    pub crowded: Vec<ShardId>,
}

/// A node that is predicted to receive replicas when other nodes are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gain {
    /// The node that will receive replicas.
    pub node: NodeId,
    /// Number of replicas that the node currently holds.
    pub replicas: usize,
    /// Number of replicas that the node will receive.
    pub added: usize,
    /// Free space on the node's disk in bytes, or `None` if the node didn't respond.
    pub disk_free_bytes: Option<u64>,
}

/// A shard that is predicted to have fewer replicas after nodes are removed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loss {
    /// The shard that will lose replicas.
    pub shard: ShardId,
    /// Number of replicas that the shard has before the removal, counting any in-progress replica change as complete.
    pub replicas: usize,
    /// The nodes that will hold the shard's replicas after the removal.
    pub left: Vec<NodeId>,
}

impl Loss {
    /// Returns the number of node failures that the shard can tolerate before and after the removal.
    #[must_use]
    pub fn failures_survived(&self) -> (usize, usize) {
        (failures_tolerated(self.replicas), failures_tolerated(self.left.len()))
    }
}

/// Returns the number of failures that a Raft group with `voters` voters can tolerate.
fn failures_tolerated(voters: usize) -> usize {
    voters.saturating_sub(1) / 2
}

impl Forecast {
    /// Predicts the effect of removing the given nodes from `layout`.
    ///
    /// # Errors
    /// Fails with `Invalid` if a shard would lose all its replicas.
    pub(crate) fn new(layout: &Layout, removed: &[NodeId]) -> Result<Self> {
        let mut forecast = Self { removed: removed.to_vec(), ..Self::default() };
        let mut added: BTreeMap<NodeId, usize> = BTreeMap::new();
        let zones = layout.zones();
        for shard in &layout.shards {
            let (gone, mut planned): (Vec<_>, Vec<_>) =
                shard.planned_nodes().into_iter().partition(|node| removed.contains(node));

            forecast.replicas += gone.len();
            let replicas = gone.len() + planned.len();
            let mut missing = gone.len();
            while missing > 0 {
                let Some(node) = next_node(layout, &zones, removed, &planned, &added) else { break };
                *added.entry(node).or_default() += 1;
                planned.push(node);
                missing -= 1;
            }
            if planned.is_empty() {
                return Err(invalid(format!(
                    "{} has no replica elsewhere, and no other node can take one; add a node first",
                    shard_names(&[shard.shard])
                )));
            }

            let is_silent = |node: &&NodeId| !gone.is_empty() && layout.node(**node).is_some_and(Node::is_silent);
            let silent: Vec<_> = planned.iter().filter(is_silent).collect();
            if 2 * silent.len() >= planned.len() {
                forecast.stalled.push(shard.shard);
            }
            forecast.silent.extend(silent);

            // A shard with four replicas will shrink to three, so it keeps its zone redundancy if any three of its
            // replicas are in different zones.
            let is_crowded = zones.survives_zone_loss(&shard.planned_nodes())
                && zones.crowding_min(&planned, 3) > 1
                && !zones.survives_zone_loss(&planned);
            if is_crowded {
                forecast.crowded.push(shard.shard);
            }

            if missing > 0 {
                forecast.losses.push(Loss { shard: shard.shard, replicas, left: planned });
            }
        }

        forecast.silent.sort_unstable();
        forecast.silent.dedup();

        let gain = |(node, added): (&NodeId, &usize)| {
            let known = layout.node(*node)?;
            let disk_free_bytes = known.report.as_ref().ok().map(|report| report.disk_free_bytes);
            Some(Gain { node: *node, replicas: known.replicas, added: *added, disk_free_bytes })
        };
        forecast.gains = added.iter().filter_map(gain).collect();
        Ok(forecast)
    }

    /// Returns the shards that will tolerate fewer node failures after the removal, or will be left with a single copy
    /// of their data.
    pub fn weakened(&self) -> impl Iterator<Item = &Loss> {
        self.losses.iter().filter(|loss| {
            let (now, then) = loss.failures_survived();
            then < now || loss.left.len() == 1
        })
    }
}

impl fmt::Display for Forecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let removed = node_names(&self.removed);
        let replicas = self.replicas;
        let holds = if self.removed.len() == 1 { "holds" } else { "hold" };
        match self.replicas {
            0 => write!(f, "{removed} {holds} no replicas")?,
            1 => write!(f, "{removed} {holds} 1 replica")?,
            _ => write!(f, "{removed} {holds} {replicas} replicas")?,
        }

        for Gain { node, replicas, added, .. } in &self.gains {
            write!(f, "\nnode {node} gets {added}, and then holds {}", replicas + added)?;
        }

        let mut groups: BTreeMap<(usize, usize), Vec<ShardId>> = BTreeMap::new();
        for loss in &self.losses {
            groups.entry((loss.replicas, loss.left.len())).or_default().push(loss.shard);
        }
        for ((replicas, left), shards) in groups {
            let names = shard_names(&shards);
            let now = failures_tolerated(replicas);
            let then = failures_tolerated(left);
            let (keeps, survives, has) =
                if shards.len() == 1 { ("keeps", "it survives", "has") } else { ("keep", "they survive", "have") };
            write!(f, "\n{names} {keeps} {left} of {replicas} replicas, because no other node can take one")?;
            if left == 1 {
                write!(f, ", and then {has} the data on one disk only")?;
            }
            if then < now {
                let failures = if then == 1 { "failure of a node" } else { "failures of nodes" };
                write!(f, "; then {survives} {then} {failures} instead of {now}")?;
            }
        }

        if !self.crowded.is_empty() {
            write!(f, "\n{} will no longer survive the loss of any one zone", shard_names(&self.crowded))?;
        }
        if !self.silent.is_empty() {
            let is = if self.silent.len() == 1 { "is" } else { "are" };
            write!(f, "\n{} {is} down, and not being removed", node_names(&self.silent))?;
        }
        if !self.stalled.is_empty() {
            write!(f, ": the removal waits, because {} would have no majority", shard_names(&self.stalled))?;
        }
        Ok(())
    }
}

/// Picks the node for a shard's next replica. The choice minimizes the number of the shard's replicas in any one zone,
/// and ties go to the least loaded node.
fn next_node(
    layout: &Layout,
    zones: &Zones,
    removed: &[NodeId],
    planned: &[NodeId],
    added: &BTreeMap<NodeId, usize>,
) -> Option<NodeId> {
    let rank = |node: &&Node| {
        let replicas = node.replicas + added.get(&node.node).copied().unwrap_or(0) + 1;
        (
            zones.crowding_with(node.node, planned),
            replicas as u64 * 1_000_000 / u64::from(node.weight.max(1)),
            node.node,
        )
    };
    let free =
        layout.nodes.iter().filter(|node| !removed.contains(&node.node) && layout.can_place_replica(node, planned));
    free.min_by_key(rank).map(|node| node.node)
}
