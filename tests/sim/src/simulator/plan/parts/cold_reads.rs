//! Runs in which lookups miss, as on data that is larger than memory.

use crate::simulator::plan::Plan;

/// How lookups miss, and how long their fetches take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ColdReads {
    /// Percentage of lookups that miss, unless they were just fetched.
    pub miss_percent: u32,
    /// Percentage of fetches whose bytes are lost before they are used.
    pub lost_percent: u32,
    /// A fetch takes up to so long on a disk that is not slowed.
    pub fetch_micros_max: u64,
}

impl Plan {
    /// Lets a third of the seeds have cold reads.
    pub(crate) fn draw_cold_reads(&mut self) {
        let mut rng = self.stream("cold reads");
        if rng.u32(..3) == 0 {
            let lost_percent = [0, 0, 30, 100][rng.usize(..4)];
            // A page may need many fetches then.
            let fetch_micros_max = if lost_percent == 100 { 500 } else { [200, 5_000, 30_000][rng.usize(..3)] };
            self.cold = ColdReads { miss_percent: [10, 60, 100, 100][rng.usize(..4)], lost_percent, fetch_micros_max };
        }
    }
}
