//! Rate-limits repeated log messages.

use std::sync::Mutex;

use kv_core::types::Time;

use crate::support::{clock, locks::lock};

/// Minimum interval between two log messages of the same kind, in microseconds.
const INTERVAL_MICROS: u64 = 1_000_000;

/// Limits one kind of log message to at most one per second.
#[derive(Debug, Default)]
pub(crate) struct LogRateLimit {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last: Option<Time>,
    suppressed: u64,
}

impl LogRateLimit {
    /// Checks whether a message may be logged now. If so, returns the number of messages suppressed since the last one.
    /// Returns `None` if the last one was logged less than a second ago.
    pub(crate) fn check(&self) -> Option<u64> {
        self.at(clock::now())
    }

    fn at(&self, now: Time) -> Option<u64> {
        let mut state = lock(&self.state);
        if state.last.is_some_and(|last| now.micros_since(last) < INTERVAL_MICROS) {
            state.suppressed += 1;
            return None;
        }
        state.last = Some(now);
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_allows_one_message_a_second_and_counts_the_others() {
        let log_limit = LogRateLimit::default();
        let at: Vec<_> = [1, 2, 1_000_000, 1_000_001, 1_000_002, 9_000_000].map(|now| log_limit.at(Time(now))).to_vec();
        assert_eq!(at, [Some(0), None, None, Some(2), None, Some(1)]);
    }
}
