//! An index that finds the key ranges that may contain a key, without visiting the other ranges.
//!
//! Each range is indexed by the prefix that all of its keys share, and a lookup checks each prefix of the key. The
//! result is exact for watches on a single key or a prefix. Other ranges can be false positives, but fewer than 256
//! disjoint ranges can share a prefix.
//!
//! An interval tree would be exact. However, every quiet watch request is removed and reinserted within five seconds,
//! and in this index those operations only compare integers.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64;

use crate::model::{range::KeyRange, types::Key};

/// Maximum length in bytes of an indexed prefix. Longer prefixes are truncated, which bounds the number of lookups per
/// key.
const PREFIX_BYTES_MAX: usize = 256;

/// An index from keys to the ids of the ranges that may contain them. `Id::default()` must be the smallest id.
#[derive(Debug, Default)]
pub(super) struct RangeIndex<Id> {
    /// One element for each indexed key range: the hash of the prefix that all of its keys share, and the range's id.
    ids: BTreeSet<(u64, Id)>,
    /// Number of indexed prefixes of each length.
    lengths: BTreeMap<usize, usize>,
}

impl<Id: Copy + Default + Ord> RangeIndex<Id> {
    pub(super) fn insert(&mut self, range: &KeyRange, id: Id) {
        let prefix = shared_prefix(range);
        self.ids.insert((xxh3_64(prefix), id));
        *self.lengths.entry(prefix.len()).or_default() += 1;
    }

    pub(super) fn remove(&mut self, range: &KeyRange, id: Id) {
        let prefix = shared_prefix(range);
        self.ids.remove(&(xxh3_64(prefix), id));

        let count = self.lengths.get_mut(&prefix.len()).expect("the range was inserted");
        *count -= 1;
        if *count == 0 {
            self.lengths.remove(&prefix.len());
        }
    }

    /// Returns the ids of all ranges that contain any of `keys`, without duplicates. The result may include false
    /// positives.
    pub(super) fn candidates(&self, keys: &[Key]) -> Vec<Id> {
        // With many keys and few ranges, the lookups would cost more than returning every range.
        if keys.len().saturating_mul(self.lengths.len()) > self.ids.len() {
            return self.ids.iter().map(|(_, id)| *id).collect();
        }

        let mut hashes = BTreeSet::new();
        for key in keys {
            let prefixes = self.lengths.keys().map_while(|length| key.as_bytes().get(..*length));
            hashes.extend(prefixes.map(xxh3_64));
        }

        let filed_under = |hash: u64| self.ids.range((hash, Id::default())..).take_while(move |filed| filed.0 == hash);
        hashes.into_iter().flat_map(filed_under).map(|(_, id)| *id).collect()
    }
}

/// Returns the prefix shared by all keys in `range`, truncated to `PREFIX_BYTES_MAX`.
fn shared_prefix(range: &KeyRange) -> &[u8] {
    let Some(to) = &range.to else { return &[] };
    let common = range.from.iter().zip(to.iter()).take_while(|(low, high)| low == high).count();

    // The end bound is exclusive, so for example all keys from `ab` to `ac` start with `ab`.
    let shares_next = match (&range.from[common..], &to[common..]) {
        ([low, ..], [high]) => low.checked_add(1) == Some(*high),
        _ => false,
    };
    &range.from[..(common + usize::from(shares_next)).min(PREFIX_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// Returns all strings of up to three bytes made of 0, 1, 254 and 255, which covers both adjacent and extreme byte
    /// values.
    fn bounds() -> Vec<Bytes> {
        let mut bounds = vec![Bytes::new()];
        for length in 0..3 {
            for shorter in bounds.clone().iter().filter(|bound| bound.len() == length) {
                bounds.extend([0, 1, 254, 255].map(|byte| Bytes::from([&shorter[..], &[byte]].concat())));
            }
        }
        bounds
    }

    #[test]
    fn a_key_finds_every_range_that_has_it() {
        let bounds = bounds();
        let mut ranges = Vec::new();
        for from in &bounds {
            let ends = bounds.iter().cloned().map(Some).chain([None]);
            ranges.extend(ends.map(|to| KeyRange { from: from.clone(), to }));
        }
        let mut index = RangeIndex::default();
        for (id, range) in ranges.iter().enumerate() {
            index.insert(range, id);
        }

        for key in &bounds[1..] {
            let mut found = index.candidates(&[Key::new(key.clone()).unwrap()]);
            found.retain(|id| ranges[*id].contains(key));
            found.sort_unstable();
            let expected: Vec<_> = (0..ranges.len()).filter(|id| ranges[*id].contains(key)).collect();
            assert_eq!(found, expected, "{key:?}");
        }

        for (id, range) in ranges.iter().enumerate() {
            index.remove(range, id);
        }
        assert!(index.ids.is_empty() && index.lengths.is_empty());
    }

    #[test]
    fn keys_find_their_own_prefix_once_and_no_other() {
        let mut index = RangeIndex::default();
        for user in 0..1_000 {
            index.insert(&KeyRange::prefix(format!("user{user}/").as_bytes()), user);
        }
        let long = "x".repeat(2 * PREFIX_BYTES_MAX);
        index.insert(&KeyRange::prefix(long.as_bytes()), 1_000);

        let keys = ["user12/a", "user12/b", "user", "other"].map(|key| Key::new(key).unwrap());
        assert_eq!(index.candidates(&keys), [12]);
        assert_eq!(index.candidates(&[Key::new(long).unwrap()]), [1_000]);
    }
}
