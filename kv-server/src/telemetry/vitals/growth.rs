//! Estimates the growth of the cluster's data from a single node.
//!
//! Free space fluctuates with compactions, and a node's data size jumps when replicas move. But hashing spreads keys
//! evenly, so the node's bytes divided by its fraction of the hash ring estimate the cluster's total, regardless of
//! which shards it holds.

use std::{collections::VecDeque, time::Instant};

use kv_core::{node::ShardStatus, shard_map::ShardMap};

/// Minimum number of samples needed for a growth estimate, which is half an hour's worth. Up to a day's worth is kept.
const SAMPLES_MIN: usize = 30;
const SAMPLES_MAX: usize = 24 * 60;

/// Per-minute estimates of the cluster's data size, oldest first, from which its growth rate is computed.
#[derive(Default)]
pub(super) struct Growth(VecDeque<(Instant, f64)>);

/// Estimates the size in bytes of one copy of all the cluster's data by extrapolating from the local replicas. Only
/// live replicas that are in the shard map and not being split are used. Returns `None` if there are none.
pub(super) fn cluster_bytes(replicas: &[ShardStatus], map: &ShardMap) -> Option<f64> {
    let sized = replicas.iter().filter(|own| own.live && !map.members.is_splitting(own.shard)).filter_map(|own| {
        let arc = map.row(own.shard).filter(|row| row.replicas.iter().any(|place| place.replica == own.replica))?.arc?;
        Some((own.data_bytes as f64, (arc.last.0 - arc.first.0).max(1) as f64 / u64::MAX as f64))
    });
    sized.reduce(|all, one| (all.0 + one.0, all.1 + one.1)).map(|(bytes, part)| bytes / part)
}

impl Growth {
    pub(super) fn record(&mut self, bytes: f64, now: Instant) {
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((now, bytes));
    }

    /// Returns the data growth in bytes per day and the length of the measurement period in seconds, or `None` if there
    /// are too few samples.
    ///
    /// The sizes at the start and end of the period are each the median of five samples. This filters out the outdated
    /// size that a shard briefly reports after a split.
    pub(super) fn per_day(&self) -> Option<(f64, u64)> {
        let end = |first: usize| {
            let mut five: Vec<_> = self.0.range(first..first + 5).map(|(_, bytes)| *bytes).collect();
            five.sort_by(f64::total_cmp);
            (self.0[first + 2].0, five[2])
        };
        let ((began, before), (ended, after)) =
            (self.0.len() >= SAMPLES_MIN).then(|| (end(0), end(self.0.len() - 5)))?;
        let measured = self.0.back()?.0 - self.0.front()?.0;
        Some(((after - before) * 86_400.0 / (ended - began).as_secs_f64(), measured.as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn growth_covers_the_last_day_and_ignores_an_outlier() {
        let after = |minutes: u32, bytes: fn(u32) -> u32| {
            let mut growth = Growth::default();
            let began = Instant::now();
            (0..minutes)
                .for_each(|minute| growth.record(bytes(minute).into(), began + Duration::from_mins(1) * minute));
            growth.per_day().map(|(bytes, _)| bytes)
        };
        assert_eq!(
            [29, 30, 5_000].map(|minutes| after(minutes, |minute| minute)),
            [None, Some(1_440.0), Some(1_440.0)]
        );
        assert_eq!(after(40, |minute| if minute >= 38 { 900 } else { 600 }), Some(0.0));
        assert_eq!(after(2_000, |minute| minute.min(500)), Some(0.0));
    }
}
