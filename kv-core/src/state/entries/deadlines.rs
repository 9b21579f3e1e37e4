//! Keys with deadlines: the shard's time, the order by deadline, and expiry.
//!
//! A deadline stands in its entry's record. A second record, its *row*, has deadline and key in its own key, so that
//! rows are in the order in which keys are due. Rows are part of the state like all records: digests cover them, and
//! checkpoints and splits carry them. So nothing has to rebuild the order, and a row that a key index has lost does not
//! go unnoticed.
//!
//! A put without a time to live does not read the old record, and leaves its row behind. That row goes when it is due.
//!
//! Invariant: a key is gone when an entry says so, never because a clock does. That entry deletes a key only if it
//! still has the deadline that the leader saw, and the shard's time has reached it.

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

/// A leader of keys with deadlines notes the time in the log after at most so many microseconds without. A crash of all
/// replicas loses the time since the last note.
pub const TIME_RECORD_INTERVAL_MICROS_MAX: u64 = 60_000_000;
/// The same for a key that is nearly due.
const TIME_RECORD_INTERVAL_MICROS_MIN: u64 = 1_000_000;
/// Between the two, such a crash costs the first key one part in so many of the time that it has left.
const TIME_RECORD_INTERVAL_DIVISOR: u64 = 30;

/// Where the search for due keys begins. It only saves work, and is in no digest.
#[derive(Clone, Debug)]
pub(crate) struct Deadlines {
    /// No row of a deadline in the arc is below this key, except in the backlogs; `None` if there is no other.
    pub(super) first_row: Option<RecordKey>,
    pub(super) backlogs: [Option<Backlog>; BacklogKind::ALL.len()],
    /// The rows that were added since the last search.
    pub(super) added_rows: usize,
}

impl Deadlines {
    /// For a state whose first row is not known: it was loaded, or its arc has grown.
    pub(crate) fn unknown(header: &StateHeader) -> Self {
        // A shard gets its time with its first deadline.
        let may_have_rows = header.time > LogTime(0);
        Self {
            first_row: may_have_rows.then(|| RecordKey::from_slice(&[SPACE_DEADLINES])),
            backlogs: Default::default(),
            added_rows: 0,
        }
    }

    /// Whether keys may have deadlines.
    pub(crate) fn any(&self) -> bool {
        self.first_row.is_some() || self.backlogs.iter().any(Option::is_some)
    }

    /// Whether the leader has to note the time in the log.
    pub(crate) fn is_time_record_due(&self, header: &StateHeader, now: LogTime) -> bool {
        let passed = self.backlogs.iter().flatten().map(|backlog| &backlog.first_row);
        let Some(first) = passed.chain(&self.first_row).min() else { return false };
        let left = deadline_of_key(first).map_or(u64::MAX, |(deadline, _)| deadline.0.saturating_sub(now.0));
        now.0.saturating_sub(header.time.0)
            >= (left / TIME_RECORD_INTERVAL_DIVISOR)
                .clamp(TIME_RECORD_INTERVAL_MICROS_MIN, TIME_RECORD_INTERVAL_MICROS_MAX)
    }

    /// Replaces the row of a key.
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
