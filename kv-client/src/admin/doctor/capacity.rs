//! The capacity forecast: when each disk will be full, and how many nodes must be added to postpone that.
//!
//! Each node estimates the data growth of the whole cluster. The estimate with the longest measurement window is used,
//! so restarting one node doesn't affect the forecast. A node's share of the growth is the fraction of the hash ring
//! that its replicas cover.

use kv_core::types::NodeId;

use super::{
    evidence::{Evidence, share},
    finding::Finding,
};
use crate::admin::format::{count, node_names, size, span};

/// Number of days of data growth that [`Capacity::nodes_to_add`] plans for.
pub const HORIZON_DAYS: f64 = 90.0;
/// A disk is reported in a finding if it is expected to fill up within this many days.
const DAYS_MIN: f64 = 30.0;

/// A forecast of how long the cluster's disks will last if the data keeps growing at its recent rate.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Capacity {
    /// Daily growth of one copy of the data, in bytes, or `None` until a node has been running for half an hour.
    pub bytes_per_day: Option<f64>,
    /// Length of the window over which the growth was measured, in seconds. It is at most a day.
    pub measured_seconds: u64,
    /// The forecast for each node that reports its remaining disk capacity.
    pub disks: Vec<Disk>,
    /// Number of average-sized nodes to add so that the data still fits after [`HORIZON_DAYS`].
    pub nodes_to_add: u64,
}

/// Usage and capacity forecast for one node's disk.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Disk {
    /// The node that the disk belongs to.
    pub node: NodeId,
    /// Total size of the keys and values in the node's checkpoints, in bytes.
    pub data_bytes: u64,
    /// Bytes of additional data that the disk can hold. This is about half of the free space, because compactions need
    /// the rest. Compressible data takes less space. The value is 0 while the node rejects puts.
    pub room_bytes: u64,
    /// Number of days until the disk's remaining capacity is used up, or `None` if the data is not growing.
    pub days_left: Option<f64>,
}

impl Capacity {
    pub(super) fn new(evidence: &Evidence<'_>) -> Self {
        let layout = evidence.layout;
        let longest = evidence.vitals().map(|(_, vitals)| vitals).max_by_key(|vitals| vitals.growth_seconds);
        let growth = longest.filter(|vitals| vitals.growth_seconds > 0).map(|vitals| vitals.growth_bytes_per_day);
        let hosts = layout.hosts().into_iter().filter(|node| node.standing.takes_replicas() || node.is_rejoining());
        let disks = hosts.filter_map(|node| {
            let held = layout
                .shards
                .iter()
                .filter(|shard| shard.replicas.iter().any(|it| layout.host_of(it.node) == node.node));
            Some((node.node, node.data_bytes?, node.room_bytes?, held.map(share).sum()))
        });
        Self { measured_seconds: longest.map_or(0, |vitals| vitals.growth_seconds), ..Self::forecast(growth, disks) }
    }

    /// Forecasts when each disk will be full, and how many nodes to add. Each item of `nodes` holds a node's id, its
    /// data size and remaining capacity in bytes, and its share of the hash ring.
    fn forecast(bytes_per_day: Option<f64>, nodes: impl Iterator<Item = (NodeId, u64, u64, f64)>) -> Self {
        let mut disks = Vec::new();
        let mut shortfall = 0.0;
        let mut all = 0.0;
        for (node, data_bytes, room_bytes, part) in nodes {
            let growth = bytes_per_day.unwrap_or(0.0) * part;
            let available = room_bytes as f64;
            disks.push(Disk { node, data_bytes, room_bytes, days_left: (growth >= 1.0).then(|| available / growth) });
            shortfall += growth * HORIZON_DAYS - available;
            all += data_bytes as f64 + available;
        }
        let nodes_to_add = (shortfall * disks.len() as f64 / all.max(1.0)).ceil() as u64;
        Self { bytes_per_day, measured_seconds: 0, disks, nodes_to_add }
    }

    /// Returns the number of days until the first disk is full, or `None` if no disk is filling up.
    #[must_use]
    pub fn days_left(&self) -> Option<f64> {
        self.disks.iter().filter_map(|disk| disk.days_left).reduce(f64::min)
    }

    pub(super) fn finding(&self) -> Option<Finding> {
        let nodes = |predicate: fn(&&Disk) -> bool| {
            self.disks.iter().filter(predicate).map(|disk| disk.node).collect::<Vec<_>>()
        };
        let Some((days, growth)) = self.days_left().filter(|days| *days < DAYS_MIN).zip(self.bytes_per_day) else {
            let tight = nodes(|disk| (1..disk.data_bytes / 10).contains(&disk.room_bytes));
            let what = format!("The data can grow by less than 10 % on {}", node_names(&tight));
            return (!tight.is_empty())
                .then(|| Finding::warning("capacity", what, "Enlarge the disks, or add a node."));
        };
        let what = format!(
            "Disk space runs out on {} in as little as {}, at the growth rate of {} a day over the last {}",
            node_names(&nodes(|disk| disk.days_left.is_some_and(|days| days < DAYS_MIN))),
            span((days * 86_400.0) as u64),
            size(growth as u64),
            span(self.measured_seconds)
        );
        let advice = match self.nodes_to_add {
            0 => "Other nodes have free space. Use `kv shard move`, or enlarge the disk.".to_owned(),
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
        // The data grows by 3,600 bytes, of which 1,400 fit, and an average node holds 1,000.
        assert_eq!(forecast(Some(20.0), 200), (Some(10.0), 3, Some(Severity::Warning)));
        assert_eq!(forecast(Some(100.0), 200), (Some(2.0), 17, Some(Severity::Critical)));
        assert_eq!(forecast(Some(2.0), 200), (Some(100.0), 0, None));
        assert_eq!([forecast(Some(-9.0), 200), forecast(None, 200)], [(None, 0, None); 2]);
        assert_eq!(forecast(None, 70), (None, 0, Some(Severity::Warning)));
    }
}
