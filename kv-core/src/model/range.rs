//! Ranges of keys, in byte order.

use bytes::Bytes;

use crate::model::{
    error::Error,
    ring,
    shard_map::{Arc, ShardMap},
    types::{KEY_BYTES_MAX, Key},
};

/// The keys from one bound on and below another. The bounds need not be keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The lowest key.
    pub from: Bytes,
    /// The first key behind the range; `None` if it has no end.
    pub to: Option<Bytes>,
}

impl KeyRange {
    /// The keys that begin with these bytes.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        // The end is the prefix with its last byte raised. Bytes of 0xff can't be raised and are dropped, and a prefix
        // of only those has no end.
        let to =
            prefix.iter().rposition(|byte| *byte < u8::MAX).map(|last| [&prefix[..last], &[prefix[last] + 1]].concat());
        Self { from: Bytes::copy_from_slice(prefix), to: to.map(Bytes::from) }
    }

    /// A single key.
    #[must_use]
    pub fn key(key: &Key) -> Self {
        Self { from: key.as_bytes().clone(), to: Some(successor(key.as_bytes())) }
    }

    /// The keys that are in both ranges.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self { from: self.from.max(other.from), to: self.to.into_iter().chain(other.to).min() }
    }

    /// The keys of this range that a scan meets behind a key.
    #[must_use]
    pub fn behind(self, key: &[u8], reverse: bool) -> Self {
        self.and(match reverse {
            false => Self { from: successor(key), to: None },
            true => Self { from: Bytes::new(), to: Some(Bytes::copy_from_slice(key)) },
        })
    }

    /// Checks the length of the bounds. A bound may be the successor of the longest key.
    ///
    /// # Errors
    /// `Invalid` if one is longer.
    pub fn check(&self) -> Result<(), Error> {
        match self.to.as_ref().map_or(0, Bytes::len).max(self.from.len()) {
            bytes if bytes > KEY_BYTES_MAX + 1 => Err(Error::invalid(format!(
                "a bound of the range has {bytes} bytes; a key has at most {KEY_BYTES_MAX}"
            ))),
            _ => Ok(()),
        }
    }

    /// Whether the range has this key.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= self.from[..] && self.to.as_ref().is_none_or(|to| *key < to[..])
    }

    /// Whether no key can be in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.to.as_ref().is_some_and(|to| *to <= self.from)
    }

    /// Whether all its keys begin with these bytes.
    #[must_use]
    pub fn is_within(&self, prefix: &[u8]) -> bool {
        let is_below = |end: Bytes| self.to.as_ref().is_some_and(|to| *to <= end);
        self.from.starts_with(prefix) && Self::prefix(prefix).to.is_none_or(is_below)
    }

    /// Whether it is a single key.
    #[must_use]
    pub fn is_single(&self) -> bool {
        self.to.as_ref().is_some_and(|to| to.strip_suffix(&[0]) == Some(&self.from[..]))
    }

    /// The positions at which its keys may lie: one for a single key or a range within a hash tag, else all.
    #[must_use]
    pub fn arc(&self) -> Arc {
        // All keys share the tag only if they share everything up to its closing brace. The 2 counts both braces.
        let tag_bytes = ring::hash_tag(&self.from).len();
        let open = self.from.iter().position(|byte| *byte == b'{').filter(|_| tag_bytes < self.from.len());
        if self.is_single() || open.is_some_and(|open| self.is_within(&self.from[..open + tag_bytes + 2])) {
            let position = ring::position(&self.from);
            return Arc { first: position, last: position };
        }
        Arc::RING
    }

    /// These positions, cut where the shards of a map begin. The pieces cover them whatever the map says.
    #[must_use]
    pub fn arcs(&self, map: &ShardMap) -> Vec<Arc> {
        let whole = self.arc();
        let mut ends: Vec<_> =
            map.shards.iter().filter_map(|row| row.arc).filter(|arc| whole.contains(arc.last)).collect();
        ends.sort_unstable_by_key(|arc| arc.last);

        // A client's map may have gaps or overlaps, since it takes single rows from refusals. So only the ends of its
        // arcs are used, as places to cut.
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

    /// Bytes of its bounds.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.from.len() + self.to.as_ref().map_or(0, Bytes::len)
    }
}

/// The keys of several ranges. By default it has all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeSet {
    /// Ascending, and no two touch. No range stands for all keys.
    ranges: Vec<KeyRange>,
}

impl RangeSet {
    /// Most ranges of a set. Beyond that, neighbours are joined together with the keys between them.
    pub(crate) const RANGES_MAX: usize = 32;

    /// A set that has at least the keys of these ranges.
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

    /// Its ranges; none if it has all keys.
    pub(crate) fn ranges(&self) -> &[KeyRange] {
        &self.ranges
    }

    pub(crate) fn has_all_keys(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.has_all_keys() || self.range_of(key).is_some()
    }

    /// Whether it has all of these keys.
    pub(crate) fn covers(&self, keys: &KeyRange) -> bool {
        let has_them = |range: &KeyRange| keys.clone().and(range.clone()) == *keys;
        self.has_all_keys() || keys.is_empty() || self.range_of(&keys.from).is_some_and(has_them)
    }

    fn range_of(&self, key: &[u8]) -> Option<&KeyRange> {
        let begun = self.ranges.partition_point(|range| *range.from <= *key);
        self.ranges[..begun].last().filter(|range| range.contains(key))
    }
}

/// The least byte string above this one.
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
