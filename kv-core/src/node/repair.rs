//! Finds nodes that are silent for good, so that their replicas are made anew on others.
//!
//! Each node tells the leader of the meta shard which members it doesn't hear. Silent is a node that a majority of those
//! that answer doesn't hear: so a single bad link kills nobody. The leader notes each minute in the meta shard's state, and
//! the next leader goes on counting.
//!
//! A node that has been silent for 10 minutes of the last hour is dead. But nothing is done while so many nodes are silent
//! that the network is the likelier cause: then people decide.

use std::collections::{BTreeMap, BTreeSet};

use super::Node;
use crate::{
    model::{
        command::ClusterCommand,
        level::Level,
        shard_map::{NodeDescription, ShardMap, ShardRow, Standing},
        types::NodeId,
    },
    state::meta::silence::Silence,
    storage::disk::StateStore,
    turn::{io::Output, message::PeerMessage},
};

/// Ticks between two looks at who is silent.
const LOOK_TICKS: u64 = 20;
/// Ticks for which a peer's word about others counts.
const WORD_TICKS: u64 = 5 * LOOK_TICKS;

/// All that the leader of the meta shard has heard about silent nodes.
#[derive(Debug, Default)]
pub(super) struct RepairKeeper {
    ticks: u64,
    /// The members that a peer doesn't hear, and when it said so.
    words: BTreeMap<NodeId, (u64, Vec<NodeId>)>,
    /// Looks since the last minute was noted.
    looks: u32,
    /// In how many of them a node was silent.
    silent_looks: BTreeMap<NodeId, u32>,
    /// The hold at the last look.
    pub(super) hold: Option<RepairHold>,
}

/// The reason why no silent node is declared dead for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairHold {
    /// Another node is being replaced.
    Replacing,
    /// All nodes of a zone are silent.
    ZoneSilent,
    /// More than a fifth of the nodes are silent, and more than one.
    ManySilent,
}

impl<S: StateStore> Node<S> {
    /// Each tick.
    pub(super) fn tick_repair(&mut self, outputs: &mut Vec<Output>) {
        self.repair.ticks += 1;
        if !self.repair.ticks.is_multiple_of(LOOK_TICKS) || self.keeper.map().members.level < Level::MEMBERS {
            return;
        }
        let unheard: Vec<NodeId> =
            self.keeper.map().nodes.iter().map(|node| node.node).filter(|node| !self.hears(*node)).collect();
        if !self.leads_cluster() {
            self.repair = RepairKeeper { ticks: self.repair.ticks, ..RepairKeeper::default() };
            if !unheard.is_empty() {
                let to = self.cluster_leaders();
                let message = PeerMessage::Unheard { nodes: unheard };
                outputs.extend(to.into_iter().map(|to| Output::Send { to, message: message.clone() }));
            }
            return;
        }
        let silent = self.silent(&unheard);
        self.repair.looks += 1;
        for node in &silent {
            *self.repair.silent_looks.entry(*node).or_default() += 1;
        }
        if u64::from(self.repair.looks) * LOOK_TICKS >= self.settings.silence_ticks {
            self.note_minute();
        }
        self.change_standings(&silent);
    }

    /// A peer tells which members it doesn't hear.
    pub(super) fn unheard_told(&mut self, from: NodeId, nodes: Vec<NodeId>) {
        if self.leads_cluster() {
            self.repair.words.insert(from, (self.repair.ticks, nodes));
        }
    }

    /// The nodes that a majority of those that answer doesn't hear.
    fn silent(&mut self, unheard: &[NodeId]) -> BTreeSet<NodeId> {
        let now = self.repair.ticks;
        self.repair.words.retain(|_, (at, _)| now - *at <= WORD_TICKS);
        let answering = self.keeper.map().nodes.len() - unheard.len();
        let words = |node: NodeId| {
            let others = self.repair.words.iter().filter(|(by, _)| !unheard.contains(by));
            1 + others.filter(|(_, (_, nodes))| nodes.contains(&node)).count()
        };
        unheard.iter().copied().filter(|node| 2 * words(*node) > answering).collect()
    }

    /// Has the meta shard note which nodes were silent for most of the last minute, if any was in the last hour.
    fn note_minute(&mut self) {
        let looks = std::mem::take(&mut self.repair.looks);
        let silent_looks = std::mem::take(&mut self.repair.silent_looks);
        let silent: Vec<NodeId> =
            silent_looks.into_iter().filter(|(_, silent)| 2 * silent > looks).map(|(node, _)| node).collect();
        if !silent.is_empty() || !self.silences().is_empty() {
            self.change_cluster(ClusterCommand::Minute { silent });
        }
    }

    pub(super) fn silences(&self) -> BTreeMap<NodeId, Silence> {
        let meta = self.replicas.get(crate::model::types::META_SHARD);
        meta.and_then(|replica| replica.state()).map(|state| state.silences().clone()).unwrap_or_default()
    }

    /// Declares a node dead, or back.
    fn change_standings(&mut self, silent: &BTreeSet<NodeId>) {
        let silences = self.silences();
        let silence = |node: NodeId| silences.get(&node).copied().unwrap_or_default();
        let map = self.keeper.map();
        let standing = |node: &NodeDescription| map.members.standing(node.node);
        let back = map
            .nodes
            .iter()
            .find(|node| standing(node) == Standing::Dead && self.hears(node.node) && silence(node.node).is_back());
        let dead = map.nodes.iter().find(|node| {
            standing(node).takes_replicas() && silent.contains(&node.node) && silence(node.node).is_dead()
        });
        self.repair.hold = if silent.is_empty() || mutant!("GA14") { None } else { hold(map, silent) };
        let change = match (back, dead) {
            (Some(back), _) => ClusterCommand::Back { node: back.node },
            (None, Some(dead)) if self.repair.hold.is_none() && !map.members.awaits_acceptance => {
                ClusterCommand::Stand { node: dead.node, standing: Standing::Dead }
            }
            _ => return,
        };
        point!(NodeDeclaredDead if matches!(change, ClusterCommand::Stand { .. }));
        point!(NodeDeclaredBack if matches!(change, ClusterCommand::Back { .. }));
        self.change_cluster(change);
    }
}

/// The reason why no silent node is declared dead for now. Nodes that were emptied before don't count.
fn hold(map: &ShardMap, silent: &BTreeSet<NodeId>) -> Option<RepairHold> {
    let holds = |node: NodeId| map.shards.iter().any(|row| row.replica_on(node).is_some());
    let full: Vec<&NodeDescription> = map.nodes.iter().filter(|node| holds(node.node)).collect();
    let is_silent = |node: &&&NodeDescription| silent.contains(&node.node);
    // A shard without a majority keeps its dead replicas until a person recovers it.
    let answers = |row: &ShardRow| {
        2 * row.replicas.iter().filter(|place| !silent.contains(&place.node)).count() > row.replicas.len()
    };
    let is_replaced = |node: NodeId| map.shards.iter().any(|row| row.replica_on(node).is_some() && answers(row));
    let dead = full.iter().filter(|node| map.members.standing(node.node) == Standing::Dead);
    let is_replacing = dead.map(|node| node.node).any(is_replaced);
    let is_zone_silent = full.iter().filter(is_silent).filter(|node| !node.zone.is_empty()).any(|node| {
        let zone = full.iter().filter(|other| other.zone == node.zone);
        zone.clone().count() > 1 && zone.clone().all(|other| silent.contains(&other.node))
    });
    if is_zone_silent {
        Some(RepairHold::ZoneSilent)
    } else if full.iter().filter(is_silent).count() > (full.len() / 5).max(1) {
        Some(RepairHold::ManySilent)
    } else {
        is_replacing.then_some(RepairHold::Replacing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::founding::tests::record;

    fn silent(nodes: &[u64]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn many_silent_nodes_are_a_matter_of_the_network() {
        let mut map = record(10, 30, 3).layout();
        assert_eq!(hold(&map, &silent(&[1])), None);
        assert_eq!(hold(&map, &silent(&[1, 2])), None);
        assert_eq!(hold(&map, &silent(&[1, 2, 3])), Some(RepairHold::ManySilent));
        map.members.standings.insert(NodeId(9), Standing::Dead);
        assert_eq!(hold(&map, &silent(&[1, 9])), Some(RepairHold::Replacing), "one node at a time");
        let three = record(3, 12, 3).layout();
        assert_eq!(hold(&three, &silent(&[1])), None);
        assert_eq!(hold(&three, &silent(&[1, 2])), Some(RepairHold::ManySilent));
    }

    #[test]
    fn a_silent_zone_is_a_matter_of_the_network() {
        let mut map = record(10, 30, 3).layout();
        for (position, node) in map.nodes.iter_mut().enumerate() {
            node.zone = format!("z{}", position / 2);
        }
        assert_eq!(hold(&map, &silent(&[1, 3])), None);
        assert_eq!(hold(&map, &silent(&[1, 2])), Some(RepairHold::ZoneSilent));
    }
}
