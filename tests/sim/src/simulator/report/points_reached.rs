//! Tracks which of the core's coverage points ([`kv_core::points`]) the runs reach, and defines which ones they must
//! reach.
//!
//! A point that no run reaches marks untested behaviour. Either the seeds aren't aggressive enough, or the code has
//! become unreachable. A long run therefore fails for every such point. No point is exempt, and each falls into one of
//! three groups:
//!
//! - Points that are reached many times in every simulated day. [`Required::Day`] requires these.
//! - [`RARE`] points, which one day may miss but a longer campaign must reach. [`Required::Runs`] requires both groups.
//! - Points that are covered [`ELSEWHERE`]: by a golden script, usually because the limit that triggers the point is
//!   too large for a run, or by another test. One test runs those scripts and fails if any of them misses its point.
//!   The other tests assert their own coverage.
//!
//! `sim --points` prints how often the runs reached each point, and `sim --points-required` fails if a required point
//! was never reached.

use std::fmt;

use kv_core::points::{Counts, Point};

use super::Report;

/// Coverage points (marked code branches) that are too rare to require in one day of simulated time, but that a
/// campaign of many simulated days must reach.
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

/// Coverage points that random runs almost never reach, each with the golden script or test that covers it instead.
pub const ELSEWHERE: &[(Point, CoveringTest)] = &[
    (Point::CameTooLate, CoveringTest::Test("kv-core/src/node/tests/clock.rs")),
    // No simulated build is old enough to write format 1.
    (Point::ChainOfTwoFormats, CoveringTest::Test("tests/sim/tests/sim/checkpoint/compression.rs")),
    (Point::CommandsCut, CoveringTest::Test("kv-core/src/node/tests/cut.rs")),
    // Groups are open for milliseconds, so a random cut or a `Decide` on the counter's shard seldom meets one.
    (Point::CutHadAPartialSum, CoveringTest::Test("kv-core/src/state/tests/groups.rs")),
    (Point::DecideJoinedAGroup, CoveringTest::Test("kv-core/src/state/tests/groups.rs")),
    // A random run has too few keys with a TTL to fill an expiry batch.
    (Point::ExpiryContinued, CoveringTest::Test("kv-core/src/node/tests/expiry.rs")),
    // A major compaction needs at least 4 MiB of data, which is more than a random run has.
    (Point::CompactionForAFullDisk, CoveringTest::Test("tests/sim/tests/sim/checkpoint/compaction_headroom.rs")),
    // Only a recovery leaves a shard with records outside its arc.
    (Point::LeftoversDiscarded, CoveringTest::Test("tests/sim/tests/sim/seeds.rs")),
    // A replica reorders the chunks before it passes them to the checkpoint thread.
    (Point::PieceElsewhere, CoveringTest::Test("tests/sim/tests/sim/checkpoint/install.rs")),
    (Point::ProposedTooMuch, CoveringTest::Script("refusal_too_much_undecided")),
    // Only one run in 10,000 reaches this point, which is too rare for a campaign to rely on.
    (Point::RecordNotAdopted, CoveringTest::Script("founding_a_record_for_a_lost_disk")),
    (Point::RefusedForArc, CoveringTest::Script("refusal_wrong_arc")),
    (Point::SessionFull, CoveringTest::Script("session_has_a_bound_of_open_writes")),
    // Locks are held for milliseconds, so a random split seldom meets a shared one.
    (Point::SplitMovedCounterGroup, CoveringTest::Test("kv-core/src/state/tests/groups.rs")),
    (Point::SplitMovedSharedLock, CoveringTest::Test("kv-core/src/state/tests/dropped.rs")),
    (Point::SplitMovedRangeLock, CoveringTest::Test("kv-core/src/state/tests/range_locks.rs")),
    (Point::TermFromEntries, CoveringTest::Test("kv-core/src/node/tests/lost_hard_state.rs")),
    (Point::TimeoutNowWhileInstalling, CoveringTest::Script("install_it_must_not_campaign")),
];

/// The golden script or test that covers a coverage point which random runs don't reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CoveringTest {
    /// The golden script with this name in `tests/sim/scripts`.
    Script(&'static str),
    /// A test in the file at this path, relative to the workspace root.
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

/// The set of coverage points that a batch of simulator runs is required to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Required {
    /// The coverage points that random runs reliably reach within one day of simulated time.
    Day,
    /// All coverage points that random runs reach, including the rare ones.
    Runs,
}

impl Required {
    /// Returns whether `point` is in the required set.
    #[must_use]
    pub fn includes(self, point: Point) -> bool {
        match self {
            Self::Day => !RARE.contains(&point) && covering_test(point).is_none(),
            Self::Runs => covering_test(point).is_none(),
        }
    }
}

/// Returns the golden script or test that covers `point`, or `None` if random runs are expected to reach it.
#[must_use]
pub fn covering_test(point: Point) -> Option<CoveringTest> {
    ELSEWHERE.iter().find(|(other, _)| *other == point).map(|(_, elsewhere)| *elsewhere)
}

/// Aggregated statistics on the coverage points reached by a batch of runs.
#[derive(Clone, Debug, Default)]
pub struct PointCoverage {
    runs: u64,
    times: Counts,
    /// For each coverage point, the number of runs that reached it and the seed of the first such run.
    seeds: Vec<(u64, u64)>,
}

impl PointCoverage {
    /// Adds the coverage point counts from a run's report.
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

    /// Returns the required coverage points that no run reached.
    #[must_use]
    pub fn missing(&self, required: Required) -> Vec<Point> {
        let never = |point: &&Point| self.times.of(**point) == 0 && required.includes(**point);
        Point::ALL.iter().filter(never).copied().collect()
    }
}

/// Prints a table of coverage points, starting with those that were never reached, followed by the others from rarest
/// to most common.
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
    fn unreached_points_are_reported_as_missing_and_listed_first() {
        let plan = Plan::draw(1, Options { sim_secs: Some(5), light: true });
        let (report, _) = run(plan, Trace::new(None));
        let mut coverage = PointCoverage::default();
        coverage.add(&report);
        coverage.add(&report);
        assert!(
            coverage.missing(Required::Day).contains(&Point::CorruptLogRefused),
            "nothing is damaged in a light run"
        );
        let reached = Point::LeaderTransferToPreferredLeader;
        let count = report.points.of(reached);
        assert_eq!(count > 0, !coverage.missing(Required::Runs).contains(&reached));
        let table = coverage.to_string();
        let rows: Vec<&str> = table.lines().skip(1).collect();
        assert_eq!(rows.len(), Point::COUNT);
        assert!(rows[0].contains("never") || rows[0].contains(" - "), "{}", rows[0]);
        for point in Point::ALL {
            let row = rows.iter().find(|row| row.split(' ').next() == Some(point.name())).unwrap();
            let printed: Option<u64> = row.split_whitespace().nth(1).unwrap().parse().ok();
            assert_eq!(printed.unwrap_or(0), 2 * report.points.of(*point), "{row}");
        }
    }
}
