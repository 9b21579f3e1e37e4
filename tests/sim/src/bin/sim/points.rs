//! `sim --points` and `sim --points-required`: the named points of the core that the runs reached.

use clap::ValueEnum;
use kv_sim::simulator::report::points_reached::{PointCoverage, Required};

use crate::out::print_line;

/// The points that must have been reached.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum RequiredPoints {
    /// Those that each simulated day reaches.
    Day,
    /// All that any run reaches.
    Runs,
}

/// Prints the table on request; returns false if a required point was never reached.
pub(crate) fn report_coverage(reach: &PointCoverage, table: bool, required: Option<RequiredPoints>) -> bool {
    if table {
        print_line(reach);
    }
    let required = required.map(|which| match which {
        RequiredPoints::Day => Required::Day,
        RequiredPoints::Runs => Required::Runs,
    });
    let missing = required.map_or_else(Vec::new, |required| reach.missing(required));
    for point in &missing {
        print_line(format_args!("never reached: {}: {}", point.name(), point.sentence()));
    }
    missing.is_empty()
}
