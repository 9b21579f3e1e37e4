//! How the cluster is operated, drawn from a random stream of its own.

use fastrand::Rng;

use crate::simulator::plan::mix;

/// How the operation of this run's cluster differs from the default: one, three or five nodes, synchronous writes, no
/// planned stops, and all nodes return in the quiet phase.
#[derive(Clone, Copy, Debug, Default)]
pub struct OperationsPlan {
    /// Whether writes are asynchronous by default.
    pub async_by_default: bool,
    /// How many nodes an operator stops in a simulated minute; they transfer their leaderships first.
    pub stops: f64,
    /// The most nodes that stay away in the quiet phase until the others have served everything.
    pub away: u64,
    /// Whether absent nodes are cut off; otherwise they are without power.
    pub away_cut_off: bool,
}

impl OperationsPlan {
    /// Draws these choices.
    pub(crate) fn draw(seed: u64, nodes: u64) -> Self {
        let mut rng = Rng::with_seed(mix(seed, "operated"));
        let async_by_default = rng.u32(..6) == 0;
        let stops = if rng.u32(..4) == 0 { 1.0 + 6.0 * rng.f64() } else { 0.0 };
        let away = if rng.u32(..5) == 0 { rng.u64(1..=2) } else { 0 };
        let away_cut_off = rng.bool();
        Self { async_by_default, stops, away: away.min(nodes.saturating_sub(1) / 2), away_cut_off }
    }
}

/// Replaces the number of nodes that was drawn, in some seeds.
pub(crate) fn draw_nodes(seed: u64, nodes: u64) -> u64 {
    let mut rng = Rng::with_seed(mix(seed, "number of nodes"));
    if rng.u32(..12) == 0 { [2, 4, 7][rng.usize(..3)] } else { nodes }
}
