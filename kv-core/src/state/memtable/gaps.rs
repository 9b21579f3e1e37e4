//! Gaps: key ranges in which a scan found only tombstones, and which later scans can skip.
//!
//! A tombstone stays until a compaction includes the record that it hides. For an old key that takes a major
//! compaction, which may never be triggered in a shard that also holds other data. Without gaps, every read of the head
//! of a queue would have to scan past all of these tombstones.
//!
//! Invariant: a gap never contains a live record. Gaps are only an optimization, and are neither persisted nor covered
//! by the digest.

use bytes::Bytes;

/// Maximum number of tombstone gaps per replica. The least recently used one is evicted.
const GAPS_MAX: usize = 8;
/// Minimum number of tombstones for a tombstone-only key range (a gap) to be worth caching. A smaller gap is only kept
/// while it is the newest, because the next scan may extend it.
const TOMBSTONES_MIN: usize = 64;

/// A key range that contains only tombstones, from `from` (inclusive) to `to` (exclusive).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) from: Bytes,
    pub(crate) to: Bytes,
    /// Number of tombstones that scans have found in this key range.
    pub(crate) tombstones: usize,
}

impl Gap {
    fn contains(&self, key: &[u8]) -> bool {
        *self.from <= *key && *key < *self.to
    }
}

/// A replica's cache of tombstone-only key ranges, with the most recently used one last. No two gaps overlap or are
/// adjacent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gaps(Vec<Gap>);

impl Gaps {
    /// Returns the tombstone-only range that a forward scan starting at `key` can skip, if any, and marks the range as
    /// recently used.
    pub(crate) fn at(&mut self, key: &[u8]) -> Option<&Gap> {
        self.find(|gap| gap.contains(key))
    }

    /// Returns the tombstone-only range that a reverse scan starting just below `key` can skip, if any, and marks the
    /// range as recently used.
    pub(crate) fn below(&mut self, key: &[u8]) -> Option<&Gap> {
        self.find(|gap| *gap.from < *key && *key <= *gap.to)
    }

    fn find(&mut self, is_wanted: impl Fn(&Gap) -> bool) -> Option<&Gap> {
        let position = self.0.iter().position(is_wanted)?;
        point!(GapSkipped);
        self.0[position..].rotate_left(1);
        self.0.last()
    }

    /// Adds a key range that has no live records, merging it with any gaps that it overlaps or adjoins.
    pub(crate) fn add(&mut self, mut new: Gap) {
        self.0.retain(|old| {
            let touches = old.from <= new.to && new.from <= old.to;
            if touches {
                new.from = (&new.from).min(&old.from).clone();
                new.to = (&new.to).max(&old.to).clone();
                new.tombstones = new.tombstones.saturating_add(old.tombstones);
            }
            !touches && old.tombstones >= TOMBSTONES_MIN
        });

        // A small gap never evicts a large one. It may exceed the limit until the next call drops or extends it.
        if self.0.len() == GAPS_MAX && new.tombstones >= TOMBSTONES_MIN {
            self.0.remove(0);
        }
        self.0.push(new);
    }

    /// Truncates the cached tombstone-only range that contains `key`, if any, because a record is being written there.
    /// The part below `key` is kept, since a queue appends ever higher keys and leaves its tombstones at the low end.
    #[inline]
    pub(crate) fn cut(&mut self, key: &[u8]) {
        if !self.0.is_empty() {
            self.cut_containing(key);
        }
    }

    #[cold]
    fn cut_containing(&mut self, key: &[u8]) {
        let Some(position) = self.0.iter().position(|gap| gap.contains(key)) else { return };
        point!(GapCut);
        if *self.0[position].from == *key {
            self.0.remove(position);
        } else {
            self.0[position].to = Bytes::copy_from_slice(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gap(from: u8, to: u8, tombstones: usize) -> Gap {
        Gap { from: vec![from].into(), to: vec![to].into(), tombstones }
    }

    #[test]
    fn adjacent_gaps_are_merged() {
        let mut gaps = Gaps::default();
        gaps.add(gap(1, 3, 100));
        gaps.add(gap(5, 7, 100));
        gaps.add(gap(3, 5, 1));
        assert_eq!(gaps.0, [gap(1, 7, 201)]);
    }

    #[test]
    fn a_gap_includes_its_start_and_excludes_its_end() {
        let mut gaps = Gaps(vec![gap(2, 4, 100)]);
        assert_eq!([1, 2, 3, 4].map(|key| gaps.at(&[key]).is_some()), [false, true, true, false]);
        assert_eq!([2, 3, 4, 5].map(|key| gaps.below(&[key]).is_some()), [false, true, true, false]);
    }

    #[test]
    fn writing_a_key_truncates_its_gap_to_the_lower_part() {
        let mut gaps = Gaps(vec![gap(2, 9, 100)]);
        gaps.cut(&[9]);
        assert_eq!(gaps.0, [gap(2, 9, 100)]);

        gaps.cut(&[5]);
        assert_eq!(gaps.0, [gap(2, 5, 100)]);

        gaps.cut(&[2]);
        assert_eq!(gaps.0, []);
    }

    #[test]
    fn small_gaps_never_evict_large_ones_and_eviction_is_lru() {
        let mut gaps = Gaps::default();
        (0..8).for_each(|number| gaps.add(gap(2 * number, 2 * number + 1, 100)));
        (20..40).for_each(|number| gaps.add(gap(2 * number, 2 * number + 1, 1)));
        assert_eq!(gaps.0.len(), 9);
        assert!(gaps.at(&[0]).is_some());

        gaps.add(gap(100, 101, 100));
        assert_eq!(gaps.0.len(), 8);
        assert!(gaps.at(&[0]).is_some());
        assert!(gaps.at(&[2]).is_none());
    }
}
