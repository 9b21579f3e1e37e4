//! Groups a run's operations into time slices, with outcome counts and latency percentiles for each slice.

use super::axis::Axis;
use crate::{
    checkers::text::outcome_of,
    history::{OperationOutcome, run::Run},
};

/// Number of time slices that a run is divided into. Each slice is a few pixels wide.
const SLICES: u64 = 232;

/// A run's operation statistics, both per time slice and overall.
#[derive(Debug)]
pub(super) struct Slices {
    pub(super) all: Vec<Slice>,
    pub(super) slice_micros: u64,
    latencies: Vec<u64>,
    longest_gap_micros: u64,
}

/// Outcome counts and latency percentiles for the operations that completed in one time slice.
#[derive(Clone, Debug, Default)]
pub(super) struct Slice {
    pub(super) from_micros: u64,
    pub(super) ok: u64,
    pub(super) fail: u64,
    pub(super) unknown: u64,
    pub(super) p50_micros: Option<u64>,
    pub(super) p99_micros: Option<u64>,
}

impl Slices {
    pub(super) fn of(run: &Run, axis: &Axis) -> Self {
        let slice_micros = axis.until_micros.div_ceil(SLICES).max(1);
        let count = axis.until_micros / slice_micros + 1;
        let mut all: Vec<_> =
            (0..count).map(|number| Slice { from_micros: number * slice_micros, ..Slice::default() }).collect();
        let mut spans: Vec<Vec<u64>> = vec![Vec::new(); all.len()];
        let mut answered: Vec<u64> = Vec::new();

        let operations = run.history.operations().iter().map(|operation| {
            (operation.invoked, operation.completed.as_ref().map(|(at, _)| (*at, outcome_of(operation))))
        });
        let transactions = run.transactions.iter().map(|transaction| (transaction.invoked, transaction.completed));
        for (invoked, completed) in operations.chain(transactions) {
            // An operation without a response is counted in the slice where it was invoked.
            let (at, end) = completed.unwrap_or((invoked, OperationOutcome::Info));
            let place = usize::try_from(at.micros / slice_micros).unwrap_or(usize::MAX).min(all.len() - 1);
            match end {
                OperationOutcome::Ok => {
                    all[place].ok += 1;
                    spans[place].push(at.micros.saturating_sub(invoked.micros));
                    answered.push(at.micros);
                }
                OperationOutcome::Fail => all[place].fail += 1,
                OperationOutcome::Info => all[place].unknown += 1,
            }
        }

        for (slice, spans) in all.iter_mut().zip(&mut spans) {
            spans.sort_unstable();
            slice.p50_micros = quantile(spans, 0.5);
            slice.p99_micros = quantile(spans, 0.99);
        }

        let mut latencies: Vec<_> = spans.into_iter().flatten().collect();
        latencies.sort_unstable();
        answered.sort_unstable();
        let longest_gap_micros = answered.array_windows().map(|[a, b]| b - a).max().unwrap_or_default();
        Self { all, slice_micros, latencies, longest_gap_micros }
    }

    /// Returns a latency quantile over all successful operations, in microseconds. `share` is between 0 and 1.
    pub(super) fn quantile(&self, share: f64) -> Option<u64> {
        quantile(&self.latencies, share)
    }

    /// Returns the longest gap between two consecutive successful completions, in microseconds.
    pub(super) fn longest_gap_micros(&self) -> u64 {
        self.longest_gap_micros
    }

    /// Converts a count of operations in one time slice to a rate per second.
    pub(super) fn per_second(&self, count: u64) -> f64 {
        count as f64 * 1e6 / self.slice_micros as f64
    }
}

/// Returns the `share` quantile of values sorted in ascending order, or `None` if there are no values.
fn quantile(ascending: &[u64], share: f64) -> Option<u64> {
    let last = ascending.len().checked_sub(1)?;
    ascending.get(((ascending.len() as f64 * share) as usize).min(last)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::History;

    #[test]
    fn operations_are_counted_where_they_ended() {
        let history: History = "0 c1 1@0 put k a sync => 3@1000 written 1\n\
                                1 c1 4@1000 put k b sync => 5@232000 failed Conflict NotApplied current:1\n\
                                2 c2 2@500 get k linearizable => never\n\
                                3 c1 6@232000 get k linearizable => 7@232000 read 1:a age:0\n"
            .parse()
            .unwrap();
        let slices = Slices::of(&Run { history, ..Run::default() }, &Axis::of(232_000));
        let count = |place: usize| (slices.all[place].ok, slices.all[place].fail, slices.all[place].unknown);
        assert_eq!((slices.all.len(), count(0), count(1), count(232)), (233, (0, 0, 1), (1, 0, 0), (1, 1, 0)));
        assert_eq!((slices.quantile(0.5), slices.quantile(0.0)), (Some(1_000), Some(0)));
        assert_eq!((slices.longest_gap_micros(), slices.per_second(3)), (231_000, 3_000.0));
        assert_eq!(Slices::of(&Run::default(), &Axis::of(0)).quantile(0.5), None);
    }
}
