//! Measures how long callers had to wait, and finds errors that the client's retries should have masked.
//!
//! kv-client retries a call until its deadline, so a fault that ends before the deadline may add latency, but must not
//! cause an error.

use std::{fmt, time::Duration};

use kv_core::error::ErrorKind;
use kv_judge::history::{Answer, Operation};

use crate::workloads::Workload;

/// Deadline for workload calls when `--patient` is given.
pub(super) const LONG_DEADLINE: Duration = Duration::from_secs(10);
/// A failed call counts as having timed out if it ran for at least this fraction of its deadline.
const DEADLINE_SHARE: f64 = 0.9;

/// The longest delays that clients experienced during a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LongestWaits {
    /// Latency of the slowest successful call.
    call: Duration,
    /// Longest gap between two consecutive acknowledged writes, across all clients.
    write_gap: Duration,
}

impl LongestWaits {
    pub(crate) fn of(operations: &[Operation]) -> Self {
        let done =
            operations.iter().filter(|operation| !matches!(operation.answer(), None | Some(Answer::Failed { .. })));
        let is_write = |answer: &Answer| matches!(answer, Answer::Written { .. } | Answer::Accepted { .. });
        let writes = operations.iter().filter(|operation| operation.answer().is_some_and(is_write));
        let mut moments: Vec<_> = writes.filter_map(ended).collect();
        moments.sort_unstable();
        let silence = moments.array_windows().map(|[a, b]| b - a).max().unwrap_or_default();
        Self { call: done.filter_map(took).max().unwrap_or_default(), write_gap: Duration::from_micros(silence) }
    }
}

impl fmt::Display for LongestWaits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let call = self.call.as_secs_f64();
        let silence = self.write_gap.as_secs_f64();
        write!(f, "{call:.3} s for a call that succeeded, {silence:.3} s without any acknowledged write")
    }
}

/// Finds calls that failed before the deadline `time`, or for a reason other than a timeout. Returns a message that
/// gives the number of such calls and describes the first, or `None` if there are none.
pub(crate) fn find_early_failures(operations: &[Operation], time: Duration) -> Option<String> {
    let failed: Vec<_> = operations.iter().filter(|operation| has_failed_early(operation, time)).collect();
    failed.first().map(|first| format!("{} calls failed though they had {time:?}, first {first}", failed.len()))
}

fn has_failed_early(operation: &Operation, time: Duration) -> bool {
    let Some(Answer::Failed { kind, .. }) = operation.answer() else { return false };
    let has_short_deadline =
        operation.call.key().is_some_and(|key| key.as_str().split('/').next() == Some(Workload::Sessions.name()));
    let is_of_time = matches!(kind, ErrorKind::Timeout | ErrorKind::NoQuorum)
        && took(operation).is_some_and(|took| took >= time.mul_f64(DEADLINE_SHARE));
    // A failed condition is a normal response.
    !(has_short_deadline || is_of_time || *kind == ErrorKind::Conflict)
}

fn ended(operation: &Operation) -> Option<u64> {
    operation.completed.as_ref().map(|(at, _)| at.micros)
}

fn took(operation: &Operation) -> Option<Duration> {
    Some(Duration::from_micros(ended(operation)?.saturating_sub(operation.invoked.micros)))
}

#[cfg(test)]
mod tests {
    use kv_judge::history::History;

    use super::*;

    fn operations(text: &str) -> Vec<Operation> {
        text.parse::<History>().unwrap().operations().to_vec()
    }

    #[test]
    fn a_call_with_a_long_deadline_may_only_fail_by_timeout() {
        let ten = Duration::from_secs(10);
        let with_answer = |answer: &str| {
            find_early_failures(&operations(&format!("0 c1 1@0 get mix/0/1 linearizable => {answer}\n")), ten).is_some()
        };
        assert!(!with_answer("2@9500000 failed Timeout NotApplied"));
        assert!(with_answer("2@5000000 failed Timeout NotApplied"));
        assert!(with_answer("2@9500000 failed Overloaded NotApplied"));
        assert!(!with_answer("2@5000000 failed Conflict NotApplied current:1"));
        assert!(
            find_early_failures(
                &operations("0 c1 1@0 get sessions/0/1 linearizable => 2@50 failed Timeout NotApplied\n"),
                ten
            )
            .is_none()
        );
    }

    #[test]
    fn the_longest_waits_are_found() {
        let text = "0 c1 1@0 put k a sync => 2@1000 written 1 absent\n1 c1 3@2000 put k b sync => 4@9000 written 2 absent\n\
                    2 c1 5@9000 get k linearizable => 6@99000 failed Timeout NotApplied\n";
        let waits = LongestWaits::of(&operations(text));
        assert_eq!(waits, LongestWaits { call: Duration::from_millis(7), write_gap: Duration::from_millis(8) });
    }
}
