//! Plots the throughput and p99 latency of overwrites over time, with one panel per metric and one line per system.
//! Each line concatenates the measurement windows of all rounds.

use kv_judge::report::svg::{Scale, horizontal_grid, line, text};

use super::{Plot, polyline};
use crate::{
    results::{P99_TIMELINE, RATE_TIMELINE, Results},
    workload::{LOW_RATE, OVERWRITE, Workload},
};

const WIDTH: f64 = 1_056.0;
const LEFT: f64 = 56.0;
const RIGHT: f64 = WIDTH - 24.0;
/// Height of a panel in pixels, including its title (`TITLE`) and its time axis (`AXIS`).
const PANEL: f64 = 240.0;
const TITLE: f64 = 40.0;
const AXIS: f64 = 28.0;

const PANELS: [(&str, &Workload, &str); 3] = [
    ("Overwrites per second", &OVERWRITE, RATE_TIMELINE),
    ("p99 latency of these overwrites, ms", &OVERWRITE, P99_TIMELINE),
    ("p99 latency at 2,000 overwrites a second, ms", &LOW_RATE, P99_TIMELINE),
];

/// Draws the plot of overwrite throughput and p99 latency over time.
pub(super) fn plot(results: &Results) -> Plot {
    let mut shapes = String::new();
    let mut top = 0.0;
    for (title, workload, figure) in PANELS {
        shapes += &text(16.0, top + 26.0, "start", "title", title);
        shapes += &panel(results, workload, figure, top + TITLE, top + PANEL - AXIS);
        top += PANEL;
    }
    Plot { width: WIDTH, height: top, shapes }
}

fn panel(results: &Results, workload: &Workload, figure: &str, top: f64, bottom: f64) -> String {
    let timeline = |&kind| Some((kind, results.runs(workload.name, kind, figure)?));
    let timelines: Vec<_> = workload.systems.iter().filter_map(timeline).collect();
    let Some(secs) = timelines.iter().map(|(_, values)| values.len()).max() else {
        return text(LEFT, top + 16.0, "start", "name", "not measured");
    };

    let x = |second: f64| LEFT + (RIGHT - LEFT) * second / secs as f64;
    let y = Scale::of(timelines.iter().flat_map(|(_, values)| values.iter().copied()), bottom, top);
    let mut svg = horizontal_grid(&y, LEFT, RIGHT);
    for second in (0..=secs).step_by(secs.div_ceil(12)) {
        let at = x(second as f64);
        svg += &line("grid", at, top, at, bottom);
        svg += &text(at, bottom + 16.0, "middle", "tick", &format!("{second} s"));
    }

    for (kind, values) in timelines {
        svg += &polyline(kind, values.iter().enumerate().map(|(second, value)| (x(second as f64 + 0.5), y.at(*value))));
    }
    svg
}
