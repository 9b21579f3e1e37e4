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

use crate::{
    model::{
        range::successor,
        ring,
        types::{Key, LogTime},
    },
    state::{
        memtable::tables::{Memtables, Tree},
        record::{
            RecordKey, SPACE_DEADLINES, StateHeader,
            codec::{deadline_key, deadline_of_key},
        },
    },
    storage::disk::{Span, StoreError},
};

/// A leader of keys with deadlines notes the time in the log after at most so many microseconds without. A crash of all
/// replicas loses the time since the last note.
pub const NOTE_MICROS: u64 = 60_000_000;
/// The same for a key that is nearly due.
const NOTE_MICROS_LEAST: u64 = 1_000_000;
/// Between the two, such a crash costs the first key one part in so many of the time that it has left.
const NOTE_PARTS: u64 = 30;
/// Most keys that expire in one entry. An expiry has as many if no writes have set deadlines since the last one.
pub(crate) const EXPIRY_KEYS_MAX: usize = 256;
/// An expiry takes one more key for each deadline that writes have set since the last one, up to so many more. So it
/// outruns the writes even where a commit takes long.
const EXTRA_KEYS_MAX: usize = 2_048;
/// Bytes of work that one search for due keys may take.
const SEARCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Where the search for due keys begins. It only saves work, and is in no digest.
#[derive(Clone, Debug)]
pub(crate) struct Deadlines {
    /// No row of a deadline in the arc is below this key; `None` if there is none.
    first_row: Option<RecordKey>,
    /// The rows that were added since the last search.
    added_rows: usize,
}

impl Deadlines {
    /// For a state whose first row is not known: it was loaded, or its arc has grown.
    pub(crate) fn unknown(header: &StateHeader) -> Self {
        // A shard gets its time with its first deadline.
        let may_have_rows = header.time > LogTime(0);
        Self { first_row: may_have_rows.then(|| RecordKey::from_slice(&[SPACE_DEADLINES])), added_rows: 0 }
    }

    /// Whether keys may have deadlines.
    pub(crate) fn any(&self) -> bool {
        self.first_row.is_some()
    }

    /// Whether the leader has to note the time in the log.
    pub(crate) fn is_note_due(&self, header: &StateHeader, now: LogTime) -> bool {
        let Some(first) = &self.first_row else { return false };
        let left = deadline_of_key(first).map_or(u64::MAX, |(deadline, _)| deadline.0.saturating_sub(now.0));
        now.0.saturating_sub(header.time.0) >= (left / NOTE_PARTS).clamp(NOTE_MICROS_LEAST, NOTE_MICROS)
    }

    /// The first keys that are due at this time, with their deadlines. The work is bounded, so it may find none
    /// although some are due; the next call goes on from there.
    pub(crate) fn due(
        &mut self,
        header: &StateHeader,
        memtables: &mut Memtables,
        tree: &Tree<'_>,
        now: LogTime,
    ) -> Result<Vec<(LogTime, Key)>, StoreError> {
        let mut budget = SEARCH_BYTES_MAX;

        // The first row may be gone long before its deadline. So before the leader notes the time for that row, the
        // search checks that it is still there.
        let is_doubted = self.is_note_due(header, now);

        let count_max = EXPIRY_KEYS_MAX + self.added_rows.min(EXTRA_KEYS_MAX);
        let mut next = self.first_row.clone();
        let mut due = Vec::new();

        // A walk may find few rows, because deleted ones count for its bound.
        while let Some(from) = &next
            && (is_doubted || deadline_of_key(from).is_none_or(|(deadline, _)| deadline <= now))
            && due.len() < count_max
            && memtables.order(&mut budget)
            && budget > 0
        {
            let span = Span {
                from,
                to: &[SPACE_DEADLINES + 1],
                reverse: false,
                count_max,
                bytes_max: usize::MAX,
                shares_buffers: false,
            };
            let walked = memtables.walk(tree, &span)?;
            budget = budget.saturating_sub(walked.cost);

            // The rows of a split child stay here for a while, but only the child may expire their keys.
            let is_own = |name: &[u8]| header.arc.is_some_and(|arc| arc.contains(ring::position(name)));
            let rows = walked.records.iter().filter_map(|(row, _)| {
                let (deadline, name) = deadline_of_key(row).filter(|(_, name)| is_own(name))?;
                Some((deadline, Key::new(row.slice_ref(name)).ok()?))
            });
            let rows: Vec<_> = rows.collect();

            next = walked.last.map(|last| successor(&last)[..].into());
            // The next search begins at the first own row, even if that is due. The row stays until its expiry is
            // applied, and the proposal may be lost.
            if due.is_empty() {
                self.first_row = rows.first().map(|(deadline, key)| deadline_key(*deadline, key)).or(next.clone());
            }

            // Rows are ordered by deadline, so the first one that is not due ends the search.
            next = next.filter(|_| rows.last().is_none_or(|(deadline, _)| *deadline <= now));
            due.extend(rows.into_iter().filter(|(deadline, _)| *deadline <= now));
        }

        self.added_rows = 0;
        due.truncate(count_max);
        debug_assert!(
            due.iter().all(|(deadline, _)| *deadline <= now),
            "no key is proposed for expiry before its deadline"
        );
        Ok(due)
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
