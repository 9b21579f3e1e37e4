//! The points of the core ([`kv_core::points`]) that runs reach, and those that they must reach.
//!
//! A point that no run reaches is a rule that no run tests. Either the seeds are too tame, or no path leads to the
//! point any more. A long run therefore fails for each of them. There are three kinds, and none is exempt:
//!
//! - Points that every simulated day reaches again and again. [`Required::Day`] asks for these.
//! - [`RARE`] points, which a day may miss but a campaign must not. [`Required::Runs`] asks for both kinds.
//! - Points that are reached [`ELSEWHERE`]: by a golden script, mostly because the bound behind the point is too large
//!   for a run, or by another test. A test runs these scripts and fails if one does not reach its point; the other
//!   tests assert that themselves.
//!
//! `sim --points` prints how often the runs reached each point, and `sim --points-required` fails if a required one was
//! never reached.

use std::fmt;

use kv_core::points::{Counts, Point};

use super::Report;

/// Points that a simulated day reaches seldom or never, but a campaign of many days does.
pub const RARE: &[Point] = &[
    Point::AsyncWaitedForAFullSession,
    Point::AsyncWaitedForCommands,
    Point::AsyncWaitedForTwo,
    Point::DeltasCompacted,
    Point::LocalFileCorrupt,
    Point::LeaderTransferLogFull,
    Point::LogKeptLongEnough,
    Point::LogWrittenToShrink,
    Point::MapConfirmedByTwo,
    Point::CompactionAbandoned,
    Point::OfferWhileInstalling,
    Point::RefusedForLogFiles,
    Point::SegmentHalfMade,
    Point::SegmentOpenedAtStart,
    Point::StagingLeftTooLong,
    Point::StreamResumed,
    Point::StreamTooLong,
    Point::TimeoutWhileInstalling,
];

/// Points that hardly any run reaches, each with the script or test that does.
pub const ELSEWHERE: &[(Point, CoveringTest)] = &[
    (Point::CameTooLate, CoveringTest::Test("kv-core/src/node/tests/clock.rs")),
    (Point::CommandsCut, CoveringTest::Test("kv-core/src/node/tests/cut.rs")),
    // A drawn run has too few keys with deadlines to fill an expiry.
    (Point::ExpiryContinued, CoveringTest::Test("kv-core/src/node/tests/expiry.rs")),
    // No base merge is due for less than 4 MiB, and a drawn run has less data than that.
    (Point::CompactionForAFullDisk, CoveringTest::Test("tests/sim/tests/sim/checkpoint/compaction_headroom.rs")),
    // A replica puts the pieces in order before the checkpoint thread gets them.
    (Point::PieceElsewhere, CoveringTest::Test("tests/sim/tests/sim/checkpoint/install.rs")),
    (Point::ProposedTooMuch, CoveringTest::Script("refusal_too_much_undecided")),
    // One run in 10,000 comes here: too few for a campaign to be sure of it.
    (Point::RecordNotAdopted, CoveringTest::Script("founding_a_record_for_a_lost_disk")),
    (Point::RefusedForArc, CoveringTest::Script("refusal_stale_epoch_and_wrong_arc")),
    (Point::RefusedForEpoch, CoveringTest::Script("refusal_stale_epoch_and_wrong_arc")),
    (Point::SessionFull, CoveringTest::Script("session_has_a_bound_of_open_writes")),
    (Point::TermFromEntries, CoveringTest::Test("kv-core/src/node/tests/lost_hard_state.rs")),
    (Point::TimeoutNowWhileInstalling, CoveringTest::Script("install_it_must_not_campaign")),
];

/// The place where a point is reached that no run reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CoveringTest {
    /// The script of this name in `tests/sim/scripts`.
    Script(&'static str),
    /// A test in this file of the workspace.
    Test(&'static str),
}

impl fmt::Display for CoveringTest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Script(name) => write!(f, "script {name}"),
            Self::Test(path) => write!(f, "test {path}"),
        }
    }
}

/// The points that must have been reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Required {
    /// Those that each simulated day reaches.
    Day,
    /// All that runs reach.
    Runs,
}

impl Required {
    /// Whether this point must have been reached.
    #[must_use]
    pub fn includes(self, point: Point) -> bool {
        match self {
            Self::Day => !RARE.contains(&point) && covering_test(point).is_none(),
            Self::Runs => covering_test(point).is_none(),
        }
    }
}

/// The script or test that reaches a point, if no run does.
#[must_use]
pub fn covering_test(point: Point) -> Option<CoveringTest> {
    ELSEWHERE.iter().find(|(other, _)| *other == point).map(|(_, elsewhere)| *elsewhere)
}

/// The points that a number of runs reached.
#[derive(Clone, Debug, Default)]
pub struct PointCoverage {
    runs: u64,
    times: Counts,
    /// For each point: the number of runs that reached it, and the seed of the first.
    seeds: Vec<(u64, u64)>,
}

impl PointCoverage {
    /// Adds a run.
    pub fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.times.add(&report.points);
        self.seeds.resize(Point::COUNT, (0, 0));
        for (point, (runs, first)) in Point::ALL.iter().zip(&mut self.seeds) {
            if report.points.of(*point) > 0 {
                *first = if *runs == 0 { report.plan.seed } else { *first };
                *runs += 1;
            }
        }
    }

    /// The required points that were never reached.
    #[must_use]
    pub fn missing(&self, required: Required) -> Vec<Point> {
        let never = |point: &&Point| self.times.of(**point) == 0 && required.includes(**point);
        Point::ALL.iter().filter(never).copied().collect()
    }
}

/// Prints a table with the points that were never reached at the top, then the others from the rarest on.
impl fmt::Display for PointCoverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let of = |point: Point| self.seeds.get(point as usize).copied().unwrap_or_default();
        let mut points = Point::ALL.to_vec();
        points.sort_by_key(|point| (of(*point).0, self.times.of(*point)));

        write!(
            f,
            "{:<26} {:>10} {:>6} {:>9}  what happened, in {} runs",
            "point", "times", "runs", "first", self.runs
        )?;
        for point in points {
            let name = point.name();
            let sentence = point.sentence();
            let (runs, first) = of(point);
            match (self.times.of(point), covering_test(point)) {
                (0, None) => write!(f, "\n{name:<26} {:>10} {:>6} {:>9}  {sentence}", "never", "", "")?,
                (0, Some(elsewhere)) => {
                    write!(f, "\n{name:<26} {:>10} {:>6} {:>9}  {sentence} ({elsewhere})", "-", "", "")?;
                }
                (times, _) => write!(f, "\n{name:<26} {times:>10} {runs:>6} {first:>9}  {sentence}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulator::{
        plan::{Options, Plan},
        report::trace::Trace,
        run,
    };

    #[test]
    fn what_no_run_came_to_is_missing_and_told_first() {
        let plan = Plan::draw(1, Options { sim_secs: Some(5), light: true });
        let (report, _) = run(plan, Trace::new(None));
        let mut reach = PointCoverage::default();
        reach.add(&report);
        reach.add(&report);
        assert!(reach.missing(Required::Day).contains(&Point::CorruptLogRefused), "nothing is damaged in a light run");
        let reached = Point::LeaderTransferToPreferredLeader;
        let count = report.points.of(reached);
        assert_eq!(count > 0, !reach.missing(Required::Runs).contains(&reached));
        let table = reach.to_string();
        let rows: Vec<&str> = table.lines().skip(1).collect();
        assert_eq!(rows.len(), Point::COUNT);
        assert!(rows[0].contains("never") || rows[0].contains(" - "), "{}", rows[0]);
        for point in Point::ALL {
            let row = rows.iter().find(|row| row.split(' ').next() == Some(point.name())).unwrap();
            let told: Option<u64> = row.split_whitespace().nth(1).unwrap().parse().ok();
            assert_eq!(told.unwrap_or(0), 2 * report.points.of(*point), "{row}");
        }
    }
}
