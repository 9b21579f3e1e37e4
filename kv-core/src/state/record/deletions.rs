//! Deletion rows: the names of recently deleted keys, from which a watch catches up on deletes.
//!
//! A delete or expiry writes a small row under the key's name, with the *place* of the change: the shard's revision
//! after it. A later put leaves the row alone, because the record with the higher place wins. Gets and scans never read
//! the rows.
//!
//! The state header has a *horizon*, and the rows at or below it are *forgotten*. Rows count towards neither the digest
//! nor the size of the state, so a compaction drops forgotten rows without tombstones, lookups or log entries. To raise
//! the horizon, the leader needs the rows' ages and sizes. The header keeps those for a few *slices* of the history.
//!
//! Topics and blobs delete keys at a high rate, and their readers don't catch up. Deletes under their prefixes write no
//! rows, and only raise a second horizon.
//!
//! Invariant: every key that was last deleted above its horizon has a row with the place of that delete.

use bytes::Bytes;
use smallvec::SmallVec;

use super::{codec::place_of, header::StateHeader, keys::is_deletion_row};
use crate::model::{
    codec::{CodecError, Reader, put_list, put_u8, put_varint},
    level::Level,
    range::{BLOBS, KeyRange},
    ring,
    topic::TOPICS,
    types::{Generation, Key, LogTime, Revision},
};

/// Maximum number of closed slices. At this limit, the newest slice grows instead.
pub const SLICES_MAX: usize = 64;
/// The prefixes under which deletes write no rows.
const UNRECORDED_PREFIXES: [&str; 2] = [TOPICS, BLOBS];
/// Maximum encoding overhead of a row in a file, in addition to its user key and its value.
const ROW_OVERHEAD_BYTES: usize = 5;

/// The value of a deletion row: the place (varint), its distance from the revision (varint), and 1 for an expiry or 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeletionRow {
    /// The shard's revision after the delete was applied.
    pub place: Revision,
    /// The revision of the delete, which is below `place` for a cross-shard transaction.
    pub revision: Revision,
    /// Whether the key was deleted because its time to live ran out.
    pub is_expiry: bool,
}

impl DeletionRow {
    /// Encodes the row as a record value.
    #[must_use]
    pub fn encode(self) -> SmallVec<u8, 24> {
        let mut out = SmallVec::new();
        put_varint(&mut out, self.place.0);
        put_varint(&mut out, self.place.0.saturating_sub(self.revision.0));
        out.push(u8::from(self.is_expiry));
        out
    }

    /// Decodes a record value written by [`Self::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(bytes);
        let place = reader.varint()?;
        let revision = place.checked_sub(reader.varint()?).ok_or(CodecError("a revision at or below its place"))?;
        let is_expiry = reader.bool()?;
        reader.finish()?;
        Ok(Self { place: Revision(place), revision: Revision(revision), is_expiry })
    }
}

/// A period of a shard's history, whose deletion rows are forgotten together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slice {
    /// The shard's revision when the slice was closed.
    pub last: Revision,
    /// An upper bound on the size of the slice's rows in a file. A key that was deleted twice counts twice.
    pub bytes: u64,
    /// The shard's time when the slice was closed.
    pub time: LogTime,
}

/// The part of a state header that describes the shard's deletion rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deletions {
    /// The place up to which deletes are forgotten. A watch can only catch up from here on.
    pub horizon: Revision,
    /// The shard's time since which all deletes have rows. It is 0 if the horizon was reset, until the next trim.
    pub horizon_time: LogTime,
    /// The place of the last delete under `topics/` or `blobs/`.
    pub unrecorded: Revision,
    /// The closed slices above the horizon, oldest first.
    pub slices: Vec<Slice>,
    /// The size of the rows that were written after the newest closed slice.
    pub open_bytes: u64,
    /// The shard's time at the last trim.
    pub trimmed_at: LogTime,
    /// Whether deletes raise the horizon instead of writing rows.
    pub is_off: bool,
}

impl Deletions {
    /// Returns an upper bound on the size of the rows above the horizon.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.slices.iter().fold(self.open_bytes, |bytes, slice| bytes.saturating_add(slice.bytes))
    }

    /// Returns whether the time of the horizon is unknown, because no trim has followed its reset.
    #[must_use]
    pub fn is_undated(&self) -> bool {
        self.horizon > Revision(0) && self.horizon_time == LogTime(0)
    }

    /// Returns for how many microseconds before the shard's time `now` all deletes have rows.
    #[must_use]
    pub fn window_micros(&self, now: LogTime) -> u64 {
        if self.is_off || self.is_undated() { 0 } else { now.0.saturating_sub(self.horizon_time.0) }
    }

    /// Accounts for a delete of `key` whose row has a value of `value_bytes`. Returns whether the row must be written.
    #[inline]
    pub(crate) fn record(&mut self, key: &Key, place: Revision, value_bytes: usize) -> bool {
        let name = key.as_bytes();
        if UNRECORDED_PREFIXES.iter().any(|prefix| name.starts_with(prefix.as_bytes())) {
            self.unrecorded = place;
            return false;
        }
        if self.is_off {
            self.horizon = place;
            return false;
        }
        self.open_bytes = self.open_bytes.saturating_add((name.len() + value_bytes + ROW_OVERHEAD_BYTES) as u64);
        true
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.horizon.0, self.horizon_time.0, self.unrecorded.0, self.open_bytes, self.trimmed_at.0] {
            put_varint(out, number);
        }
        put_u8(out, u8::from(self.is_off));
        put_list(out, &self.slices, |out, slice| {
            [slice.last.0, slice.bytes, slice.time.0].into_iter().for_each(|number| put_varint(out, number));
        });
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let mut deletions = Self {
            horizon: Revision(reader.varint()?),
            horizon_time: LogTime(reader.varint()?),
            unrecorded: Revision(reader.varint()?),
            open_bytes: reader.varint()?,
            trimmed_at: LogTime(reader.varint()?),
            is_off: reader.bool()?,
            slices: Vec::new(),
        };
        for _ in 0..reader.count_at_most(3, SLICES_MAX, CodecError("at most 64 slices of deletes"))? {
            let last = Revision(reader.varint()?);
            deletions.slices.push(Slice { last, bytes: reader.varint()?, time: LogTime(reader.varint()?) });
        }
        Ok(deletions)
    }
}

impl StateHeader {
    /// Returns whether the shard's entries and deletion rows show every key in `range` that changed after `since`.
    #[must_use]
    pub fn can_catch_up(&self, range: &KeyRange, since: Revision) -> bool {
        let overlaps = |prefix: &&str| !KeyRange::prefix(prefix.as_bytes()).and(range.clone()).is_empty();
        self.level >= Level::CATCH_UPS
            && since >= self.deletions.horizon
            && (since >= self.deletions.unrecorded || !UNRECORDED_PREFIXES.iter().any(overlaps))
    }

    /// Returns whether a watch's position names its generation, if it has one. Otherwise its revision could be from a
    /// history that a restore has discarded.
    pub(crate) fn is_identified(&self, generation: Option<Generation>, revision: Revision) -> bool {
        let first_begins_after = self.generations.first().map_or(self.revision, |(_, begins_after)| *begins_after);
        generation.is_some() || revision == Revision(0) || revision == first_begins_after
    }

    /// Returns whether a record is a deletion row that a compaction may drop. A split child's rows follow the child's
    /// horizon, because a node may still have to copy them.
    #[inline]
    #[must_use]
    pub fn is_forgotten(&self, key: &[u8], record: &[u8]) -> bool {
        if !is_deletion_row(key) {
            return false;
        }
        let owner = self.offshoots.iter().find(|child| child.arc().contains(ring::position(&key[1..])));
        place_of(key, record) <= owner.map_or(&self.deletions, |child| &child.deletions).horizon
    }

    /// Returns an upper bound on the size of the deletion rows that a compaction keeps.
    #[must_use]
    pub fn deletion_bytes(&self) -> u64 {
        self.offshoots.iter().fold(self.deletions.bytes(), |bytes, child| bytes.saturating_add(child.deletions.bytes()))
    }

    /// Raises the feature level. Deletes below level 7 wrote no rows, so a shard that reaches it forgets them.
    pub(crate) fn raise_level(&mut self, level: Level) {
        let had_rows = self.level >= Level::CATCH_UPS;
        self.level = self.level.max(level);
        if !had_rows {
            self.forget_deletions();
        }
    }

    /// Raises the horizon to the current revision.
    pub(crate) fn forget_deletions(&mut self) {
        if self.level >= Level::CATCH_UPS {
            self.deletions =
                Deletions { horizon: self.revision, is_off: self.deletions.is_off, ..Deletions::default() };
        }
    }

    /// Applies a `TrimDeletions` command: closes the open slice, and forgets the slices that end at or below `horizon`.
    pub(crate) fn trim_deletions(&mut self, horizon: Revision, is_off: bool) {
        let Self { deletions, revision, time, .. } = self;
        let mut bytes = std::mem::take(&mut deletions.open_bytes);
        if bytes > 0 {
            let is_full = deletions.slices.len() >= SLICES_MAX;
            bytes = bytes.saturating_add(deletions.slices.pop_if(|_| is_full).map_or(0, |newest| newest.bytes));
            deletions.slices.push(Slice { last: *revision, bytes, time: *time });
        }
        if deletions.is_undated() || deletions.is_off {
            deletions.horizon_time = *time;
        }

        let forgotten = deletions.slices.iter().take_while(|slice| is_off || slice.last <= horizon).count();
        if let Some(newest) = deletions.slices.drain(..forgotten).next_back() {
            point!(DeletesForgotten);
            deletions.horizon = newest.last;
            deletions.horizon_time = newest.time;
        }
        deletions.trimmed_at = *time;
        deletions.is_off = is_off;
    }
}
