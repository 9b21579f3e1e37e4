//! A set of message offsets, stored as ranges.
//!
//! A queue deletes each message once it is settled, so a single dead-lettered message may be followed by millions of
//! deleted ones. Ranges make it possible to skip those without looking them up.

use std::ops::Range;

use smallvec::SmallVec;

use crate::model::codec::{CodecError, Reader, put_varint};

/// Upper bound on offsets and all other counters in a topic record, chosen so that adding two of them cannot overflow.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

/// A set of message offsets, stored as sorted, non-empty ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offsets(SmallVec<Range<u64>, 2>);

impl Offsets {
    /// Iterates in ascending order over the offsets at or above `offset`.
    pub fn from(&self, offset: u64) -> impl Iterator<Item = u64> + use<'_> {
        self.ranges_from(offset).flatten()
    }

    /// Returns the number of offsets at or above `offset`.
    #[must_use]
    pub fn count_from(&self, offset: u64) -> u64 {
        self.ranges_from(offset).map(|range| range.end - range.start).sum()
    }

    /// Returns the number of offsets in the set.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count_from(0)
    }

    /// Returns the lowest offset, or `None` if the set is empty.
    #[must_use]
    pub fn first(&self) -> Option<u64> {
        self.0.first().map(|range| range.start)
    }

    /// Returns the highest offset, or `None` if the set is empty.
    pub(crate) fn last(&self) -> Option<u64> {
        self.0.last().map(|range| range.end - 1)
    }

    /// Returns the highest offset below `end` that is not in the set.
    pub(crate) fn last_absent_below(&self, end: u64) -> Option<u64> {
        let offset = end.checked_sub(1)?;
        match self.0.get(self.range_index(offset)) {
            Some(range) if range.start <= offset => range.start.checked_sub(1),
            _ => Some(offset),
        }
    }

    pub(crate) fn range_count(&self) -> usize {
        self.0.len()
    }

    /// Checks whether the set contains `offset`.
    #[must_use]
    pub fn contains(&self, offset: u64) -> bool {
        self.0.get(self.range_index(offset)).is_some_and(|range| range.start <= offset)
    }

    /// Inserts `offset`, which must not already be in the set.
    pub(crate) fn insert(&mut self, offset: u64) {
        debug_assert!(!self.contains(offset), "an offset is added once");
        let at = self.range_index(offset);
        let follows = at > 0 && self.0[at - 1].end == offset;
        match (follows, self.0.get(at).is_some_and(|next| next.start == offset + 1)) {
            (true, true) => self.0[at - 1].end = self.0.remove(at).end,
            (true, false) => self.0[at - 1].end += 1,
            (false, true) => self.0[at].start = offset,
            (false, false) => self.0.insert(at, offset..offset + 1),
        }
    }

    /// Removes `offset` from the set. Returns whether it was present.
    pub(crate) fn remove(&mut self, offset: u64) -> bool {
        let at = self.range_index(offset);
        let Some(range) = self.0.get_mut(at).filter(|range| range.start <= offset) else { return false };
        match (range.start == offset, range.end == offset + 1) {
            (true, true) => _ = self.0.remove(at),
            (true, false) => range.start += 1,
            (false, true) => range.end -= 1,
            (false, false) => {
                let end = std::mem::replace(&mut range.end, offset);
                self.0.insert(at + 1, offset + 1..end);
            }
        }
        true
    }

    /// Removes and returns the ranges that match `is_chosen`.
    pub(crate) fn extract(&mut self, is_chosen: impl Fn(&Range<u64>) -> bool) -> Vec<Range<u64>> {
        let (chosen, kept): (Vec<_>, Vec<_>) = self.0.drain(..).partition(is_chosen);
        self.0 = kept.into();
        chosen
    }

    /// Adds `ranges` to the set, merging those that overlap or touch. Every range must be non-empty.
    pub(crate) fn add_ranges(&mut self, ranges: &[Range<u64>]) {
        let mut all = [&self.0[..], ranges].concat();
        all.sort_by_key(|range| range.start);

        self.0.clear();
        for range in all {
            match self.0.last_mut() {
                Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
                _ => self.0.push(range),
            }
        }
    }

    /// Returns the index of the first range that contains `offset` or lies above it.
    fn range_index(&self, offset: u64) -> usize {
        self.0.partition_point(|range| range.end <= offset)
    }

    fn ranges_from(&self, offset: u64) -> impl Iterator<Item = Range<u64>> + use<'_> {
        self.0[self.range_index(offset)..].iter().map(move |range| range.start.max(offset)..range.end)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.len() as u64);
        // Each range is encoded as its distance from the lowest possible start, followed by its length minus one. As a
        // result, any input decodes to sorted ranges that don't touch.
        let mut lowest = 0;
        for range in &self.0 {
            put_varint(out, range.start - lowest);
            put_varint(out, range.end - range.start - 1);
            lowest = range.end + 1;
        }
    }

    /// Decodes a set of offsets, all of which must be below `next`.
    pub(crate) fn decode(reader: &mut Reader, next: u64) -> Result<Self, CodecError> {
        let count = reader.count(2)?;
        let mut lowest = 0;
        let mut ranges = SmallVec::with_capacity(count);
        for _ in 0..count {
            let start = lowest + number(reader)?;
            let end = start + number(reader)? + 1;
            if end > next {
                return Err(CodecError("offsets below the next one"));
            }
            ranges.push(start..end);
            lowest = end + 1;
        }
        Ok(Self(ranges))
    }
}

/// Decodes a varint, rejecting values above [`NUMBER_MAX`].
pub(super) fn number(reader: &mut Reader) -> Result<u64, CodecError> {
    Some(reader.varint()?).filter(|number| *number <= NUMBER_MAX).ok_or(CodecError("a number within bounds"))
}
