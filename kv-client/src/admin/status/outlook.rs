//! The changes that a cluster is about to make by itself, and the things that they wait for.

use std::collections::BTreeMap;

use kv_core::types::{NodeId, ShardId};
use kv_proto::v1;

use super::layout::{Layout, Node, Standing};
use crate::admin::format::{shard_names, size};

/// The changes that a cluster is about to make by itself, as the leader of its meta shard sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outlook {
    /// The nodes that are not heard, with their silent minutes within the last hour. At 10 a node is replaced.
    pub silent: BTreeMap<NodeId, u32>,
    /// The reason why none of them is replaced for now.
    pub hold: Option<RepairHold>,
    /// The size beyond which a shard is split; `None` if none is.
    pub split_bytes: Option<u64>,
    /// The shards that are larger.
    pub oversized: Vec<ShardId>,
    /// Shards are split until there are so many.
    pub shards_min: u64,
}

/// The reason why a cluster replaces no silent node for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RepairHold {
    /// Another node is being replaced.
    Replacing,
    /// All nodes of a zone are silent.
    ZoneSilent,
    /// More than a fifth of the nodes are silent, and more than one.
    ManySilent,
}

impl Outlook {
    pub(crate) fn new(told: &v1::Outlook) -> Self {
        Self {
            silent: told.silent.iter().map(|silent| (NodeId(silent.node), silent.minutes)).collect(),
            hold: match told.hold() {
                v1::RepairHold::Unspecified => None,
                v1::RepairHold::Replacing => Some(RepairHold::Replacing),
                v1::RepairHold::ZoneSilent => Some(RepairHold::ZoneSilent),
                v1::RepairHold::ManySilent => Some(RepairHold::ManySilent),
            },
            split_bytes: Some(told.split_bytes).filter(|bytes| *bytes > 0),
            oversized: told.oversized.iter().copied().map(ShardId).collect(),
            shards_min: told.shards_min,
        }
    }

    fn silence(&self, node: &Node) -> Option<String> {
        let minutes = self.silent.get(&node.node)?;
        let fate = match self.hold {
            _ if !node.standing.takes_replicas() => "",
            None => "; at 10 its replicas are made anew where other nodes can take them",
            Some(RepairHold::Replacing) => "; its repair waits for that of another node",
            Some(RepairHold::ZoneSilent) => "; a whole zone is silent, so only `kv node remove` replaces it",
            Some(RepairHold::ManySilent) => "; many nodes are silent, so only `kv node remove` replaces it",
        };
        Some(format!("node {} has been silent for {minutes} of the last 60 minutes{fate}", node.node))
    }
}

impl Layout {
    /// The rules by which the cluster changes by itself, and the changes that are due by them, a sentence each. `None`
    /// without an [`outlook`](Self::outlook).
    #[must_use]
    pub fn plan(&self) -> Option<Vec<String>> {
        let outlook = self.outlook.as_ref()?;
        let mut plan = vec!["a node that is silent for 10 minutes of an hour is replaced".to_owned()];
        plan.extend(outlook.split_bytes.map(|bytes| format!("a shard of more than {} is split", size(bytes))));
        let due = self.due();
        plan.extend(due.is_empty().then(|| "no change is due now".to_owned()));
        Some([plan, due].concat())
    }

    /// Sentences about the things that wait and are no step of a shard.
    pub(crate) fn pending(&self) -> Vec<String> {
        let mut pending: Vec<_> = self.nodes.iter().filter_map(|node| self.filling(node)).collect();
        pending.extend(self.due());
        if self.awaits_acceptance {
            pending.push(
                "no node is replaced and no shard is split without an order yet: see `kv node list --plan`".to_owned(),
            );
        }
        pending
    }

    /// The reason why a node that is being filled gets nothing.
    fn filling(&self, node: &Node) -> Option<String> {
        if node.standing != Standing::Filling {
            return None;
        }
        let lacking: Vec<_> =
            self.shards.iter().filter(|shard| shard.arc.is_some() && !shard.names(node.node)).collect();
        let is_full = !lacking.is_empty() && !lacking.iter().any(|shard| node.has_room_for(shard));
        is_full.then(|| format!("node {} waits: too little disk is free for a further replica", node.node))
    }

    fn due(&self) -> Vec<String> {
        let Some(outlook) = &self.outlook else { return Vec::new() };
        let mut due: Vec<_> = self.nodes.iter().filter_map(|node| outlook.silence(node)).collect();
        if let Some(bytes) = outlook.split_bytes.filter(|_| !outlook.oversized.is_empty()) {
            due.push(format!(
                "{}: past the {} at which shards are split",
                shard_names(&outlook.oversized),
                size(bytes)
            ));
        }
        let shards = self.shards.len().saturating_sub(1) as u64;
        if shards < outlook.shards_min {
            due.push(format!("the cluster has grown, and splits its {shards} shards into {}", outlook.shards_min));
        }
        due
    }
}
