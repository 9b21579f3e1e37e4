//! Key ranges, in lexicographic byte order.

use bytes::Bytes;

use crate::model::{
    error::Error,
    ring,
    shard_map::{Arc, ShardMap},
    types::{KEY_BYTES_MAX, Key},
};

/// The prefix of the keys in which the client library stores blobs.
pub const BLOBS: &str = "blobs/";

/// A half-open range of keys, including `from` and excluding `to`. The bounds don't have to be valid keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The inclusive lower bound of the range.
    pub from: Bytes,
    /// The exclusive upper bound of the range, or `None` if the range is unbounded.
    pub to: Option<Bytes>,
}

impl KeyRange {
    /// Creates the range of all keys that start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        // The upper bound is the prefix with its last byte incremented. Trailing 0xff bytes can't be incremented and
        // are dropped, and a prefix of only 0xff bytes has no upper bound.
        let to =
            prefix.iter().rposition(|byte| *byte < u8::MAX).map(|last| [&prefix[..last], &[prefix[last] + 1]].concat());
        Self { from: Bytes::copy_from_slice(prefix), to: to.map(Bytes::from) }
    }

    /// Creates a range that contains only the given key.
    #[must_use]
    pub fn key(key: &Key) -> Self {
        Self { from: key.as_bytes().clone(), to: Some(successor(key.as_bytes())) }
    }

    /// Returns the intersection of two key ranges.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self { from: self.from.max(other.from), to: self.to.into_iter().chain(other.to).min() }
    }

    /// Narrows this range to the `bounds` that a request gives. Bounds that lie outside of this range select no keys.
    ///
    /// # Errors
    /// Returns `Invalid` if the bounds are swapped, which is a common mistake with reverse scans.
    pub fn narrow(self, bounds: Self) -> Result<Self, Error> {
        if bounds.to.as_ref().is_some_and(|to| *to < bounds.from) {
            return Err(Error::invalid(
                "the range starts after its end; the start is always the lower bound, also in reverse, so swap them",
            ));
        }
        let Self { from, to } = self.and(bounds);
        Ok(Self { to: to.map(|to| to.max(from.clone())), from })
    }

    /// Returns the part of this range that a scan visits after `key`: the greater keys, or the smaller keys if
    /// `reverse` is set.
    #[must_use]
    pub fn behind(self, key: &[u8], reverse: bool) -> Self {
        self.and(match reverse {
            false => Self { from: successor(key), to: None },
            true => Self { from: Bytes::new(), to: Some(Bytes::copy_from_slice(key)) },
        })
    }

    /// Checks that the range's bounds are not too large. A bound may be one byte larger than the maximum key size, so
    /// that it can be the successor of any key.
    ///
    /// # Errors
    /// Returns `Invalid` if either bound is larger than that.
    pub fn check(&self) -> Result<(), Error> {
        match self.to.as_ref().map_or(0, Bytes::len).max(self.from.len()) {
            bytes if bytes > KEY_BYTES_MAX + 1 => Err(Error::invalid(format!(
                "a bound of the range has {bytes} bytes; a key can have at most {KEY_BYTES_MAX}"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns whether the range contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= self.from[..] && self.to.as_ref().is_none_or(|to| *key < to[..])
    }

    /// Returns whether the range can't contain any key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.to.as_ref().is_some_and(|to| *to <= self.from)
    }

    /// Returns whether every key in the range starts with `prefix`.
    #[must_use]
    pub fn is_within(&self, prefix: &[u8]) -> bool {
        let is_below = |end: Bytes| self.to.as_ref().is_some_and(|to| *to <= end);
        self.from.starts_with(prefix) && Self::prefix(prefix).to.is_none_or(is_below)
    }

    /// Returns whether the range covers exactly one key.
    #[must_use]
    pub fn is_single(&self) -> bool {
        self.to.as_ref().is_some_and(|to| to.strip_suffix(&[0]) == Some(&self.from[..]))
    }

    /// Returns the arc of the hash ring on which the range's keys can lie. That is a single position for a single key
    /// or a range within one hash tag, and the whole ring otherwise.
    #[must_use]
    pub fn arc(&self) -> Arc {
        // The keys only share the hash tag if they share everything up to its closing brace. The 2 accounts for the two
        // braces.
        let tag_bytes = ring::hash_tag(&self.from).len();
        let open = self.from.iter().position(|byte| *byte == b'{').filter(|_| tag_bytes < self.from.len());
        if self.is_single() || open.is_some_and(|open| self.is_within(&self.from[..open + tag_bytes + 2])) {
            let position = ring::position(&self.from);
            return Arc { first: position, last: position };
        }
        Arc::RING
    }

    /// Returns the part of the hash ring in which this range's keys can lie, divided at the shard boundaries in `map`.
    /// The pieces always cover that whole part, even if the map has gaps or overlaps.
    #[must_use]
    pub fn arcs(&self, map: &ShardMap) -> Vec<Arc> {
        let whole = self.arc();
        let mut ends: Vec<_> =
            map.shards.iter().filter_map(|row| row.arc).filter(|arc| whole.contains(arc.last)).collect();
        ends.sort_unstable_by_key(|arc| arc.last);

        // A client's map may have gaps or overlaps, because it patches in individual rows from error responses. So only
        // the ends of its arcs are used, as split points.
        let mut pieces = Vec::new();
        let mut rest = Some(whole);
        for end in ends {
            if let Some(left) = rest.filter(|left| left.contains(end.last)) {
                pieces.push(Arc { last: end.last, ..left });
                rest = left.behind(end);
            }
        }
        pieces.extend(rest);
        pieces
    }

    /// Returns the combined size of the range's two bounds, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.from.len() + self.to.as_ref().map_or(0, Bytes::len)
    }
}

/// A union of key ranges. The default value contains all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeSet {
    /// The key ranges in ascending order, none of them overlapping or adjacent. An empty list means that the set
    /// contains all keys.
    ranges: Vec<KeyRange>,
}

impl RangeSet {
    /// Maximum number of ranges in a set. Beyond that, neighbouring ranges are merged, so the set also contains the
    /// keys between them.
    pub(crate) const RANGES_MAX: usize = 32;

    /// Creates a set that contains all keys in the given ranges. It may contain additional keys if there are too many
    /// ranges, and contains all keys if `ranges` is empty.
    #[must_use]
    pub fn covering(mut ranges: Vec<KeyRange>) -> Self {
        ranges.iter_mut().filter(|range| range.is_empty()).for_each(|range| range.to = Some(range.from.clone()));
        ranges.sort_by(|a, b| a.from.cmp(&b.from));
        ranges.dedup_by(|next, last| {
            let touches = last.to.as_ref().is_none_or(|to| next.from <= *to);
            if touches {
                last.to = last.to.take().zip(next.to.take()).map(|(one, other)| one.max(other));
            }
            touches
        });

        let groups = ranges.chunks(ranges.len().div_ceil(Self::RANGES_MAX).max(1));
        let joined =
            groups.map(|group| KeyRange { from: group[0].from.clone(), to: group[group.len() - 1].to.clone() });
        Self { ranges: joined.filter(|range| *range != KeyRange::default()).collect() }
    }

    /// Returns the ranges in the set, or an empty slice if the set contains all keys.
    pub(crate) fn ranges(&self) -> &[KeyRange] {
        &self.ranges
    }

    pub(crate) fn has_all_keys(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.has_all_keys() || self.range_of(key).is_some()
    }

    /// Returns whether the set contains every key in the range `keys`.
    pub(crate) fn covers(&self, keys: &KeyRange) -> bool {
        let has_them = |range: &KeyRange| keys.clone().and(range.clone()) == *keys;
        self.has_all_keys() || keys.is_empty() || self.range_of(&keys.from).is_some_and(has_them)
    }

    fn range_of(&self, key: &[u8]) -> Option<&KeyRange> {
        let begun = self.ranges.partition_point(|range| *range.from <= *key);
        self.ranges[..begun].last().filter(|range| range.contains(key))
    }
}

/// Returns the smallest byte string that sorts after `key`.
#[must_use]
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(proptest::sample::select(&[0, b'a', b'{', b'}', b'~', 255][..]), 0..5)
    }

    proptest! {
        #[test]
        fn a_set_has_the_keys_of_its_ranges(bounds in proptest::collection::vec((bytes(), proptest::option::of(bytes())), 1..6), key in bytes()) {
            let ranges: Vec<_> = bounds.into_iter().map(|(from, to)| KeyRange { from: from.into(), to: to.map(Bytes::from) }).collect();
            let set = RangeSet::covering(ranges.clone());
            prop_assert_eq!(set.contains(&key), ranges.iter().any(|range| range.contains(&key)));
            prop_assert!(ranges.iter().all(|range| set.covers(range)));
        }

        #[test]
        fn a_prefix_has_the_keys_that_begin_with_it(prefix in bytes(), key in bytes()) {
            prop_assert_eq!(KeyRange::prefix(&prefix).contains(&key), key.starts_with(&prefix));
            prop_assert!(KeyRange::prefix(&[&prefix[..], &key].concat()).is_within(&prefix));
        }

        #[test]
        fn every_key_of_a_range_is_in_its_arc_and_its_prefix(head in bytes(), ends in [bytes(), bytes(), bytes()], prefix in bytes()) {
            let mut ends = ends.map(|end| Bytes::from([&head[..], &end].concat()));
            ends.sort();
            let [from, key, to] = ends;
            let range = KeyRange { from, to: Some(successor(&to)) };
            prop_assert!(range.contains(&key));
            prop_assert!(range.arc().contains(ring::position(&key)));
            prop_assert!(!range.is_within(&prefix) || key.starts_with(&prefix));
        }
    }

    #[test]
    fn a_set_of_too_many_ranges_joins_neighbours() {
        let ranges: Vec<_> = (1..=100).map(|number| KeyRange::prefix(&[2 * number])).collect();
        let set = RangeSet::covering(ranges.clone());
        assert!(set.ranges().len() <= RangeSet::RANGES_MAX);
        assert!(ranges.iter().all(|range| set.covers(range)));
        assert!(!set.covers(&KeyRange { from: vec![200].into(), to: None }));
    }

    #[test]
    fn a_range_within_a_hash_tag_has_one_position() {
        let position = ring::position(b"7");
        assert_eq!(KeyRange::prefix(b"user/{7}").arc(), Arc { first: position, last: position });
        for prefix in ["user/{7", "user/{}", "user/", ""] {
            assert_eq!(KeyRange::prefix(prefix.as_bytes()).arc(), Arc::RING, "{prefix}");
        }
    }
}
