//! The leader's policy for [deletion rows](crate::state::record::deletions): when to close a slice, and which slices to
//! forget. Only the leader's decisions are in the log, so the policy can change without a feature level.
//!
//! A shard that has rows trims 24 times per retention period. Each trim also records the shard's time, so a restart of
//! all replicas delays forgetting by at most that interval. A row lives for the retention plus up to two intervals,
//! unless the rows exceed their budget.

use super::Replica;
use crate::{
    model::{
        command::Command,
        level::Level,
        types::{LogTime, Revision},
    },
    state::record::deletions::Deletions,
    turn::{Context, settings::Settings},
};

/// Number of trims per retention period, while a shard has deletion rows.
const TRIMS_PER_RETENTION: u64 = 24;
/// A slice is closed early once it has the budget divided by this number.
const SLICES_PER_BUDGET: u64 = 8;
/// The default budget of a shard's deletion rows in bytes, unless the shard is large.
const BUDGET_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// The default budget of a large shard's deletion rows, as a percentage of its data.
const BUDGET_PERCENT: u64 = 5;

/// The limits on the age and size of one shard's deletion rows.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retention {
    micros: u64,
    bytes: u64,
}

impl Retention {
    pub(super) fn of(settings: &Settings, data_bytes: u64) -> Self {
        let bytes = match settings.catch_up_bytes {
            0 => BUDGET_BYTES_MIN.max(data_bytes / 100 * BUDGET_PERCENT),
            set => set,
        };
        Self { micros: settings.catch_up_hours.saturating_mul(settings.catch_up_hour_micros), bytes }
    }

    /// Returns whether the budget, rather than the retention period, limits how far back a watch can catch up.
    pub(super) fn is_cut_short(self, deletions: &Deletions, now: LogTime) -> bool {
        deletions.horizon > Revision(0)
            && deletions.window_micros(now) < self.micros
            && deletions.bytes() > self.bytes / 2
    }

    /// Returns the trim that is due at the shard's time `now`, if any.
    fn due_trim(self, deletions: &Deletions, now: LogTime) -> Option<Command> {
        let is_off = self.micros == 0;
        let age = |time: LogTime| now.0.saturating_sub(time.0);
        let mut bytes = deletions.bytes();
        let is_due = is_off != deletions.is_off
            || (!is_off && deletions.is_undated())
            || (bytes > 0 && age(deletions.trimmed_at) >= self.micros / TRIMS_PER_RETENTION)
            || deletions.open_bytes > self.bytes / SLICES_PER_BUDGET
            || bytes > self.bytes;
        if !is_due {
            return None;
        }

        let mut horizon = deletions.horizon;
        for slice in &deletions.slices {
            if bytes <= self.bytes && age(slice.time) < self.micros {
                break;
            }
            bytes = bytes.saturating_sub(slice.bytes);
            horizon = slice.last;
        }
        Some(Command::TrimDeletions { horizon, is_off })
    }
}

impl Replica {
    /// Returns the `TrimDeletions` command that this replica should propose now, if any.
    pub(crate) fn due_trim(&self, cx: &Context<'_>) -> Option<Command> {
        let state = self.state().filter(|state| self.leads() && state.level() >= Level::CATCH_UPS)?;
        // The command's entry carries the shard's time, which only an up-to-date leader may write.
        let may_write_time =
            state.applied().1 == self.term() && !self.machine.is_disputed() && !self.machine.awaits_time_estimates();
        if state.arc().is_none() || !may_write_time {
            return None;
        }
        Retention::of(cx.settings, self.size.bytes).due_trim(&state.header().deletions, self.machine.time(cx))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::record::deletions::Slice;

    const RETENTION: Retention = Retention { micros: 2_400, bytes: 800 };

    /// Returns three slices of `bytes` each, which were closed at the times 100, 200 and 300.
    fn three_slices(bytes: u64) -> Deletions {
        let slice = |number: u64| Slice { last: Revision(10 * number), bytes, time: LogTime(100 * number) };
        Deletions { slices: (1..=3).map(slice).collect(), trimmed_at: LogTime(300), ..Deletions::default() }
    }

    fn trim(horizon: u64, is_off: bool) -> Command {
        Command::TrimDeletions { horizon: Revision(horizon), is_off }
    }

    #[test]
    fn a_shard_without_rows_never_trims() {
        assert_eq!(RETENTION.due_trim(&Deletions::default(), LogTime(1_000_000)), None);
    }

    #[test]
    fn a_slice_is_closed_by_age_or_by_size() {
        let open = |open_bytes| Deletions { open_bytes, ..three_slices(10) };
        assert_eq!(RETENTION.due_trim(&open(100), LogTime(399)), None);
        assert_eq!(RETENTION.due_trim(&open(100), LogTime(400)), Some(trim(0, false)));
        assert_eq!(RETENTION.due_trim(&open(101), LogTime(300)), Some(trim(0, false)));
    }

    #[test]
    fn only_slices_beyond_the_retention_or_the_budget_are_forgotten() {
        assert_eq!(RETENTION.due_trim(&three_slices(10), LogTime(2_499)), Some(trim(0, false)));
        assert_eq!(RETENTION.due_trim(&three_slices(10), LogTime(2_600)), Some(trim(20, false)));
        assert_eq!(RETENTION.due_trim(&three_slices(400), LogTime(300)), Some(trim(10, false)));
    }

    #[test]
    fn turning_the_retention_off_or_on_takes_one_trim() {
        let off = Retention { micros: 0, ..RETENTION };
        let without_rows = Deletions { horizon: Revision(30), is_off: true, ..Deletions::default() };
        assert_eq!(off.due_trim(&three_slices(10), LogTime(300)), Some(trim(30, true)));
        assert_eq!(off.due_trim(&without_rows, LogTime(9_000)), None);
        assert_eq!(RETENTION.due_trim(&without_rows, LogTime(9_000)), Some(trim(30, false)));
    }

    #[test]
    fn the_automatic_budget_grows_with_the_data() {
        assert_eq!(Retention::of(&Settings::default(), 0).bytes, 16 << 20);
        assert_eq!(Retention::of(&Settings::default(), 1_000_000_000).bytes, 50_000_000);
    }
}
