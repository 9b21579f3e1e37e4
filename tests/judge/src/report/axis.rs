//! The time axis shared by all charts in a report, with its ticks, shaded faults, and the marker for the final reads.

use super::svg::{line, rect, text};
use crate::{
    checkers::formatting::span,
    history::run::{Run, RunEvent, RunEventData},
};

/// Width of each chart, in pixels.
pub(super) const WIDTH: f64 = 1_056.0;
/// The x coordinate at which the time axis starts. The margin to its left holds labels.
pub(super) const LEFT: f64 = 104.0;
/// The x coordinate of the right edge of the time axis.
pub(super) const END: f64 = WIDTH - 24.0;

/// A horizontal time axis that spans an entire run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Axis {
    pub(super) until_micros: u64,
}

impl Axis {
    pub(super) fn of(until_micros: u64) -> Self {
        Self { until_micros: until_micros.max(1) }
    }

    /// Returns the x coordinate of a timestamp.
    pub(super) fn x(&self, micros: u64) -> f64 {
        LEFT + (END - LEFT) * (micros.min(self.until_micros) as f64 / self.until_micros as f64)
    }

    /// Returns the time at which a fault's bar ends in a chart.
    ///
    /// A fault may have no recorded end time. If kv's own tools recorded the run, this means that the fault was never
    /// healed, so the bar extends to the end of the run. If another program did, the fault is treated as instantaneous.
    pub(super) fn end_micros(&self, run: &Run, fault: &RunEvent) -> u64 {
        let is_own = matches!(run.about.program.as_str(), "chaos" | "check");
        fault.until_micros.unwrap_or(if is_own { self.until_micros } else { fault.from_micros })
    }

    /// Renders vertical grid lines from `top` to `bottom` at round times, each with a time label below it.
    pub(super) fn ticks(&self, top: f64, bottom: f64) -> String {
        let step = self.step_micros();
        let tick = |micros: u64| {
            let x = self.x(micros);
            let label = if micros == 0 { "0".to_owned() } else { round(micros) };
            line("grid", x, top, x, bottom) + &text(x, bottom + 16.0, "middle", "tick", &label)
        };
        (0..=self.until_micros / step).map(|number| tick(number * step)).collect()
    }

    /// Returns a round tick interval that divides the axis into about ten parts.
    fn step_micros(&self) -> u64 {
        let decades = (0..12).flat_map(|decade| [1, 2, 5].map(|step| step * 10_u64.pow(decade)));
        decades.into_iter().find(|step| self.until_micros / step <= 12).unwrap_or(u64::MAX)
    }

    /// Renders the run's faults as shaded bands from `top` to `bottom`, and a vertical line where the final reads
    /// start.
    pub(super) fn bands(&self, run: &Run, top: f64, bottom: f64) -> String {
        let mut svg = String::new();
        for event in &run.events {
            let from = self.x(event.from_micros);
            match event.what {
                RunEventData::Fault { .. } => {
                    let to = self.x(self.end_micros(run, event));
                    svg += &rect("band", from, top, (to - from).max(1.5), bottom - top, "");
                }
                RunEventData::FinalReads { .. } => svg += &line("end", from, top, from, bottom),
                RunEventData::Leader { .. } | RunEventData::Note(_) => {}
            }
        }
        svg
    }
}

/// Formats a round duration compactly for use as a tick label.
fn round(micros: u64) -> String {
    match micros {
        _ if micros.is_multiple_of(60_000_000) => format!("{} min", micros / 60_000_000),
        _ if micros.is_multiple_of(1_000_000) => format!("{} s", micros / 1_000_000),
        _ if micros >= 1_000_000 => format!("{:.1} s", micros as f64 / 1e6),
        _ => span(micros).replace(".0 ", " "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_few() {
        for (until, step) in
            [(1, 1), (950, 100), (3_000_000, 500_000), (120_000_000, 10_000_000), (3_600_000_000, 500_000_000)]
        {
            assert_eq!(Axis::of(until).step_micros(), step);
        }
        assert_eq!(
            [500, 20_000, 500_000, 1_500_000, 2_000_000, 120_000_000].map(round),
            ["500 us", "20 ms", "500 ms", "1.5 s", "2 s", "2 min"]
        );
        assert_eq!((Axis::of(10).x(0), Axis::of(10).x(10), Axis::of(10).x(99)), (LEFT, END, END));
    }
}
