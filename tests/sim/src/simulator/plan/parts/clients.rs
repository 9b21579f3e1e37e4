//! Unusual client behaviours. Half of all seeds enable some, using a separate random stream.

use fastrand::Rng;
use kv_core::{settings::Settings, state::sessions::SessionBounds};

use crate::simulator::plan::mix;

/// Unusual behaviours of simulated clients. By default, clients start with the cluster's initial shard map and use the
/// router's normal timeouts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clients {
    /// Whether clients start with a single address and no shard map, and fetch the map on demand.
    pub one_endpoint: bool,
    /// Whether clients start with an outdated shard map, which names the wrong preferred leader for each shard.
    pub old_map: bool,
    /// Whether nodes push newer shard maps to clients along with their responses, as a real server does on a client's
    /// batch request stream.
    pub pushes: bool,
    /// Maximum time that a client waits for the response to one request, in microseconds, or 0 to use the client's
    /// normal timeout.
    pub answer_micros_max: u64,
    /// Maximum time that the network may delay a client request, in microseconds, so that later requests overtake it.
    pub held_micros_max: u64,
    /// Percentage of client requests that are exempt from the extra network delay of up to `held_micros_max`.
    pub prompt_percent: u32,
    /// Percentage of writes that open a new session although the client's current session is still open.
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

/// Randomly lowers the client session limits in `settings`. A third of the seeds lower the limits per shard, and a
/// fifth lower the limits per session. All nodes get the same limits. As in production, clients also respect the limit
/// on a session's in-flight writes.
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
