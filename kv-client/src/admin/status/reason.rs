//! Reasons why a change to a shard's replicas has not finished yet.

use std::fmt;

use kv_core::types::{NodeId, ShardId};

use super::broken_links::BrokenLink;
use crate::admin::format::{node_names, shard_names, size};

/// Why a cluster change, such as a replica move or a shard split, has not finished: either what it is doing now, or
/// what it is waiting for. Displays as a short phrase.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// The cluster has not accepted the admin operation yet. The string gives the reason.
    NotTaken(String),
    /// The change to the shard is queued behind other changes, and the cluster has not planned it yet.
    Queued,
    /// No node can take a new replica of the shard. Each responsive node either has one already or doesn't accept
    /// replicas.
    NoRoom,
    /// The candidate nodes don't have enough disk space for a replica of the shard or, in a split, for a copy of half
    /// the shard's data.
    DisksFull {
        /// The nodes that are short of disk space.
        nodes: Vec<NodeId>,
    },
    /// The shard has no leader.
    NoLeader {
        /// The nodes that hold a replica of the shard and don't respond.
        silent: Vec<NodeId>,
    },
    /// The cluster change is blocked by unresponsive nodes, for example nodes that the shard's leader has lost contact
    /// with.
    Silent {
        /// The unresponsive nodes that the cluster change is waiting for.
        nodes: Vec<NodeId>,
    },
    /// The nodes that could take a replica have come back after they were declared dead, and are not active yet.
    Rejoining {
        /// The nodes that the cluster change is waiting for.
        nodes: Vec<NodeId>,
    },
    /// The nodes needed for the cluster change are running, but other nodes can't reach them.
    Unreachable {
        /// The broken network links between nodes that block the cluster change.
        links: Vec<BrokenLink>,
    },
    /// A node is creating a new replica of the shard.
    Creating {
        /// The node on which the replica is being created.
        node: NodeId,
    },
    /// The shard's data is being sent to a new replica.
    Sending {
        /// The node that holds the new replica.
        node: NodeId,
        /// Percentage of the shard's Raft log that the new replica has received. `None` if the replica has to catch up
        /// from a Raft snapshot, and the list of its files is not known yet.
        percent: Option<u8>,
    },
    /// The files of a Raft snapshot are being sent to a new replica.
    SendingFiles {
        /// The node that holds the new replica.
        node: NodeId,
        /// Number of snapshot bytes that the new replica has so far.
        sent_bytes: u64,
        /// Total size of the snapshot's files, in bytes.
        bytes: u64,
    },
    /// New replicas have caught up and are being promoted to voters.
    Joining {
        /// The nodes whose replicas are being promoted.
        nodes: Vec<NodeId>,
    },
    /// The shard's old replicas are being removed.
    Removing {
        /// The nodes whose replicas are being removed.
        nodes: Vec<NodeId>,
    },
    /// The shard is being split.
    Splitting {
        /// The new shard that the split creates.
        into: ShardId,
        /// Nodes that still have to copy the keys that move to the new shard. The split waits until a quorum of the
        /// replicas has finished copying.
        copying: Vec<NodeId>,
    },
    /// A leadership transfer is in progress.
    HandingOver {
        /// The node that currently leads the shard.
        from: NodeId,
        /// The node that will become the leader.
        to: NodeId,
    },
    /// The nodes being removed no longer hold any replicas and are leaving the cluster.
    Leaving {
        /// The nodes that are leaving the cluster.
        nodes: Vec<NodeId>,
    },
}

impl Reason {
    /// Returns whether the cluster change is blocked, for example by an unresponsive node or a full disk, rather than
    /// making progress.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        matches!(
            self,
            Self::Queued
                | Self::NoRoom
                | Self::DisksFull { .. }
                | Self::NoLeader { .. }
                | Self::Silent { .. }
                | Self::Rejoining { .. }
                | Self::Unreachable { .. }
        )
    }

    /// Formats the reason as a phrase that works for either one shard or several.
    fn phrase(&self) -> String {
        let are = |nodes: &[NodeId]| if nodes.len() == 1 { "is" } else { "are" };
        match self {
            Self::NotTaken(reason) => format!("the operation is not accepted yet: {reason}"),
            Self::Queued => "queued behind other changes".to_owned(),
            Self::NoRoom => "no other node can take a replica; add a node".to_owned(),

            Self::NoLeader { silent } if silent.is_empty() => "there is no leader".to_owned(),
            Self::NoLeader { silent } => {
                format!("there is no leader, and {} {} down", node_names(silent), are(silent))
            }
            Self::Silent { nodes } => format!("{} {} down", node_names(nodes), are(nodes)),
            Self::Rejoining { nodes } => format!("{} {} back, but not active yet", node_names(nodes), are(nodes)),
            Self::Unreachable { links } => links.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "),
            Self::DisksFull { nodes } => format!("too little free disk space on {}", node_names(nodes)),

            Self::SendingFiles { node, sent_bytes, bytes } => {
                format!("{} % of {} sent to node {node}", percent(*sent_bytes, *bytes), size(*bytes))
            }
            Self::Creating { node } => format!("a replica is being created on node {node}"),
            Self::Sending { node, percent: Some(percent) } => format!("{percent} % sent to node {node}"),
            Self::Sending { node, percent: None } => format!("a snapshot is being sent to node {node}"),
            Self::Joining { nodes } => {
                let (have, votes) =
                    if nodes.len() == 1 { ("has", "gets its vote") } else { ("have", "get their votes") };
                format!("{} {have} caught up, and {votes}", node_names(nodes))
            }
            Self::Removing { nodes } => {
                let replicas = if nodes.len() == 1 { "the replica" } else { "the replicas" };
                format!("{replicas} on {} {} being removed", node_names(nodes), are(nodes))
            }

            Self::Splitting { into, copying } if copying.is_empty() => {
                format!("the upper half of its keys goes to the new shard {into}")
            }
            Self::Splitting { into, copying } => {
                let copy = if copying.len() == 1 { "copies" } else { "copy" };
                format!("{} {copy} the upper half of its keys for the new shard {into}", node_names(copying))
            }
            Self::HandingOver { from, to } => {
                format!("node {from} still leads, and is transferring leadership to node {to}")
            }
            Self::Leaving { nodes } => {
                let (hold, leave) = if nodes.len() == 1 { ("holds", "leaves") } else { ("hold", "leave") };
                format!("{} {hold} no replica any more, and {leave} the cluster", node_names(nodes))
            }
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.is_waiting() { "waits: " } else { "" }, self.phrase())
    }
}

/// The progress of a cluster change on one shard: a [`Reason`] together with the shard it applies to. Displays as a
/// sentence, such as "shard 7: 62 % sent to node 4".
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step {
    /// The shard whose progress is being reported, or `None` if the report is not specific to a shard.
    pub shard: Option<ShardId>,
    /// What the cluster change is currently doing, or what it is waiting for.
    pub reason: Reason,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&sentence(self.shard.as_slice(), &self.reason))
    }
}

pub(crate) fn percent(part: u64, whole: u64) -> u8 {
    (u128::from(part.min(whole)) * 100 / u128::from(whole.max(1))) as u8
}

/// Formats per-shard progress reports as sentences. Shards with the same reason share one sentence, such as "shards 1
/// and 2 wait: node 1 is down".
pub(crate) fn sentences(steps: &[Step]) -> Vec<String> {
    let mut groups: Vec<(&Reason, Vec<ShardId>)> = Vec::new();
    for step in steps {
        match groups.iter_mut().find(|(reason, _)| *reason == &step.reason) {
            Some((_, shards)) => shards.extend(step.shard),
            None => groups.push((&step.reason, step.shard.into_iter().collect())),
        }
    }
    groups.iter().map(|(reason, shards)| sentence(shards, reason)).collect()
}

fn sentence(shards: &[ShardId], reason: &Reason) -> String {
    let verb = match shards.len() {
        0 => return reason.to_string(),
        _ if !reason.is_waiting() => "",
        1 => " waits",
        _ => " wait",
    };
    format!("{}{verb}: {}", shard_names(shards), reason.phrase())
}
