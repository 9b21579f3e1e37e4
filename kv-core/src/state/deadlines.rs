//! Keys with deadlines: the shard's time, the order by deadline, and expiry.
//!
//! A deadline stands in its entry's record. A second record, its *row*, has deadline and key in its own key, so that rows are
//! in the order in which keys are due. Rows are part of the state like all records: digests cover them, and checkpoints and
//! splits carry them. So nothing has to rebuild the order, and a row that a key index has lost does not go unnoticed.
//!
//! A put without a time to live does not read the old record, and leaves its row behind. That row goes when it is due.
//!
//! Invariant: a key is gone when an entry says so, never because a clock does. That entry deletes a key only if it still has
//! the deadline that the leader saw, and the shard's time has reached it.

use super::{
    ShardState, Tree,
    codec::{Stored, deadline_key, deadline_of_key},
    record::{RecordKey, SPACE_DEADLINES},
};
use crate::{
    model::{
        command::{CommandOutcome, Lifetime},
        level::Level,
        range::successor,
        ring,
        types::{Key, LogTime, Revision, Ttl},
    },
    storage::disk::{Span, StateStore, StoreError},
};

/// A leader of keys with deadlines notes the time in the log after at most so many microseconds without. A crash of all replicas
/// loses the time since the last note.
pub const NOTE_MICROS: u64 = 60_000_000;
/// The same for a key that is nearly due.
const NOTE_MICROS_LEAST: u64 = 1_000_000;
/// Between the two, such a crash costs the first key one part in so many of the time that it has left.
const NOTE_PARTS: u64 = 30;
/// Most keys of one expiry. A leader proposes one a tick, so a shard deletes up to 5,120 keys a second.
const EXPIRY_KEYS_MAX: usize = 256;
/// Bytes of work that one search for due keys may take.
const SEARCH_BYTES_MAX: usize = 4 * 1024 * 1024;

impl ShardState {
    /// The shard's time, as the last entry with one has set it.
    #[must_use]
    pub fn time(&self) -> LogTime {
        self.header.time
    }

    /// Whether keys may have deadlines.
    #[must_use]
    pub fn has_deadlines(&self) -> bool {
        self.first_row.is_some()
    }

    /// Whether the leader has to note the time in the log.
    #[must_use]
    pub fn is_note_due(&self, now: LogTime) -> bool {
        let Some(first) = &self.first_row else { return false };
        let left = deadline_of_key(first).map_or(u64::MAX, |(deadline, _)| deadline.0.saturating_sub(now.0));
        now.0.saturating_sub(self.header.time.0) >= (left / NOTE_PARTS).clamp(NOTE_MICROS_LEAST, NOTE_MICROS)
    }

    /// The first keys that are due at this time, with their deadlines. The work is bounded, so it may find none although some
    /// are due; the next call goes on from there.
    ///
    /// # Errors
    /// If the key index fails.
    pub fn due<S: StateStore>(&mut self, tree: &Tree<'_, S>, now: LogTime) -> Result<Vec<(LogTime, Key)>, StoreError> {
        let mut budget = SEARCH_BYTES_MAX;
        // The first row may be gone long before its deadline. Then no time has to be noted for it.
        let is_doubted = self.is_note_due(now);
        let count_max = EXPIRY_KEYS_MAX;
        let (mut next, mut due) = (self.first_row.clone(), Vec::new());
        // A walk may find few rows, because deleted ones count for its bound.
        while let Some(from) = &next
            && (is_doubted || deadline_of_key(from).is_none_or(|(deadline, _)| deadline <= now))
            && due.len() < count_max
            && self.tables.order(&mut budget)
            && budget > 0
        {
            let span = Span { from, to: &[SPACE_DEADLINES + 1], reverse: false, count_max, bytes_max: usize::MAX };
            let walked = self.tables.walk(tree, &span)?;
            budget = budget.saturating_sub(walked.cost);
            let is_own = |name: &[u8]| self.header.arc.is_some_and(|arc| arc.contains(ring::position(name)));
            let rows = walked.records.iter().filter_map(|(row, _)| {
                let (deadline, name) = deadline_of_key(row).filter(|(_, name)| is_own(name))?;
                Some((deadline, Key::new(row.slice_ref(name)).ok()?))
            });
            let rows: Vec<_> = rows.collect();
            next = walked.last.map(|last| successor(&last)[..].into());
            if due.is_empty() {
                self.first_row = rows.first().map(|(deadline, key)| deadline_key(*deadline, key)).or(next.clone());
            }
            next = next.filter(|_| rows.last().is_none_or(|(deadline, _)| *deadline <= now));
            due.extend(rows.into_iter().filter(|(deadline, _)| *deadline <= now));
        }
        due.truncate(count_max);
        Ok(due)
    }

    /// Forgets where the first row is: the state was loaded, or its arc has grown.
    pub(super) fn search_rows_anew(&mut self) {
        let may_have_rows = self.header.time > LogTime(0);
        self.first_row = may_have_rows.then(|| RecordKey::from_slice(&[SPACE_DEADLINES]));
    }

    /// The deadline of a key that gets this time to live now.
    pub(super) fn deadline_after(&self, ttl: Ttl) -> LogTime {
        LogTime(self.header.time.0.saturating_add(ttl.millis() * 1_000))
    }

    /// The deadline after a put, of a key that had the deadline `held`.
    pub(super) fn deadline_of(&self, lifetime: Lifetime, held: Option<LogTime>) -> Option<LogTime> {
        match lifetime {
            Lifetime::Forever => None,
            Lifetime::For(ttl) => Some(self.deadline_after(ttl)),
            Lifetime::Kept => held,
        }
    }

    /// Replaces the row of a key.
    #[inline]
    pub(super) fn move_row(&mut self, key: &Key, old: Option<LogTime>, new: Option<LogTime>) {
        if let Some(old) = old.filter(|_| old != new) {
            self.tables.active.set(&deadline_key(old, key), None);
        }
        if let Some(new) = new.filter(|_| old != new) {
            let row = deadline_key(new, key);
            self.tables.active.set(&row, Some(&[]));
            if self.first_row.as_ref().is_none_or(|first| row < *first) {
                self.first_row = Some(row);
            }
        }
    }

    pub(super) fn set_time(&mut self, time: LogTime) -> CommandOutcome {
        if self.header.arc.is_none() || self.header.level < Level::MEMBERS {
            return CommandOutcome::Misplaced;
        }
        self.header.time = self.header.time.max(time);
        CommandOutcome::Timed
    }

    pub(super) fn expire<S: StateStore>(
        &mut self,
        tree: &Tree<'_, S>,
        due: &[(LogTime, Key)],
    ) -> Result<CommandOutcome, StoreError> {
        let mut revisions = Vec::with_capacity(due.len());
        for (deadline, key) in due {
            // A transaction may rely on a key that it has locked. The row stays, so the key is due again afterwards.
            let is_locked = self.lock_of(key).is_some();
            if *deadline > self.header.time || !self.owns(key) || is_locked {
                revisions.push(Revision(0));
                continue;
            }
            // A write may have given the key another deadline since the leader saw this one.
            let is_due = |stored: &Stored| stored.deadline == Some(*deadline);
            let old = self.read(tree, key)?.filter(is_due);
            point!(KeyExpired if old.is_some());
            point!(ExpiryOvertaken if old.is_none());
            self.move_row(key, Some(*deadline), None);
            revisions.push(self.delete(key, old.as_ref()));
        }
        Ok(CommandOutcome::Expired(revisions))
    }
}
