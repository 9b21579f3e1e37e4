//! The ways in which clients are awkward, drawn from a random stream of their own for half of the seeds.

use fastrand::Rng;
use kv_core::{settings::Settings, state::sessions::SessionBounds};

use crate::simulator::plan::mix;

/// The differences from clients that know the cluster's first map and wait patiently.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clients {
    /// Clients begin with one address and no map, and ask for a map when they need one.
    pub one_endpoint: bool,
    /// Clients begin with an old map, in which shards have other owners.
    pub old_map: bool,
    /// Nodes push newer maps with their answers, as on the batch stream.
    pub pushes: bool,
    /// Clients wait no longer than this for an answer, in microseconds; 0 for as long as the router says.
    pub answer_micros_max: u64,
    /// The network may hold a request back for up to this long, in microseconds, so that later ones overtake it.
    pub held_micros_max: u64,
    /// Percentage of requests that are never held back.
    pub prompt_percent: u32,
    /// Percentage of writes that begin a new session though the old one is still open.
    pub churn_percent: u32,
}

impl Clients {
    pub(crate) fn draw(seed: u64) -> Self {
        let mut rng = Rng::with_seed(mix(seed, "awkward clients"));
        if rng.bool() {
            return Self::default();
        }
        Self {
            one_endpoint: rng.bool(),
            old_map: rng.bool(),
            pushes: rng.bool(),
            answer_micros_max: [0, 5_000, 30_000, 200_000][rng.usize(..4)],
            held_micros_max: [0, 20_000, 1_500_000][rng.usize(..3)],
            prompt_percent: 0,
            churn_percent: [0, 5, 30][rng.usize(..3)],
        }
    }
}

/// Draws small bounds for all sessions of a shard, for a third of the seeds, and for a single session, for a fifth.
/// They are the same on all nodes. As in production, the bound on a session's open writes also holds for the client.
pub(crate) fn draw_session_bounds(seed: u64, mut settings: Settings) -> Settings {
    let mut sizes = Rng::with_seed(mix(seed, "session sizes"));
    if sizes.u32(..5) == 0 {
        let bounds = &mut settings.session_bounds;
        bounds.open_max = sizes.usize(2..=16);
        bounds.outcome_bytes_max = [40, 150, 1_000][sizes.usize(..3)];
    }
    let mut rng = Rng::with_seed(mix(seed, "session bounds"));
    if rng.u32(..3) > 0 {
        return settings;
    }
    let sessions_max = rng.usize(1..=8);
    let bytes_max = [300, 2_000, 64 * 1024][rng.usize(..3)];
    let session_bounds = SessionBounds { sessions_max, bytes_max, ..settings.session_bounds };
    Settings { session_bounds, ..settings }
}
