//! Reasons why a change of a shard's replicas takes time.

use std::fmt;

use kv_core::types::{NodeId, ShardId};

use super::broken_links::BrokenLink;
use crate::admin::format::{node_names, shard_names, size};

/// A step of a change, or the thing that it waits for. Its text is a phrase.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// The cluster has not taken the operation yet, for this reason.
    NotTaken(String),
    /// The cluster has not planned the change yet.
    Queued,
    /// Each other node that answers has a replica already, or takes none.
    NoRoom,
    /// The disks of these nodes have no room for the shard, or for the half that a split copies.
    DisksFull {
        /// The nodes.
        nodes: Vec<NodeId>,
    },
    /// The shard has no leader. These nodes of its replicas do not answer.
    NoLeader {
        /// The nodes.
        silent: Vec<NodeId>,
    },
    /// The shard's leader does not hear these nodes.
    Silent {
        /// The nodes.
        nodes: Vec<NodeId>,
    },
    /// The nodes that are needed run, and others can't reach them.
    Unreachable {
        /// The links that are down.
        links: Vec<BrokenLink>,
    },
    /// A node creates its replica.
    Creating {
        /// The node.
        node: NodeId,
    },
    /// A new replica gets what the shard holds.
    Sending {
        /// Its node.
        node: NodeId,
        /// The part of the shard's log that the replica has, in percent. `None` until the files of a snapshot are known.
        percent: Option<u8>,
    },
    /// A new replica gets the files of a snapshot.
    SendingFiles {
        /// Its node.
        node: NodeId,
        /// Bytes that it has.
        sent_bytes: u64,
        /// Bytes of all files.
        bytes: u64,
    },
    /// New replicas have caught up, and get their votes.
    Joining {
        /// Their nodes.
        nodes: Vec<NodeId>,
    },
    /// Former replicas are removed.
    Removing {
        /// Their nodes.
        nodes: Vec<NodeId>,
    },
    /// The shard is being split.
    Splitting {
        /// The new shard.
        into: ShardId,
        /// Nodes that still have to copy its keys. The split waits for a majority.
        copying: Vec<NodeId>,
    },
    /// A leadership is handed over.
    HandingOver {
        /// The node that still leads.
        from: NodeId,
        /// The node that is to lead.
        to: NodeId,
    },
    /// These nodes hold no replica any more, and leave the cluster.
    Leaving {
        /// The nodes.
        nodes: Vec<NodeId>,
    },
}

impl Reason {
    /// Whether nothing can be done until something else has changed.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        matches!(
            self,
            Self::Queued
                | Self::NoRoom
                | Self::DisksFull { .. }
                | Self::NoLeader { .. }
                | Self::Silent { .. }
                | Self::Unreachable { .. }
        )
    }

    /// The reason as a phrase that fits one shard or several.
    fn phrase(&self) -> String {
        let are = |nodes: &[NodeId]| if nodes.len() == 1 { "is" } else { "are" };
        match self {
            Self::NotTaken(reason) => format!("the operation is not accepted yet: {reason}"),
            Self::Queued => "other changes come first".to_owned(),
            Self::NoRoom => "no other node can take a replica; add a node".to_owned(),

            Self::NoLeader { silent } if silent.is_empty() => "there is no leader".to_owned(),
            Self::NoLeader { silent } => {
                format!("there is no leader, and {} {} silent", node_names(silent), are(silent))
            }
            Self::Silent { nodes } => format!("{} {} silent", node_names(nodes), are(nodes)),
            Self::Unreachable { links } => links.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "),
            Self::DisksFull { nodes } => format!("too little disk is free on {}", node_names(nodes)),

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
            Self::HandingOver { from, to } => format!("node {from} still leads, and hands over to node {to}"),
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

/// A [`Reason`] with its shard. Its text is a sentence, such as "shard 7: 62 % sent to node 4".
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step {
    /// The shard; `None` if the reason is not about one.
    pub shard: Option<ShardId>,
    /// The reason.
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

/// One sentence for all steps with the same reason, such as "shards 1 and 2 wait: node 1 is silent".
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
