//! Measures the CPU utilization of the event loop thread, as a fraction of one core.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use kv_core::io::Input;

use crate::support::clock;

/// Interval between samples of the thread's CPU time.
const PERIOD: Duration = Duration::from_secs(1);
/// Number of CPU time samples to keep, which together span one minute.
const READINGS_MAX: usize = 61;

/// Tracks the CPU time used by the event loop thread over the last minute.
#[derive(Default)]
pub(super) struct BusyMeter {
    /// Samples of the thread's cumulative CPU time, each with the instant it was taken, oldest first.
    readings: VecDeque<(Instant, Duration)>,
}

impl BusyMeter {
    /// Samples the event loop thread's CPU time once per second, and returns an `Input` that reports the utilization to
    /// the kv-core `Node`. Must be called on that thread at every tick.
    pub(super) fn tick(&mut self) -> Option<Input> {
        let now = Instant::now();
        if self.readings.back().is_some_and(|(last, _)| now - *last < PERIOD) {
            return None;
        }
        self.record(now, clock::cpu())
    }

    fn record(&mut self, now: Instant, used: Duration) -> Option<Input> {
        if self.readings.len() == READINGS_MAX {
            self.readings.pop_front();
        }
        self.readings.push_back((now, used));

        let share = self.share_since(self.readings.len().checked_sub(2)?)?;
        Some(Input::CpuUsage { thousandths: (share * 1_000.0) as u32 })
    }

    /// Returns the CPU utilization over the last minute. Returns 0 during the first minute, when the thread is also
    /// busy starting the node.
    pub(super) fn share_of_minute(&self) -> f64 {
        self.share_since(0).filter(|_| self.readings.len() == READINGS_MAX).unwrap_or(0.0)
    }

    fn share_since(&self, reading: usize) -> Option<f64> {
        let (began, used_before) = *self.readings.get(reading)?;
        let (ended, used) = *self.readings.back()?;
        (ended > began).then(|| used.saturating_sub(used_before).div_duration_f64(ended - began))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn the_core_gets_the_last_seconds_usage_and_the_doctor_the_last_minutes() {
        let mut meter = BusyMeter::default();
        let began = Instant::now();
        assert!(meter.record(began, Duration::ZERO).is_none());

        // Half a core for 90 seconds, then a whole one for 30.
        let mut used = Duration::ZERO;
        for second in 1..=120 {
            let expected = if second <= 90 { 500 } else { 1_000 };
            used += Duration::from_millis(expected.into());
            let reported = meter.record(began + PERIOD * second, used);
            assert_matches!(reported, Some(Input::CpuUsage { thousandths }) if thousandths == expected);
            assert_eq!(meter.share_of_minute() > 0.0, second >= 60);
        }
        assert_eq!(meter.share_of_minute(), 0.75);
    }
}
