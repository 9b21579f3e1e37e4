//! Draws the README's bar chart, with one panel per metric and one bar per system. Each panel has its own linear scale,
//! which starts at zero.

use kv_judge::report::svg::{rect, text};

use super::{Plot, class};
use crate::{
    kind::Kind,
    manual::rounded,
    results::{MEAN_CPU, PER_SECOND, Results},
    workload::{OVERWRITE, Workload, YCSB_C},
};

/// Width of the column of system names, in pixels.
const NAMES: f64 = 120.0;
/// Width of a panel in pixels, including its longest bar (`BAR_MAX`) and that bar's label.
const PANEL: f64 = 260.0;
const BAR_MAX: f64 = 180.0;
/// Height of the panels' titles, in pixels. Below them, each system has a `ROW` that contains a `BAR`.
const TITLE: f64 = 58.0;
const ROW: f64 = 26.0;
const BAR: f64 = 16.0;

const SYSTEMS: [Kind; 5] = [Kind::Kv, Kind::KvUnary, Kind::Etcd, Kind::Nats, Kind::Valkey];
/// Each panel's title, subtitle, workload and metric.
const PANELS: [(&str, &str, &Workload, &str); 3] = [
    ("Synced overwrites per second", "higher is better", &OVERWRITE, PER_SECOND),
    ("Gets per second", "higher is better; * not linearizable", &YCSB_C, PER_SECOND),
    ("Server CPU per overwrite, µs", "lower is better", &OVERWRITE, MEAN_CPU),
];

/// Draws the bar chart for the systems that have results.
pub(super) fn plot(results: &Results) -> Plot {
    let has_results = |kind: &Kind| results.runs(OVERWRITE.name, *kind, PER_SECOND).is_some();
    let kinds: Vec<_> = SYSTEMS.into_iter().filter(has_results).collect();
    let top = |row: usize| TITLE + ROW * row as f64;

    let mut shapes = String::new();
    for (row, kind) in kinds.iter().enumerate() {
        shapes += &text(NAMES - 10.0, top(row) + 12.0, "end", "name", kind.name());
    }

    for (column, (title, subtitle, workload, figure)) in PANELS.into_iter().enumerate() {
        let left = NAMES + PANEL * column as f64;
        shapes += &text(left, 26.0, "start", "title", title);
        shapes += &text(left, 44.0, "start", "tick", subtitle);

        let median = |kind: &Kind| results.median(workload.name, *kind, figure);
        let highest = kinds.iter().filter_map(median).fold(f64::MIN_POSITIVE, f64::max);
        for (row, kind) in kinds.iter().enumerate() {
            let Some(value) = median(kind) else { continue };
            let width = BAR_MAX * value / highest;
            let may_be_stale = workload.put_percent == 0 && matches!(kind, Kind::Nats | Kind::Valkey);
            let label = rounded(value) + if may_be_stale { " *" } else { "" };
            shapes += &rect(class(*kind), left, top(row), width, BAR, kind.name());
            shapes += &text(left + width + 6.0, top(row) + 12.0, "start", "name", &label);
        }
    }
    Plot { width: NAMES + PANEL * PANELS.len() as f64, height: top(kinds.len()) + 6.0, shapes }
}
