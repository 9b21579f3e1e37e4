//! Random draws that several parts of the simulator make in the same way.

use fastrand::Rng;

/// Draws from an exponential distribution with this mean.
pub(crate) fn exponential(rng: &mut Rng, mean: f64) -> f64 {
    -mean * (1.0 - rng.f64()).ln()
}

/// Draws how long something lasts, in microseconds: exponentially distributed, but at least a millisecond and at most
/// about eight times the mean.
pub(crate) fn draw_duration(rng: &mut Rng, mean_micros: u64) -> u64 {
    let mean = mean_micros as f64;
    exponential(rng, mean).min(8.0 * mean) as u64 + 1_000
}

/// Draws the next of several kinds of events, and the time until it happens, in microseconds. Each kind comes with the
/// average number of its events in a simulated minute. `None` if there are no kinds.
pub(crate) fn draw_next_event<K: Copy>(rng: &mut Rng, kinds: &[(K, f64)]) -> Option<(u64, K)> {
    let (first, _) = *kinds.first()?;
    let often: f64 = kinds.iter().map(|(_, often)| often).sum();
    let delay = exponential(rng, 60_000_000.0 / often);
    let mut pick = rng.f64() * often;
    let drawn = kinds.iter().find(|(_, often)| {
        pick -= often;
        pick <= 0.0
    });
    Some((delay as u64 + 1, drawn.map_or(first, |(kind, _)| *kind)))
}
