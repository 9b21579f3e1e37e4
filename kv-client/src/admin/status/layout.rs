//! The cluster layout: nodes with their member states, and shards with their in-progress replica changes.

use std::{collections::BTreeSet, ops::RangeInclusive};

use kv_core::{
    placement::Tolerance,
    types::{Epoch, META_SHARD, MapVersion, NodeId, ShardId},
};

use super::{
    broken_links::BrokenLink,
    outlook::Outlook,
    reason::{Reason, Step, sentences},
    report::NodeReport,
    settings::Setting,
};
use crate::{
    admin::format::node_names,
    model::error::{Error, ErrorKind, Result},
};

/// A cluster's members and replica placement, returned by [`Admin::layout`](crate::admin::Admin::layout).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Layout {
    /// The version of the shard map that this layout is based on.
    pub map_version: MapVersion,
    /// The cluster's feature level. Clients are served from level 6 on.
    pub level: u32,
    /// Whether the cluster's feature level is held until [`Admin::finish_upgrade`](crate::admin::Admin::finish_upgrade)
    /// is called.
    pub is_level_held: bool,
    /// All members of the cluster, sorted by id.
    pub nodes: Vec<Node>,
    /// The ids of nodes that were removed from the cluster. A removed node can never rejoin with the same id.
    pub removed: BTreeSet<NodeId>,
    /// All shards, sorted by id. The meta shard has id 0.
    pub shards: Vec<Shard>,
    /// Whether the cluster is waiting for a call to [`Admin::accept_plan`](crate::admin::Admin::accept_plan) before it
    /// makes any automatic changes, such as replacing nodes, splitting shards or moving replicas.
    pub awaits_acceptance: bool,
    /// The changes that the cluster is about to make automatically, or `None` if no meta shard leader reported them.
    pub outlook: Option<Outlook>,
    /// The target number of replicas per shard, or `None` if no node reported it.
    pub replication: Option<usize>,
    /// The number of shards that the cluster was bootstrapped with, or `None` if no node reported it.
    pub founded_shards: Option<u32>,
    /// The failures that the cluster can currently tolerate.
    pub tolerance: Tolerance,
    /// Connectivity failures, in which a node responds to this client but can't be reached by some of its peers.
    pub broken_links: Vec<BrokenLink>,
    /// The time of the last backup, or `None` if there has been no backup or no meta shard leader reported it.
    pub last_backup: Option<std::time::SystemTime>,
    /// The id of the backup that is being restored, if any. The cluster doesn't serve keys until the restore finishes.
    pub restoring: Option<String>,
    /// The settings that can be changed while the cluster is running. Empty if no node reported them.
    pub settings: Vec<Setting>,
}

/// The membership state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Standing {
    /// The node accepts replicas and can lead shards.
    Active,
    /// The node's replicas and leaderships are being moved to other nodes. The node remains a member.
    Draining,
    /// The node was unresponsive for long enough that its replicas are being rebuilt on other nodes. It keeps this
    /// state for a while after it comes back: see [`Node::is_rejoining`].
    Dead,
    /// The node is being removed. It leaves the cluster once it holds no replicas.
    Leaving,
    /// The node is receiving its share of the replicas, because it joined the cluster or returned to service after a
    /// drain.
    Filling,
}

impl Standing {
    /// Returns the lowercase name of the membership state.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Dead => "dead",
            Self::Leaving => "leaving",
            Self::Filling => "filling",
        }
    }

    /// Returns whether a node in this state accepts new replicas.
    #[must_use]
    pub fn takes_replicas(self) -> bool {
        matches!(self, Self::Active | Self::Filling)
    }
}

/// A member of the cluster, with its configuration and health.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Node {
    /// The node's id.
    pub node: NodeId,
    /// The id of the node's host. A host is a server process that runs one or more nodes, and has the same id as the
    /// first of them.
    pub host: NodeId,
    /// The address that the node advertises to clients. Empty if it has not advertised one.
    pub client_address: String,
    /// The address at which other nodes connect to this node.
    pub peer_address: String,
    /// The node's failure domain. If empty, the node is a failure domain of its own.
    pub zone: String,
    /// The node's share of the load, relative to the weights of the other nodes.
    pub weight: u32,
    /// The node's membership state.
    pub standing: Standing,
    /// Number of replicas on the node, including any replica of the meta shard.
    pub replicas: usize,
    /// Number of shards that the node leads, including the meta shard.
    pub leads: usize,
    /// The address at which this client queried the node. Empty if no address is known.
    pub asked_at: String,
    /// The status that the node reported, or the reason it couldn't be fetched.
    pub report: std::result::Result<NodeReport, String>,
    /// Whether the status couldn't be fetched because a different node responds at this node's address.
    pub(crate) is_address_taken: bool,
    /// The Git commit that the node's binary was built from, or `None` if unknown.
    pub commit: Option<String>,
    /// Whether any shard leader is in contact with the node, or `None` if no leader reported on it.
    pub is_heard: Option<bool>,
    /// Whether the node responds to this client while most other nodes can't reach it.
    pub is_unreachable: bool,
    /// Whether most nodes that share a shard with this node consider it slow. A slow node transfers its leaderships to
    /// other nodes.
    pub is_slow: bool,
    /// Whether the node's disk is stalled, so that the node can't help commit writes.
    pub is_stalled: bool,
    /// Whether some of the node's data files were destroyed by another program, and the node is still repairing them.
    /// It would not be able to restart in this state.
    pub lacks_files: bool,
    /// The reason the node is not ready, or `None` if it is ready or didn't report a reason.
    pub unready_reason: Option<String>,
    /// Total size in bytes of the keys and values in the latest checkpoints of the node's replicas, or `None` if not
    /// reported.
    pub data_bytes: Option<u64>,
    /// Bytes of additional data that the node's disk can hold, or `None` if not reported.
    pub room_bytes: Option<u64>,
}

impl Node {
    /// Returns whether the node can help commit writes: it is ready, its disk is not stalled, and no data files are
    /// missing.
    pub(crate) fn can_commit(&self) -> bool {
        !self.is_stalled && !self.lacks_files && self.report.as_ref().is_ok_and(|report| report.ready)
    }

    /// Returns whether the node is unresponsive: it didn't respond to this client, and no leader is in contact with it.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.report.is_err() && self.is_heard != Some(true)
    }

    /// Returns whether a different node responds at this node's address, for example an empty node that is about to
    /// replace it.
    #[must_use]
    pub fn is_address_taken(&self) -> bool {
        self.is_address_taken
    }

    /// Returns whether the node was declared dead, but has come back. It serves the replicas that it still has, but its
    /// state remains [`Standing::Dead`], and it gets no new replicas, until it has been up for as long as it was down.
    #[must_use]
    pub fn is_rejoining(&self) -> bool {
        self.standing == Standing::Dead && !self.is_silent() && !self.is_unreachable
    }

    /// Returns whether the node keeps its replicas, rather than having them moved to other nodes.
    pub(crate) fn keeps_replicas(&self) -> bool {
        self.standing.takes_replicas() || self.is_rejoining()
    }

    /// Describes the node's membership state for an operator. Scripts get [`Standing::name`] instead.
    #[doc(hidden)] // Used by the binaries in this repository.
    #[must_use]
    pub fn standing_label(&self) -> &'static str {
        match self.standing {
            Standing::Dead if self.is_rejoining() => "rejoining",
            Standing::Dead => "declared dead",
            Standing::Filling => "rebalancing",
            other => other.name(),
        }
    }

    /// Returns whether the node has enough disk space for a replica of the shard, assuming that it does if its capacity
    /// is unknown. The meta shard fits on any node.
    pub(crate) fn has_free_space_for(&self, shard: &Shard) -> bool {
        shard.shard == META_SHARD || self.room_bytes.is_none_or(|room| room > shard.data_bytes.unwrap_or(0))
    }
}

/// A replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Replica {
    /// The replica's id. Replica ids are never reused.
    pub id: u64,
    /// The node that holds the replica.
    pub node: NodeId,
}

/// A shard, with its replicas and any pending changes to them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Shard {
    /// The shard's id. The meta shard has id 0.
    pub shard: ShardId,
    /// The range of hash ring positions that the shard owns, or `None` for the meta shard.
    pub arc: Option<RangeInclusive<u64>>,
    /// The version of the shard's entry in the shard map. It increases whenever the shard's hash range or replicas
    /// change.
    pub epoch: Epoch,
    /// Total size in bytes of the keys and values in the shard's latest checkpoint, or `None` if its leader didn't
    /// report it.
    pub data_bytes: Option<u64>,
    /// The node that leads the shard, if known.
    pub leader: Option<NodeId>,
    /// Whether the shard's leader has stopped serving requests, because its state is lost or disagrees with other
    /// replicas.
    pub is_stopped: bool,
    /// The shard's replicas, with the preferred leader first.
    pub replicas: Vec<Replica>,
    /// The in-progress change to the shard's replicas, if any.
    pub plan: Option<Plan>,
    /// While the shard is being split, the new shard that will take over the upper half of its hash range.
    pub splits_into: Option<ShardId>,
    /// Nodes that still have to copy the upper half of the shard's hash range for a pending split.
    pub copying: Vec<NodeId>,
    /// The next step of a pending change to the shard, or what the change is waiting for. `None` if no change is due.
    pub reason: Option<Reason>,
}

/// An in-progress change to a shard's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// The replicas that the shard will have after the change, with the preferred leader first.
    pub replicas: Vec<Replica>,
    /// Replicas that are not part of the target placement, but have not been removed yet.
    pub others: Vec<Replica>,
}

impl Shard {
    /// Returns the nodes that will hold the shard's replicas once any in-progress change finishes, with the preferred
    /// leader first.
    #[must_use]
    pub fn planned_nodes(&self) -> Vec<NodeId> {
        let replicas = self.plan.as_ref().map_or(&self.replicas, |plan| &plan.replicas);
        replicas.iter().map(|replica| replica.node).collect()
    }

    /// Returns the nodes that currently hold the shard's replicas, with the preferred leader first.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.replicas.iter().map(|replica| replica.node).collect()
    }

    /// Returns whether `node` holds a replica of the shard, is planned to receive one, or still has to remove one.
    pub(crate) fn involves(&self, node: NodeId) -> bool {
        let planned = self.plan.iter().flat_map(|plan| plan.replicas.iter().chain(&plan.others));
        self.replicas.iter().chain(planned).any(|replica| replica.node == node)
    }

    /// Returns the status of the pending change to this shard, as a `Step` of a progress report. Returns `None` if no
    /// change is pending.
    #[must_use]
    pub fn step(&self) -> Option<Step> {
        Some(Step { shard: Some(self.shard), reason: self.reason.clone()? })
    }
}

impl Layout {
    /// Describes the status of all shards that are being changed. Shards with the same status share one sentence, such
    /// as "shards 1 and 2: 62 % sent to node 4". The list ends with sentences about nodes that are unresponsive or
    /// waiting for their share of replicas, and about splits that are due.
    #[must_use]
    pub fn sentences(&self) -> Vec<String> {
        [sentences(&self.shards.iter().filter_map(Shard::step).collect::<Vec<_>>()), self.pending()].concat()
    }

    /// Returns the node with the given id, or `None` if it is not a member.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&Node> {
        // Fall back to a linear search, in case the application reordered the nodes.
        let index = self.nodes.binary_search_by_key(&node, |known| known.node).ok();
        index.map(|index| &self.nodes[index]).or_else(|| self.nodes.iter().find(|known| known.node == node))
    }

    /// Returns the shard with the given id, if it exists.
    #[must_use]
    pub fn shard(&self, shard: ShardId) -> Option<&Shard> {
        self.shards.iter().find(|known| known.shard == shard)
    }

    /// Returns the cluster-wide value of a setting, or `None` if each node uses its own value.
    #[must_use]
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.settings.iter().find(|setting| setting.name == name)?.value.as_deref()
    }

    /// Returns whether `node` can take a replica of a shard, given that the shard's other replicas will be on the nodes
    /// in `planned`.
    pub(crate) fn can_place_replica(&self, node: &Node, planned: &[NodeId]) -> bool {
        node.standing.takes_replicas() && !node.is_silent() && !self.shares_host(node, planned)
    }

    /// Returns the cluster member with the given id.
    ///
    /// # Errors
    /// Fails with `Invalid` if the node is not a member.
    pub(crate) fn member(&self, node: NodeId) -> Result<&Node> {
        self.node(node).ok_or_else(|| {
            let nodes: Vec<_> = self.nodes.iter().map(|node| node.node).collect();
            let was = if self.removed.contains(&node) { "was removed from the cluster" } else { "is not there" };
            invalid(format!("node {node} {was}; the cluster has {}", node_names(&nodes)))
        })
    }

    /// Expands `nodes` to the cluster members that they refer to, without duplicates. The first node of a server
    /// process stands for all nodes in that process. Nodes that were already removed are skipped.
    ///
    /// # Errors
    /// Fails with `Invalid` if `nodes` is empty or contains a node that was never a member.
    pub(crate) fn members(&self, nodes: &[NodeId]) -> Result<Vec<NodeId>> {
        if nodes.is_empty() {
            return Err(invalid("no node was specified".to_owned()));
        }
        let left: BTreeSet<_> = nodes.iter().copied().filter(|node| !self.removed.contains(node)).collect();
        left.iter().try_for_each(|node| self.member(*node).map(drop))?;
        Ok(Vec::from_iter(left.into_iter().flat_map(|node| self.members_of(node)).collect::<BTreeSet<_>>()))
    }

    /// Returns the shard with the given id.
    ///
    /// # Errors
    /// Fails with `Invalid` if the shard doesn't exist.
    pub(crate) fn known_shard(&self, shard: ShardId) -> Result<&Shard> {
        self.shard(shard).ok_or_else(|| {
            let last = self.shards.last().map_or(0, |shard| shard.shard.0);
            invalid(format!("there is no shard {shard}; the last one is {last}, and `kv shard list` shows them all"))
        })
    }
}

pub(crate) fn invalid(message: String) -> Error {
    Error::not_applied(ErrorKind::Invalid, message)
}
