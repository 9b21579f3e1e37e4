//! Plan parameters for how the cluster is operated, generated from a separate random stream.

use fastrand::Rng;

use crate::simulator::plan::mix;

/// Operational parameters of a simulated cluster. By default, the cluster has one, three or five nodes, writes are
/// synchronous, there are no graceful shutdowns, and all nodes come back once fault injection stops.
#[derive(Clone, Copy, Debug, Default)]
pub struct OperationsPlan {
    /// Whether writes are asynchronous unless the client specifies otherwise.
    pub async_by_default: bool,
    /// Number of nodes that an operator stops gracefully per simulated minute. Each transfers its leaderships first.
    pub stops: f64,
    /// Maximum number of nodes that the simulator keeps unavailable in the final, fault-free phase of a run. They
    /// return once the remaining nodes have served all requests.
    pub away: u64,
    /// How nodes are kept unavailable in the final, fault-free phase of a run: by a network partition if `true`, or by
    /// powering them off if `false`.
    pub away_cut_off: bool,
}

impl OperationsPlan {
    /// Generates the operational parameters for a seed and a cluster of `nodes` nodes.
    pub(crate) fn draw(seed: u64, nodes: u64) -> Self {
        let mut rng = Rng::with_seed(mix(seed, "operated"));
        let async_by_default = rng.u32(..6) == 0;
        let stops = if rng.u32(..4) == 0 { 1.0 + 6.0 * rng.f64() } else { 0.0 };
        let away = if rng.u32(..5) == 0 { rng.u64(1..=2) } else { 0 };
        let away_cut_off = rng.bool();
        Self { async_by_default, stops, away: away.min(nodes.saturating_sub(1) / 2), away_cut_off }
    }
}

/// Returns an unusual cluster size (2, 4 or 7) for one seed in twelve, and `nodes` otherwise.
pub(crate) fn draw_nodes(seed: u64, nodes: u64) -> u64 {
    let mut rng = Rng::with_seed(mix(seed, "number of nodes"));
    if rng.u32(..12) == 0 { [2, 4, 7][rng.usize(..3)] } else { nodes }
}
