//! Nodes with their standings, and shards with the changes of their replicas that are under way.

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

/// The reason why a member has no report if another node answers in its place.
pub const ADDRESS_TAKEN: &str = "another node has its address";

/// The level from which on the members of a cluster can change.
const MEMBERSHIP_CHANGE_LEVEL: u32 = 2;

/// The members of a cluster, and where its replicas are; made by [`Admin::layout`](crate::admin::Admin::layout).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Layout {
    /// The version of the map that says so.
    pub map_version: MapVersion,
    /// The cluster's level. From 2 on its members can change.
    pub level: u32,
    /// Whether the level stays until [`Admin::finish_upgrade`](crate::admin::Admin::finish_upgrade).
    pub is_level_held: bool,
    /// All members, ascending by id.
    pub nodes: Vec<Node>,
    /// Nodes that were removed. They never come back under their ids.
    pub removed: BTreeSet<NodeId>,
    /// All shards, ascending by id; the meta shard is 0.
    pub shards: Vec<Shard>,
    /// Whether the cluster changes nothing by itself until [`Admin::accept_plan`](crate::admin::Admin::accept_plan).
    pub awaits_acceptance: bool,
    /// The changes that the cluster is about to make by itself; `None` if no leader of the meta shard tells them.
    pub outlook: Option<Outlook>,
    /// The number of replicas that a shard should have; `None` if no node tells it.
    pub replication: Option<usize>,
    /// The number of shards at the founding; `None` if no node tells it.
    pub founded_shards: Option<u32>,
    /// The failures that the cluster can bear now.
    pub tolerance: Tolerance,
    /// Nodes that answer, and that peers can't reach.
    pub broken_links: Vec<BrokenLink>,
    /// The time of the last backup; `None` if there was none, or no leader of the meta shard tells it.
    pub last_backup: Option<std::time::SystemTime>,
    /// The id of the backup that is being restored. Until that has ended, the cluster serves no keys.
    pub restoring: Option<String>,
    /// The settings that change while the cluster runs; empty if no node tells them.
    pub settings: Vec<Setting>,
}

/// The standing of a node in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Standing {
    /// It takes replicas and leaderships.
    Active,
    /// Its replicas and leaderships move to other nodes. It stays a member.
    Draining,
    /// It was silent for so long that its replicas are made anew on other nodes.
    Dead,
    /// It is being removed. Once it holds no replica, it is no member any more.
    Leaving,
    /// It joined, or was drained before, and gets its share of the replicas.
    Filling,
}

impl Standing {
    /// The word for it, in lower case.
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

    /// Whether the node takes new replicas.
    #[must_use]
    pub fn takes_replicas(self) -> bool {
        matches!(self, Self::Active | Self::Filling)
    }
}

/// A member of the cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Node {
    /// Its id.
    pub node: NodeId,
    /// The first member of its process, which may be the node itself.
    pub host: NodeId,
    /// The address that it announces to clients; empty if it has announced none.
    pub client_address: String,
    /// Its address for other nodes.
    pub peer_address: String,
    /// Its failure domain; empty if it is one of its own.
    pub zone: String,
    /// Its share of the load relative to other nodes.
    pub weight: u32,
    /// Its standing.
    pub standing: Standing,
    /// Number of replicas that it holds, with that of the meta shard.
    pub replicas: usize,
    /// Number of shards that it leads, with the meta shard.
    pub leads: usize,
    /// The address at which this client asked it; empty if none is known.
    pub asked_at: String,
    /// The node's own report, or the reason why there is none.
    pub report: std::result::Result<NodeReport, String>,
    /// The commit that its software was built from; `None` if unknown.
    pub commit: Option<String>,
    /// Whether other nodes hear it; `None` if none can tell.
    pub is_heard: Option<bool>,
    /// Whether it answers this client, while most other nodes can't reach it.
    pub is_unreachable: bool,
    /// Whether most nodes that share a shard with it find it slow, so that it gives its leaderships away.
    pub is_slow: bool,
    /// Whether its disk does not answer, so that it helps to commit no write.
    pub is_stalled: bool,
    /// Whether it is repairing data files that another program has destroyed. It could not start again without them.
    pub lacks_files: bool,
    /// Why it is not ready; `None` if it is, or does not tell.
    pub unready_reason: Option<String>,
    /// Whether its version is too old for members that change; `None` if it does not answer.
    pub is_too_old: Option<bool>,
    /// Bytes of keys and values in the newest checkpoints of its replicas; `None` if it does not tell.
    pub data_bytes: Option<u64>,
    /// Bytes of further data for which its disk has room; `None` if it does not tell.
    pub room_bytes: Option<u64>,
}

impl Node {
    /// Whether it is ready, and its disk answers and has all files.
    pub(crate) fn can_commit(&self) -> bool {
        !self.is_stalled && !self.lacks_files && self.report.as_ref().is_ok_and(|report| report.ready)
    }

    /// Whether neither this client nor any leader hears it.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.report.is_err() && self.is_heard != Some(true)
    }

    /// Whether another node answers in its place, as an empty one does that is about to replace it.
    #[must_use]
    pub fn is_address_taken(&self) -> bool {
        self.report.as_ref().is_err_and(|reason| reason == ADDRESS_TAKEN)
    }

    /// Whether its disk has room for a replica of the shard, as far as that is known. The meta shard goes to any node.
    pub(crate) fn has_free_space_for(&self, shard: &Shard) -> bool {
        shard.shard == META_SHARD || self.room_bytes.is_none_or(|room| room > shard.data_bytes.unwrap_or(0))
    }
}

/// A replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Replica {
    /// Its id, never used again.
    pub id: u64,
    /// The node that holds it.
    pub node: NodeId,
}

/// A shard, its replicas, and what is to become of them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Shard {
    /// Its id; the meta shard is 0.
    pub shard: ShardId,
    /// The positions of the ring that it holds; `None` for the meta shard.
    pub arc: Option<RangeInclusive<u64>>,
    /// The version of its row in the map, which grows when its arc or replicas change.
    pub epoch: Epoch,
    /// Bytes of keys and values in its newest checkpoint; `None` if its leader does not tell.
    pub data_bytes: Option<u64>,
    /// The node that leads it, if that is known.
    pub leader: Option<NodeId>,
    /// Whether that leader answers nobody, because its state is lost or disputed.
    pub is_stopped: bool,
    /// Its replicas. That of the preferred leader comes first.
    pub replicas: Vec<Replica>,
    /// The change of its replicas that is under way.
    pub plan: Option<Plan>,
    /// The new shard that gets the upper half of its positions, while it is being split.
    pub splits_into: Option<ShardId>,
    /// Nodes that still have to copy these positions before the shard is split.
    pub copying: Vec<NodeId>,
    /// The next step of a change of the shard, or the thing that it waits for. `None` if no change is due.
    pub reason: Option<Reason>,
}

/// A change of a shard's replicas that is under way.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// The replicas that the shard is to have. That of the preferred leader comes first.
    pub replicas: Vec<Replica>,
    /// Other replicas that are still there.
    pub others: Vec<Replica>,
}

impl Shard {
    /// The nodes that are to have a replica once no change is under way, the preferred leader first.
    #[must_use]
    pub fn planned_nodes(&self) -> Vec<NodeId> {
        let replicas = self.plan.as_ref().map_or(&self.replicas, |plan| &plan.replicas);
        replicas.iter().map(|replica| replica.node).collect()
    }

    /// The nodes that have a replica, the preferred leader first.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.replicas.iter().map(|replica| replica.node).collect()
    }

    /// Whether a node has a replica, is to have one, or still has to remove one.
    pub(crate) fn involves(&self, node: NodeId) -> bool {
        let planned = self.plan.iter().flat_map(|plan| plan.replicas.iter().chain(&plan.others));
        self.replicas.iter().chain(planned).any(|replica| replica.node == node)
    }

    /// The same as a step with its shard.
    #[must_use]
    pub fn step(&self) -> Option<Step> {
        Some(Step { shard: Some(self.shard), reason: self.reason.clone()? })
    }
}

impl Layout {
    /// The reasons of all shards that are being changed: one sentence for all shards with the same reason, such
    /// as "shards 1 and 2: 62 % sent to node 4".
    /// Sentences about nodes that are silent or being filled follow, and about splits that are due.
    #[must_use]
    pub fn sentences(&self) -> Vec<String> {
        [sentences(&self.shards.iter().filter_map(Shard::step).collect::<Vec<_>>()), self.pending()].concat()
    }

    /// A node, if it is a member.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&Node> {
        // A program may have sorted them otherwise.
        let index = self.nodes.binary_search_by_key(&node, |known| known.node).ok();
        index.map(|index| &self.nodes[index]).or_else(|| self.nodes.iter().find(|known| known.node == node))
    }

    /// A shard, if there is one.
    #[must_use]
    pub fn shard(&self, shard: ShardId) -> Option<&Shard> {
        self.shards.iter().find(|known| known.shard == shard)
    }

    /// The cluster's value of a setting; `None` if each node goes by its own.
    #[must_use]
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.settings.iter().find(|setting| setting.name == name)?.value.as_deref()
    }

    /// Whether a node can take a replica of a shard that is to stand on these nodes.
    pub(crate) fn can_place_replica(&self, node: &Node, planned: &[NodeId]) -> bool {
        node.standing.takes_replicas() && !node.is_silent() && !self.shares_host(node, planned)
    }

    /// Whether the members of the cluster can change.
    pub(crate) fn supports_membership_changes(&self) -> bool {
        self.level >= MEMBERSHIP_CHANGE_LEVEL
    }

    /// # Errors
    /// `Unsupported` if nodes must be upgraded before the members of the cluster can change.
    pub(crate) fn check_level(&self) -> Result<()> {
        let old: Vec<_> = self.nodes.iter().filter(|node| node.is_too_old == Some(true)).collect();
        if self.supports_membership_changes() || old.is_empty() {
            return Ok(());
        }
        let nodes: Vec<_> = old.iter().map(|node| node.node).collect();
        let (run, them) = if nodes.len() == 1 { ("runs", "it") } else { ("run", "them") };
        let message = format!(
            "{} {run} an older version, with which the members of a cluster can't change; upgrade {them} first",
            node_names(&nodes)
        );
        Err(Error::not_applied(ErrorKind::Unsupported, message))
    }

    /// # Errors
    /// `Invalid` if the node is no member.
    pub(crate) fn member(&self, node: NodeId) -> Result<&Node> {
        self.node(node).ok_or_else(|| {
            let nodes: Vec<_> = self.nodes.iter().map(|node| node.node).collect();
            let was = if self.removed.contains(&node) { "was removed from the cluster" } else { "is not there" };
            invalid(format!("node {node} {was}; the cluster has {}", node_names(&nodes)))
        })
    }

    /// Those of these nodes that were not removed already, and the further members of their hosts, each once.
    ///
    /// # Errors
    /// `Invalid` if a node never was a member, or none is named.
    pub(crate) fn members(&self, nodes: &[NodeId]) -> Result<Vec<NodeId>> {
        if nodes.is_empty() {
            return Err(invalid("no node is named".to_owned()));
        }
        let left: BTreeSet<_> = nodes.iter().copied().filter(|node| !self.removed.contains(node)).collect();
        left.iter().try_for_each(|node| self.member(*node).map(drop))?;
        Ok(Vec::from_iter(left.into_iter().flat_map(|node| self.members_of(node)).collect::<BTreeSet<_>>()))
    }

    /// # Errors
    /// `Invalid` if there is no such shard.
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
