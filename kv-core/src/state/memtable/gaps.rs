//! Gaps: ranges of entries in which a scan has found only tombstones, and which later scans skip.
//!
//! Only a base merge drops tombstones, and beside other data it may never be due. Without gaps, each look at the head
//! of a queue would pass all keys that were ever taken from it.
//!
//! Invariant: no gap contains a live record. Gaps only save work, and are in no digest or file.

use bytes::Bytes;

/// Most gaps of a replica. The one that was used longest ago gives way.
const GAPS_MAX: usize = 8;
/// A gap of fewer tombstones saves little. Only the newest of those is kept, since the next walk may extend it.
const TOMBSTONES_MIN: usize = 64;

/// The keys from `from` on and below `to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) from: Bytes,
    pub(crate) to: Bytes,
    /// The tombstones that scans have passed in it.
    pub(crate) tombstones: usize,
}

impl Gap {
    fn contains(&self, key: &[u8]) -> bool {
        *self.from <= *key && *key < *self.to
    }
}

/// The gaps of a replica, of which no two touch. The last was used most recently.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gaps(Vec<Gap>);

impl Gaps {
    /// The gap in which a walk from this key upwards would begin.
    pub(crate) fn at(&mut self, key: &[u8]) -> Option<&Gap> {
        self.find(|gap| gap.contains(key))
    }

    /// The gap in which a walk would begin that goes downwards from below this key.
    pub(crate) fn below(&mut self, key: &[u8]) -> Option<&Gap> {
        self.find(|gap| *gap.from < *key && *key <= *gap.to)
    }

    fn find(&mut self, is_wanted: impl Fn(&Gap) -> bool) -> Option<&Gap> {
        let position = self.0.iter().position(is_wanted)?;
        point!(GapSkipped);
        self.0[position..].rotate_left(1);
        self.0.last()
    }

    /// Adds a range without a live record, and unites it with the gaps that it touches.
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

        // A small gap pushes out no large one. It may exceed the bound, until the next call drops or extends it.
        if self.0.len() == GAPS_MAX && new.tombstones >= TOMBSTONES_MIN {
            self.0.remove(0);
        }
        self.0.push(new);
    }

    /// A record is stored under this key. Queues grow upwards, so the tombstones are in the lower part of its gap.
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
    fn gaps_that_touch_unite() {
        let mut gaps = Gaps::default();
        gaps.add(gap(1, 3, 100));
        gaps.add(gap(5, 7, 100));
        gaps.add(gap(3, 5, 1));
        assert_eq!(gaps.0, [gap(1, 7, 201)]);
    }

    #[test]
    fn a_gap_has_its_lower_end_but_not_its_upper_one() {
        let mut gaps = Gaps(vec![gap(2, 4, 100)]);
        assert_eq!([1, 2, 3, 4].map(|key| gaps.at(&[key]).is_some()), [false, true, true, false]);
        assert_eq!([2, 3, 4, 5].map(|key| gaps.below(&[key]).is_some()), [false, true, true, false]);
    }

    #[test]
    fn a_stored_key_leaves_the_lower_part() {
        let mut gaps = Gaps(vec![gap(2, 9, 100)]);
        gaps.cut(&[9]);
        assert_eq!(gaps.0, [gap(2, 9, 100)]);

        gaps.cut(&[5]);
        assert_eq!(gaps.0, [gap(2, 5, 100)]);

        gaps.cut(&[2]);
        assert_eq!(gaps.0, []);
    }

    #[test]
    fn short_gaps_push_no_long_one_out_and_the_unused_one_goes_first() {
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
