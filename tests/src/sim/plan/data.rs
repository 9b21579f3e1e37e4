//! Scans, watches, expiry, counters and transactions in a run, drawn from a random stream of their own for a third of the
//! seeds; see [`crate::sim::data`].

use super::Plan;

/// The clients' use of these operations.
#[derive(Clone, Copy, Debug, Default)]
pub struct Data {
    /// How many begin in a simulated second, on average.
    pub operations_per_second: u64,
    /// The number of watches.
    pub watches: usize,
    /// The longest time to live, in milliseconds.
    pub ttl_millis_max: u64,
    /// Percentage of a watch's responses after which it stops reading, or begins again from its token.
    pub interrupted_percent: u32,
}

impl Plan {
    pub(super) fn draw_data(&mut self) {
        let mut rng = self.stream("data");
        if rng.u32(..3) > 0 {
            return;
        }
        self.data = Data {
            operations_per_second: [1, 5, 15][rng.usize(..3)],
            watches: rng.usize(..=2),
            ttl_millis_max: [300, 3_000, 20_000][rng.usize(..3)],
            interrupted_percent: [0, 2, 20][rng.usize(..3)],
        };
        self.settings.watch_history_bytes = [4 << 10, 64 << 10, 64 << 20][rng.usize(..3)];
    }
}
