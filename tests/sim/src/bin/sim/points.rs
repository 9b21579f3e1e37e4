//! `sim --points` and `sim --points-required`: reports which of the core's coverage points the runs reached.

use clap::ValueEnum;
use kv_sim::simulator::report::points_reached::{PointCoverage, Required};

use crate::out::print_line;

/// Selects which coverage points the runs must reach.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum RequiredPoints {
    /// The coverage points that one day of simulated time should reach.
    Day,
    /// All coverage points that randomly generated simulation runs can reach, including the rare points.
    Runs,
}

/// Lists the required coverage points (instrumented branches) that were never reached, and returns `true` if there are
/// none. If `table` is set, first prints the full coverage table.
pub(crate) fn report_coverage(coverage: &PointCoverage, table: bool, required: Option<RequiredPoints>) -> bool {
    if table {
        print_line(coverage);
    }
    let required = required.map(|which| match which {
        RequiredPoints::Day => Required::Day,
        RequiredPoints::Runs => Required::Runs,
    });
    let missing = required.map_or_default(|required| coverage.missing(required));
    for point in &missing {
        print_line(format_args!("never reached: {}: {}", point.name(), point.sentence()));
    }
    missing.is_empty()
}
