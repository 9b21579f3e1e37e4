//! Random distributions shared by several parts of the simulator.

use fastrand::Rng;

/// Samples an exponential distribution with the given mean.
pub(crate) fn exponential(rng: &mut Rng, mean: f64) -> f64 {
    -mean * (1.0 - rng.f64()).ln()
}

/// Returns a random duration in microseconds. It is exponentially distributed, but at least a millisecond and at most
/// about eight times the mean.
pub(crate) fn draw_duration(rng: &mut Rng, mean_micros: u64) -> u64 {
    let mean = mean_micros as f64;
    exponential(rng, mean).min(8.0 * mean) as u64 + 1_000
}

/// Randomly chooses the next event, and returns the delay until it occurs (in microseconds) and its kind. Each item of
/// `kinds` gives a kind's average number of events per simulated minute. Returns `None` if `kinds` is empty.
pub(crate) fn draw_next_event<K: Copy>(rng: &mut Rng, kinds: &[(K, f64)]) -> Option<(u64, K)> {
    let (first, _) = *kinds.first()?;
    let per_minute: f64 = kinds.iter().map(|(_, per_minute)| per_minute).sum();
    let delay = exponential(rng, 60_000_000.0 / per_minute);
    let mut pick = rng.f64() * per_minute;
    let drawn = kinds.iter().find(|(_, per_minute)| {
        pick -= per_minute;
        pick <= 0.0
    });
    Some((delay as u64 + 1, drawn.map_or(first, |(kind, _)| *kind)))
}
