//! Decides whether a resource's usage levels off.
//!
//! The input is a series of samples, taken under load during the steady stretch. No process restarts in that stretch,
//! so nothing resets a leak. The series is cut into four equal windows:
//!
//! 1. The first window is ignored. Caches, the watch history and the retained backups fill up in it.
//! 2. The *level* of each other window is its median, which hides spikes and the sawtooth of checkpoints and
//!    compactions.
//! 3. Usage *grows* if the last level exceeds the first by more than the tolerance, and also exceeds the middle level
//!    by more than a third of the tolerance. The second condition accepts a cache that fills late, but then stays full.
//!
//! The tolerance is a tenth of the first level, or the resource's own minimum tolerance if that is larger. In a run of
//! an hour, the first and last levels are 20 minutes apart. A leak below one tolerance in that time goes unnoticed, and
//! a large, slow sawtooth can hide a somewhat faster one.

use std::time::Duration;

/// Minimum length of a steady stretch whose growth is checked. In a shorter one, caches are still filling.
pub(crate) const STRETCH_MIN: Duration = Duration::from_mins(13);
/// Number of windows into which a series is cut, including the ignored first one.
const WINDOWS: usize = 4;
/// Minimum number of samples in each window.
const WINDOW_SAMPLES_MIN: usize = 5;

/// The medians of a series' last three windows, oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Levels(pub(crate) [u64; WINDOWS - 1]);

impl Levels {
    /// Computes the levels of `series`. Returns `None` if it has too few samples.
    pub(crate) fn of(series: &[u64]) -> Option<Self> {
        let median = |window: usize| {
            let mut samples = series[series.len() * window / WINDOWS..series.len() * (window + 1) / WINDOWS].to_vec();
            samples.sort_unstable();
            samples[samples.len() / 2]
        };
        (series.len() >= WINDOWS * WINDOW_SAMPLES_MIN).then(|| Self([1, 2, 3].map(median)))
    }

    /// Returns whether usage grew by more than the tolerance, and was still growing at the end.
    pub(crate) fn is_growing(self, tolerance_min: u64) -> bool {
        let [first, middle, last] = self.0;
        let tolerance = tolerance_min.max(first / 10);
        last > first + tolerance && last > middle + tolerance / 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a series of 400 samples with a minimum tolerance of 50.
    fn grows(usage: impl FnMut(u64) -> u64) -> bool {
        Levels::of(&(0..400).map(usage).collect::<Vec<_>>()).unwrap().is_growing(50)
    }

    #[test]
    fn leaks_are_rejected() {
        assert!(grows(|time| 1_000 + time), "a steady leak");
        assert!(grows(|time| time / 3), "a leak from zero");
        assert!(grows(|time| 1_000 + time / 70 * 70), "a leak in steps");
        assert!(grows(|time| 1_000 + 2 * time + time % 30 * 20), "a leak under a larger sawtooth");
        assert!(grows(|time| 1_000 + 2 * time.saturating_sub(250)), "a leak that starts late");
        assert!(grows(|time| 1_000 + (time * 40).min(2_000) + 2 * time), "a leak beside a cache");
        assert!(grows(|time| if time % 100 < 10 { 0 } else { 1_000 + time }), "a leak with brief dips");
        assert!(grows(|time| if time == 150 { 9_000 } else { 1_000 + time }), "a leak after a higher spike");
    }

    #[test]
    fn bounded_usage_is_accepted() {
        let mut random = fastrand::Rng::with_seed(1);
        assert!(!grows(|_| 0), "no usage");
        assert!(!grows(|_| random.u64(900..1_100)), "noise");
        assert!(!grows(|time| (time * 10).min(1_000)), "a cache that fills in the first window");
        assert!(!grows(|time| (time * 4).min(1_000)), "a cache that fills in the third window");
        assert!(!grows(|time| 1_000 + time % 30 * 20), "a sawtooth");
        assert!(!grows(|time| if time > 380 { 9_000 } else { 1_000 }), "a spike at the end");
        assert!(!grows(|time| 1_000 - time), "falling usage");
    }

    #[test]
    fn the_tolerance_is_the_larger_of_the_minimum_and_a_tenth() {
        assert!(!Levels([10, 30, 60]).is_growing(50));
        assert!(Levels([10, 30, 61]).is_growing(50));
        assert!(!Levels([1_000, 1_050, 1_100]).is_growing(50));
        assert!(Levels([1_000, 1_050, 1_101]).is_growing(50));
    }

    #[test]
    fn a_short_series_has_no_levels() {
        assert_eq!(Levels::of(&[1; 19]), None);
        assert_eq!(Levels::of(&[1; 20]), Some(Levels([1; 3])));
    }
}
