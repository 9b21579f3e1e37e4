//! Expiry delay is bounded (specific to kv): no matter what clients do, a key expires soon after its deadline.
//!
//! A shard's clock stops while it has no quorum, so this is only checked in runs that always keep a quorum.

use std::collections::BTreeMap;

use kv_core::types::{Key, LogTime};

use crate::invariants::model::Deadline;

/// The name under which late key expiries are reported.
pub const NAME: &str = "expiry is late by a bounded time";
/// Maximum delay between a key's deadline and its expiry in a run without faults, in microseconds.
pub const LATE_MICROS_MAX: u64 = 2_000_000;

/// Checks that keys expire soon after their deadlines. Deadlines are on a shard's clock, so the checker converts each
/// one to simulated time.
#[derive(Debug, Default)]
pub struct LatenessChecker {
    due_micros: BTreeMap<(LogTime, Key), u64>,
}

impl LatenessChecker {
    /// Checks all pending expiry deadlines at simulated time `micros`. Each deadline is converted to simulated time
    /// once, when it is first observed, so a stalled shard clock doesn't excuse a late expiry.
    ///
    /// # Errors
    /// Fails if a deadline is overdue by more than `late_micros_max`.
    pub fn check(&mut self, micros: u64, deadlines: &[Deadline<'_>], late_micros_max: u64) -> Result<(), String> {
        let known = std::mem::take(&mut self.due_micros);
        for deadline in deadlines {
            let row = (deadline.at, deadline.key.clone());
            let left_micros = deadline.at.0.saturating_sub(deadline.shard_time.0);
            let due_micros = known.get(&row).copied().unwrap_or(micros + left_micros);

            if micros > due_micros + late_micros_max {
                return Err(format!("{:?} is still there {} us after its deadline", deadline.key, micros - due_micros));
            }
            self.due_micros.insert(row, due_micros);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_late_even_if_its_shards_clock_is_stalled() {
        let key = Key::new("k").unwrap();
        let deadlines = [Deadline { key: &key, at: LogTime(50), shard_time: LogTime(20) }];
        let mut lateness = LatenessChecker::default();

        assert_eq!(lateness.check(1_000, &deadlines, 5), Ok(()));
        assert_eq!(lateness.check(1_035, &deadlines, 5), Ok(()));
        lateness.check(1_036, &deadlines, 5).expect_err("it is late");
    }
}
