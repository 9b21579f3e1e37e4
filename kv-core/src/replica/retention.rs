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
        if state.arc().is_none() || state.applied().1 != self.term() || self.machine.awaits_time_estimates() {
            return None;
        }
        Retention::of(cx.settings, self.size.bytes).due_trim(&state.header().deletions, self.machine.time(cx))
    }
}
