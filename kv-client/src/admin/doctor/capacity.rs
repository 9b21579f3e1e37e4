//! The forecast of capacity: when each disk is full, and how many nodes put that off.
//!
//! Each node estimates the growth of the whole cluster. The longest of these measurements counts, so the restart of one
//! node loses nothing. A node gets the part of the growth that its replicas have of the ring.

use kv_core::types::NodeId;

use super::{
    evidence::{Evidence, share},
    finding::Finding,
};
use crate::admin::format::{count, node_names, size, span};

/// The days for which [`Capacity::nodes_to_add`] makes room.
pub const HORIZON_DAYS: f64 = 90.0;
/// A disk that is full sooner is a finding.
const DAYS_MIN: f64 = 30.0;

/// How long the disks last if the data go on growing as they have.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Capacity {
    /// The growth of one copy of the data; `None` until a node has run for half an hour.
    pub bytes_per_day: Option<f64>,
    /// The time over which it was measured, up to a day.
    pub measured_seconds: u64,
    /// The nodes that tell their room.
    pub disks: Vec<Disk>,
    /// Further nodes of the average size with which the data fit for [`HORIZON_DAYS`].
    pub nodes_to_add: u64,
}

/// The disk of a node.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Disk {
    /// The node.
    pub node: NodeId,
    /// Bytes of keys and values in its checkpoints.
    pub data_bytes: u64,
    /// Bytes of further data for which it has room. That is about half of the free space, since merges need the rest.
    /// Data that compress take less, and the room is 0 while the node refuses puts.
    pub room_bytes: u64,
    /// Days until that room is used; `None` without growth.
    pub days_left: Option<f64>,
}

impl Capacity {
    pub(super) fn new(evidence: &Evidence<'_>) -> Self {
        let layout = evidence.layout;
        let longest = evidence.vitals().map(|(_, vitals)| vitals).max_by_key(|vitals| vitals.growth_seconds);
        let growth = longest.filter(|vitals| vitals.growth_seconds > 0).map(|vitals| vitals.growth_bytes_per_day);
        let disks = layout.hosts().into_iter().filter(|node| node.standing.takes_replicas()).filter_map(|node| {
            let held = layout
                .shards
                .iter()
                .filter(|shard| shard.replicas.iter().any(|it| layout.host_of(it.node) == node.node));
            Some((node.node, node.data_bytes?, node.room_bytes?, held.map(share).sum()))
        });
        Self { measured_seconds: longest.map_or(0, |vitals| vitals.growth_seconds), ..Self::forecast(growth, disks) }
    }

    /// The forecast for nodes with their data, their room and their part of the ring.
    fn forecast(bytes_per_day: Option<f64>, nodes: impl Iterator<Item = (NodeId, u64, u64, f64)>) -> Self {
        let mut disks = Vec::new();
        let mut lacking = 0.0;
        let mut all = 0.0;
        for (node, data_bytes, room_bytes, part) in nodes {
            let growth = bytes_per_day.unwrap_or(0.0) * part;
            let available = room_bytes as f64;
            disks.push(Disk { node, data_bytes, room_bytes, days_left: (growth >= 1.0).then(|| available / growth) });
            lacking += growth * HORIZON_DAYS - available;
            all += data_bytes as f64 + available;
        }
        let nodes_to_add = (lacking * disks.len() as f64 / all.max(1.0)).ceil() as u64;
        Self { bytes_per_day, measured_seconds: 0, disks, nodes_to_add }
    }

    /// The days until the first disk is full.
    #[must_use]
    pub fn days_left(&self) -> Option<f64> {
        self.disks.iter().filter_map(|disk| disk.days_left).reduce(f64::min)
    }

    pub(super) fn finding(&self) -> Option<Finding> {
        let nodes =
            |is_such: fn(&&Disk) -> bool| self.disks.iter().filter(is_such).map(|disk| disk.node).collect::<Vec<_>>();
        let Some((days, growth)) = self.days_left().filter(|days| *days < DAYS_MIN).zip(self.bytes_per_day) else {
            let tight = nodes(|disk| (1..disk.data_bytes / 10).contains(&disk.room_bytes));
            let what = format!("The data can grow by less than a tenth on {}", node_names(&tight));
            return (!tight.is_empty())
                .then(|| Finding::warning("capacity", what, "Enlarge the disks, or add a node."));
        };
        let what = format!(
            "Room runs out on {} in as little as {}, at a growth of {} a day over the last {}",
            node_names(&nodes(|disk| disk.days_left.is_some_and(|days| days < DAYS_MIN))),
            span((days * 86_400.0) as u64),
            size(growth as u64),
            span(self.measured_seconds)
        );
        let advice = match self.nodes_to_add {
            0 => "Other nodes have room. Use `kv shard move`, or enlarge the disk.".to_owned(),
            nodes => format!("Enlarge the disks, or add {} for the next {HORIZON_DAYS} days.", count(nodes, "node")),
        };
        Some(Finding::due_in(days, "capacity", what, advice))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::doctor::Severity;

    #[test]
    fn each_disk_lasts_by_its_free_space_and_its_share_of_the_ring() {
        let forecast = |growth, available| {
            let nodes = [(NodeId(1), 800, available, 1.0), (NodeId(2), 400, 600, 0.5), (NodeId(3), 400, 600, 0.5)];
            let capacity = Capacity::forecast(growth, nodes.into_iter());
            (capacity.days_left(), capacity.nodes_to_add, capacity.finding().map(|finding| finding.severity))
        };
        // 3,600 bytes come, 1,400 fit, and a node takes 1,000.
        assert_eq!(forecast(Some(20.0), 200), (Some(10.0), 3, Some(Severity::Warning)));
        assert_eq!(forecast(Some(100.0), 200), (Some(2.0), 17, Some(Severity::Critical)));
        assert_eq!(forecast(Some(2.0), 200), (Some(100.0), 0, None));
        assert_eq!([forecast(Some(-9.0), 200), forecast(None, 200)], [(None, 0, None); 2]);
        assert_eq!(forecast(None, 70), (None, 0, Some(Severity::Warning)));
    }
}
