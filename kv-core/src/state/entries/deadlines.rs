//! Keys with a TTL: the shard's time, the index by deadline, and expiry.
//!
//! A key's deadline is stored in its entry's record. A second record, the deadline *row*, is keyed by the deadline and
//! the key, so that rows sort in expiry order. Rows are part of the state like any other record: digests cover them,
//! and checkpoints and splits include them. The order therefore never has to be rebuilt, and a row that the key index
//! loses doesn't go unnoticed.
//!
//! A put without a TTL doesn't read the existing record, and so leaves any existing row behind. That row is removed
//! when it becomes due.
//!
//! Invariant: a key is only removed by a log entry, never directly by a clock. That entry only deletes the key if it
//! still has the deadline that the leader saw, and the shard's time has reached that deadline.

use super::due::{Backlog, BacklogKind};
use crate::{
    model::types::{Key, LogTime},
    state::{
        memtable::tables::Memtables,
        record::{
            RecordKey, SPACE_DEADLINES, StateHeader,
            codec::{deadline_key, deadline_of_key},
        },
    },
};

/// Maximum interval in microseconds at which a leader records the shard's TTL clock in the Raft log while any key has a
/// TTL. If all replicas crash, the clock resumes from the last recorded value.
pub const TIME_RECORD_INTERVAL_MICROS_MAX: u64 = 60_000_000;
/// Minimum interval in microseconds at which a leader records the shard's TTL clock in the Raft log. The interval is
/// only this short when a key is about to expire.
const TIME_RECORD_INTERVAL_MICROS_MIN: u64 = 1_000_000;
/// Determines how often a leader records the shard's TTL clock in the Raft log. The interval is the shortest remaining
/// TTL of any key divided by this value, clamped to the minimum and maximum interval. A crash of all replicas therefore
/// delays that key's expiry by at most this fraction of its remaining TTL.
const TIME_RECORD_INTERVAL_DIVISOR: u64 = 30;

/// Cursors that determine where the search for expired keys starts. They are only an optimization, so they are excluded
/// from the state digest that replicas compare.
#[derive(Clone, Debug)]
pub(crate) struct Deadlines {
    /// Where the next search for expired keys starts in the TTL index, which is sorted by deadline. Any earlier rows
    /// belong to keys whose expiry was deferred, and are tracked in `backlogs`. `None` if the index has no rows other
    /// than those.
    pub(super) first_row: Option<RecordKey>,
    pub(super) backlogs: [Option<Backlog>; BacklogKind::ALL.len()],
    /// Number of rows added to the TTL index since the last search for expired keys.
    pub(super) added_rows: usize,
}

impl Deadlines {
    /// Creates cursors that make the next search for expired keys start at the beginning of the TTL index. Used when
    /// the earliest deadline is unknown, because the state was just loaded or the shard's hash range has grown.
    pub(crate) fn unknown(header: &StateHeader) -> Self {
        // A shard's time is only set once it gets its first key with a TTL, or trims its deletion rows.
        let may_have_rows = header.time > LogTime(0);
        Self {
            first_row: may_have_rows.then(|| RecordKey::from([SPACE_DEADLINES])),
            backlogs: Default::default(),
            added_rows: 0,
        }
    }

    /// Returns whether any key may have a TTL.
    pub(crate) fn any(&self) -> bool {
        self.first_row.is_some() || self.backlogs.iter().any(Option::is_some)
    }

    /// Returns whether the leader should record the shard's time in the Raft log now.
    pub(crate) fn is_time_record_due(&self, header: &StateHeader, now: LogTime) -> bool {
        let passed = self.backlogs.iter().flatten().map(|backlog| &backlog.first_row);
        let Some(first) = passed.chain(&self.first_row).min() else { return false };
        let left = deadline_of_key(first).map_or(u64::MAX, |(deadline, _)| deadline.0.saturating_sub(now.0));
        now.0.saturating_sub(header.time.0)
            >= (left / TIME_RECORD_INTERVAL_DIVISOR)
                .clamp(TIME_RECORD_INTERVAL_MICROS_MIN, TIME_RECORD_INTERVAL_MICROS_MAX)
    }

    /// Updates the TTL index when the expiry deadline of `key` changes from `old` to `new`.
    #[inline]
    pub(crate) fn move_row(
        &mut self,
        memtables: &mut Memtables,
        key: &Key,
        old: Option<LogTime>,
        new: Option<LogTime>,
    ) {
        if let Some(old) = old.filter(|_| old != new) {
            memtables.active.set(&deadline_key(old, key), None);
        }
        if let Some(new) = new.filter(|_| old != new) {
            let row = deadline_key(new, key);
            memtables.active.set(&row, Some(&[]));
            self.added_rows += 1;
            if self.first_row.as_ref().is_none_or(|first| row < *first) {
                self.first_row = Some(row);
            }
        }
    }
}
