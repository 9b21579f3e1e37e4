//! Plan parameters for cache misses in key lookups, as happen when the data is larger than memory.

use crate::simulator::plan::Plan;

/// How often simulated key lookups miss the cache, and how long the resulting disk fetches take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ColdReads {
    /// Percentage of key lookups that miss the cache. Lookups of data that was just fetched from disk never miss.
    pub miss_percent: u32,
    /// Percentage of disk fetches whose data is evicted from the cache before it is used.
    pub lost_percent: u32,
    /// Maximum time to fetch data from disk after a cache miss, in microseconds, unless a fault has slowed the disk.
    pub fetch_micros_max: u64,
}

impl Plan {
    /// Enables cache misses in key lookups for a third of the seeds.
    pub(crate) fn draw_cold_reads(&mut self) {
        let mut rng = self.stream("cold reads");
        if rng.u32(..3) == 0 {
            let lost_percent = [0, 0, 30, 100][rng.usize(..4)];
            // If every fetch is evicted, one scan page may need many fetches, so keep them fast.
            let fetch_micros_max = if lost_percent == 100 { 500 } else { [200, 5_000, 30_000][rng.usize(..3)] };
            self.cold = ColdReads { miss_percent: [10, 60, 100, 100][rng.usize(..4)], lost_percent, fetch_micros_max };
        }
    }
}
