//! Expiry is late by a bounded time (ours): whatever clients do, a key goes soon after its deadline.
//!
//! A shard without a majority has no time, so only runs that always keep one are judged.

use std::collections::BTreeMap;

use kv_core::types::{Key, LogTime};

use crate::invariants::model::Deadline;

/// The name of the property.
pub const NAME: &str = "expiry is late by a bounded time";
/// The bound in a run without faults.
pub const LATE_MICROS_MAX: u64 = 2_000_000;

/// The simulated time at which each deadline is due.
#[derive(Debug, Default)]
pub struct LatenessChecker {
    due_micros: BTreeMap<(LogTime, Key), u64>,
}

impl LatenessChecker {
    /// Takes all present deadlines. The first look at a deadline decides when it is due, so a shard whose clock stands
    /// still has no excuse.
    ///
    /// # Errors
    /// If one is too late.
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
    fn a_key_is_late_although_the_clock_of_its_shard_stands_still() {
        let key = Key::new("k").unwrap();
        let deadlines = [Deadline { key: &key, at: LogTime(50), shard_time: LogTime(20) }];
        let mut lateness = LatenessChecker::default();

        assert_eq!(lateness.check(1_000, &deadlines, 5), Ok(()));
        assert_eq!(lateness.check(1_035, &deadlines, 5), Ok(()));
        lateness.check(1_036, &deadlines, 5).expect_err("it is late");
    }
}
