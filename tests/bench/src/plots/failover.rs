//! Plots put latency over time during a leader fault, with one panel per fault and one line per system.

use kv_judge::report::svg::{Scale, dot, horizontal_grid, line, short, text};

use super::{Plot, class, polyline};
use crate::{
    fault::{Fault, HEALTHY, INTERVAL, TIMELINE},
    kind::Kind,
    results::Series,
};

const WIDTH: f64 = 1_056.0;
const HEIGHT: f64 = 340.0;
const LEFT: f64 = 56.0;
const RIGHT: f64 = 24.0;
const TOP: f64 = 72.0;
const BOTTOM: f64 = HEIGHT - 48.0;
/// Horizontal gap between adjacent panels, in pixels.
const GAP: f64 = 28.0;

/// Draws the failover plot from the latency timelines in `series`.
pub(super) fn plot(series: &[Series]) -> Plot {
    let timelines = Fault::ALL.map(|fault| Kind::ALL.into_iter().filter_map(move |kind| median(series, fault, kind)));
    let latencies: Vec<_> = timelines.iter().cloned().flatten().flat_map(|timeline| timeline.runs.clone()).collect();

    let y = Scale::of(latencies, BOTTOM, TOP);
    let all_seconds: f64 = Fault::ALL.into_iter().map(seconds).sum();
    let second = (WIDTH - LEFT - RIGHT - 2.0 * GAP) / all_seconds;
    let mut svg = text(16.0, 26.0, "start", "title", "The longest put of each 100 ms, in ms");
    svg += &horizontal_grid(&y, LEFT, WIDTH - RIGHT);
    svg += &text(WIDTH - RIGHT, HEIGHT - 12.0, "end", "tick", "seconds since the fault");

    let mut left = LEFT;
    for (fault, timelines) in Fault::ALL.into_iter().zip(timelines) {
        svg += &axis(fault, left, second);
        for timeline in timelines {
            svg += &curve(timeline, left, second, &y);
        }
        left += seconds(fault) * second + GAP;
    }
    Plot { width: WIDTH, height: HEIGHT, shapes: svg }
}

/// Returns the duration of a fault's timeline in seconds, including the healthy period before the fault.
fn seconds(fault: Fault) -> f64 {
    (HEALTHY + fault.duration()).as_secs_f64()
}

/// Returns the timeline of the median run for a fault and system, ranking the runs by their highest put latency.
fn median(series: &[Series], fault: Fault, kind: Kind) -> Option<&Series> {
    let is_it =
        |series: &&Series| series.figure == TIMELINE && series.workload == fault.name() && series.system == kind;
    let mut runs: Vec<_> = series.iter().filter(is_it).collect();
    runs.sort_by(|one, other| peak(one).1.total_cmp(&peak(other).1));
    runs.get(runs.len().saturating_sub(1) / 2).copied()
}

/// Returns the index of the timeline bucket with the highest latency, and that latency in milliseconds.
fn peak(timeline: &Series) -> (usize, f64) {
    timeline.runs.iter().copied().enumerate().max_by(|one, other| one.1.total_cmp(&other.1)).unwrap_or_default()
}

/// Draws the title and time axis of one fault's plot panel, with a labelled grid line for each second since the fault.
/// `second` is the width of one second in pixels.
fn axis(fault: Fault, left: f64, second: f64) -> String {
    let onset = left + HEALTHY.as_secs_f64() * second;
    let mut svg = text(onset, TOP - 12.0, "middle", "name", fault.name());
    for after in 0..=fault.duration().as_secs() {
        let x = onset + after as f64 * second;
        svg += &line("grid", x, TOP, x, BOTTOM);
        svg += &text(x, BOTTOM + 16.0, "middle", "tick", &after.to_string());
    }
    svg
}

/// Draws one system's latency line, with a dot at its peak.
fn curve(timeline: &Series, left: f64, second: f64, y: &Scale) -> String {
    let x = |interval: usize| left + (interval as f64 + 0.5) * INTERVAL.as_secs_f64() * second;
    let points = timeline.runs.iter().enumerate().map(|(interval, ms)| (x(interval), y.at(*ms)));

    let (interval, ms) = peak(timeline);
    let says = format!("{}: {} ms", timeline.system.name(), short(ms));
    polyline(timeline.system, points) + &dot(class(timeline.system), x(interval), y.at(ms), &says)
}
