//! Describes the changes that a cluster is about to make automatically, and what they are waiting for.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::types::META_SHARD;

use super::layout::{Layout, Node, Shard, Standing};
use crate::admin::format::{node_names, shard_names, size};

impl Layout {
    /// Describes the cluster's rules for automatic changes, followed by the changes that are currently due, in one
    /// sentence each. Returns `None` if the layout has no [`outlook`](Self::outlook).
    #[must_use]
    pub fn plan(&self) -> Option<Vec<String>> {
        let outlook = self.outlook.as_ref()?;
        let mut plan = vec![match self.setting("repair-paused") {
            Some("true") => "no node is replaced while repairs are paused".to_owned(),
            _ => format!("a node that is down for {} minutes of an hour is replaced", outlook.repair_minutes),
        }];
        plan.extend(outlook.split_bytes.map(|bytes| format!("a shard of more than {} is split", size(bytes))));
        let mut due = self.due_changes();
        if self.awaits_acceptance {
            due.extend(self.moves_after_acceptance());
        }
        plan.extend(due.is_empty().then(|| "no change is due now".to_owned()));
        Some([plan, due].concat())
    }

    /// Returns whether the cluster concentrates shard leaders on a few nodes. Returns false if the layout has no
    /// [`outlook`](Self::outlook).
    #[must_use]
    pub fn gathers_leaders(&self) -> bool {
        self.outlook.as_ref().is_some_and(|outlook| outlook.gathers_leaders)
    }

    /// Describes the cluster's pending work other than in-progress shard changes, such as due splits and node
    /// replacements. Returns one sentence per item.
    pub(super) fn pending(&self) -> Vec<String> {
        let mut pending: Vec<_> = self.nodes.iter().filter_map(|node| self.filling_obstacle(node)).collect();
        pending.extend(self.nodes.iter().filter(|node| node.is_rejoining()).map(|node| {
            let when = "once it has been up for as long as it was down, or for half an hour";
            format!("node {} is back, and becomes active {when}", node.node)
        }));
        pending.extend(self.due_changes());
        if self.awaits_acceptance {
            pending.push(
                "the cluster does not replace nodes or split shards automatically yet: see `kv node list --plan`"
                    .to_owned(),
            );
        }
        pending
    }

    /// Explains why a node that should be receiving its share of replicas is not getting any. Only a shortage of disk
    /// space is detected: in all other cases, this returns `None`.
    fn filling_obstacle(&self, node: &Node) -> Option<String> {
        if node.standing != Standing::Filling {
            return None;
        }
        let short_of_space: Vec<_> =
            self.shards.iter().filter(|shard| shard.arc.is_some() && !shard.involves(node.node)).collect();
        let is_full = !short_of_space.is_empty() && !short_of_space.iter().any(|shard| node.has_free_space_for(shard));
        is_full.then(|| format!("node {} waits: too little free disk space for another replica", node.node))
    }

    fn due_changes(&self) -> Vec<String> {
        let Some(outlook) = &self.outlook else { return Vec::new() };
        let mut due: Vec<_> = self
            .nodes
            .iter()
            .filter(|node| !node.is_rejoining())
            .filter_map(|node| outlook.describe_unresponsive(node.node, node.standing.takes_replicas()))
            .collect();
        if let Some(bytes) = outlook.split_bytes.filter(|_| !outlook.oversized.is_empty()) {
            due.push(format!(
                "{}: larger than the {} at which shards are split",
                shard_names(&outlook.oversized),
                size(bytes)
            ));
        }
        let shards = self.shards.len().saturating_sub(1) as u64;
        if shards < outlook.shards_min {
            due.push(format!("the cluster has grown, and splits its {shards} shards into {}", outlook.shards_min));
        }
        // A growing cluster splits the shards with the widest hash ranges first. Widths differ by factors of two, plus
        // rounding errors.
        let width = |shard: &Shard| shard.arc.as_ref().map_or(0, |arc| arc.end().saturating_sub(*arc.start()));
        let widest = self.shards.iter().map(width).max().unwrap_or(0);
        let is_needed = |shard: &Shard| shards < outlook.shards_min && width(shard) / 3 >= widest / 4;
        due.extend(self.obstacles_to_splits(|shard| is_needed(shard) || outlook.oversized.contains(&shard.shard)));
        due
    }

    /// Describes the nodes that block the splits of the shards selected by `is_due`, in one sentence per node.
    fn obstacles_to_splits(&self, is_due: impl Fn(&Shard) -> bool) -> impl Iterator<Item = String> {
        let mut obstacles = BTreeMap::new();
        for shard in self.shards.iter().filter(|shard| shard.shard != META_SHARD && is_due(shard)) {
            for node in shard.replicas.iter().filter_map(|replica| self.node(replica.node)) {
                if !node.standing.takes_replicas() {
                    obstacles.insert(node.node, ("is", node.standing_label()));
                } else if node.is_silent() {
                    obstacles.insert(node.node, ("is", "down"));
                } else if node.room_bytes.is_some_and(|room| room <= shard.data_bytes.unwrap_or(0) / 2) {
                    obstacles.insert(node.node, ("is low on", "disk space"));
                }
            }
        }
        obstacles.into_iter().map(|(node, (verb, what))| format!("splits wait for node {node}, which {verb} {what}"))
    }

    /// Describes the replica moves that are waiting for an operator to allow automatic changes with `accept_plan`.
    /// Returns one sentence for each reason that replicas will move.
    fn moves_after_acceptance(&self) -> Vec<String> {
        let mut moves = Vec::new();
        let hosts: BTreeSet<_> =
            self.nodes.iter().filter(|node| node.host != node.node).map(|node| node.host).collect();
        if !hosts.is_empty() {
            let hosts = node_names(&Vec::from_iter(hosts));
            moves.push(format!(
                "the members of {hosts} get equal shares again, which may move replicas and leaderships"
            ));
        }
        let crowded: Vec<_> =
            self.shards.iter().filter(|shard| self.is_spread_due(shard)).map(|shard| shard.shard).collect();
        if !crowded.is_empty() {
            moves.push(format!("{}: a replica moves to another zone", shard_names(&crowded)));
        }
        moves
    }
}
