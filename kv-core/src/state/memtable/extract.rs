//! Incrementally copies the entries in a set of key ranges out of a pin's memtables, with a bounded amount of work per
//! step.
//!
//! Tombstones are copied too, because they shadow records in the pin's checkpoint files.

use super::{
    arena::ArenaCursor,
    table::{FrozenMemtable, Memtable},
    tables::{Memtables, RECORD_COST_BYTES},
};
use crate::{model::range::RangeSet, state::record::SPACE_ENTRIES};

/// Number of records sampled from each memtable to estimate how much memory a copy of some key ranges would need.
const SAMPLES: usize = 128;
/// Memory used by a memtable record in addition to its key and value, in bytes: its header, its hash table slot and its
/// element in the sorted order.
const RECORD_OVERHEAD_BYTES: usize = 32;
/// Bytes charged to the work budget for each memtable record that is examined while copying key ranges, even if the
/// record is skipped.
const PASS_COST_BYTES: usize = 32;

/// An incremental copy of selected key ranges out of the memtables of a pin (a point-in-time view). The memtables must
/// not change until the copy completes.
#[derive(Clone, Debug)]
pub(crate) struct RangeExtractor {
    copy: Memtable,
    /// The position up to which each source memtable has been copied, newest memtable first.
    cursors: [ArenaCursor; 2],
}

impl RangeExtractor {
    pub(crate) fn new(memtables: &Memtables) -> Self {
        Self { copy: Memtable::with_seed(memtables.active.seed()), cursors: Default::default() }
    }

    /// Estimates the memory in bytes that a point-in-time view of only `keys` needs. This is the size of a copy of
    /// those keys' records, or the size of the whole memtables if that is smaller.
    pub(crate) fn estimate(memtables: &Memtables, keys: &RangeSet) -> usize {
        let whole_bytes = memtables.footprint().bytes();
        if keys.has_all_keys() {
            return whole_bytes;
        }

        let weigh = |key: &[u8], value: Option<&[u8]>| {
            if is_wanted(key, keys) { RECORD_OVERHEAD_BYTES + key.len() + value.map_or(0, <[u8]>::len) } else { 0 }
        };
        whole_bytes.min(memtables.newest_first().map(|table| table.estimate(SAMPLES, weigh)).sum())
    }

    /// Returns the memory used by the records extracted from the memtables so far, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.copy.bytes() + self.copy.slot_bytes() + self.copy.order_bytes()
    }

    /// Copies more of the records in `keys` from `memtables` into a new memtable, until `budget` (in bytes) runs out.
    /// Returns whether all of those records have been copied.
    pub(crate) fn advance(&mut self, memtables: &Memtables, keys: &RangeSet, budget: &mut usize) -> bool {
        for (table, cursor) in memtables.newest_first().zip(&mut self.cursors) {
            while *budget > 0
                && let Some(place) = table.records.next_added(cursor)
            {
                let (key, value) = table.record(place);
                let mut cost = PASS_COST_BYTES;
                if is_wanted(key, keys) {
                    cost += RECORD_COST_BYTES + key.len() + value.map_or(0, <[u8]>::len);

                    // Skip a record that has moved away from this location, or that is shadowed by a newer memtable.
                    if table.offset_of(key) == Some(place) && self.copy.offset_of(key).is_none() {
                        self.copy.set(key, value);
                    }
                }
                *budget = budget.saturating_sub(cost);
            }
            if table.records.has_records_after(*cursor) {
                return false;
            }
        }
        true
    }

    /// Replaces `memtables` with the new memtable that holds only the extracted key ranges. Returns the old memtables.
    pub(crate) fn finish(self, memtables: &mut Memtables) -> Vec<FrozenMemtable> {
        memtables.replace_all(self.copy)
    }
}

fn is_wanted(record_key: &[u8], keys: &RangeSet) -> bool {
    matches!(record_key, [SPACE_ENTRIES, key @ ..] if keys.contains(key))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection::vec, option, prelude::*};

    use super::*;
    use crate::model::{range::KeyRange, types::LogIndex};

    #[test]
    fn a_large_value_in_the_sample_does_not_inflate_the_estimate() {
        let keys = RangeSet::covering(vec![KeyRange::prefix(b"r")]);
        for seed in 0..30 {
            let mut memtables = Memtables::with_seed(seed);
            memtables.active.set(&[SPACE_ENTRIES, b'r'], Some(&[0; 10_000]));
            for [high, low] in (0..1_000).map(u16::to_be_bytes) {
                memtables.active.set(&[SPACE_ENTRIES, high, low], Some(&[0; 50]));
            }
            assert!(RangeExtractor::estimate(&memtables, &keys) <= 10_000, "seed {seed}");
        }
    }

    proptest! {
        #[test]
        fn a_copy_has_the_newest_record_of_each_key_in_its_ranges_and_no_other(
            writes in vec((0..12_u8, option::of(0..5_000_usize)), 0..40),
            frozen_at in 0..40_usize,
            step_bytes in 1..3_000_usize,
        ) {
            let mut memtables = Memtables::default();
            let mut model = BTreeMap::new();
            for (number, (key, bytes)) in writes.into_iter().enumerate() {
                if number == frozen_at {
                    memtables.freeze(LogIndex(1));
                }
                let value = bytes.map(|bytes| vec![number as u8; bytes]);
                memtables.active.set(&[SPACE_ENTRIES, key], value.as_deref());
                model.insert([SPACE_ENTRIES, key], value);
            }

            let keys = RangeSet::covering(vec![KeyRange { from: vec![3].into(), to: Some(vec![9].into()) }]);
            let mut extract = RangeExtractor::new(&memtables);
            while !extract.advance(&memtables, &keys, &mut { step_bytes }) {}
            extract.finish(&mut memtables);

            model.retain(|[_, key], _| (3..9).contains(key));
            let copied = memtables.newest_first().flat_map(Memtable::sorted);
            prop_assert!(copied.eq(model.iter().map(|(key, value)| (&key[..], value.as_deref()))));
        }
    }
}
