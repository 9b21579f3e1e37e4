//! Copies the entries of some ranges out of a pin's memtables, in steps of a bounded length.
//!
//! Tombstones are copied too, since they hide records of the pin's files.

use super::{
    arena::ArenaCursor,
    table::{FrozenMemtable, Memtable},
    tables::{Memtables, RECORD_COST_BYTES},
};
use crate::{model::range::RangeSet, state::record::SPACE_ENTRIES};

/// An estimate looks at so many records of each memtable.
const SAMPLES: usize = 128;
/// The memory of a record beside its key and value: its header, its slot, and its place in the order.
const RECORD_OVERHEAD_BYTES: usize = 32;
/// The work of passing a record, in bytes.
const PASS_COST_BYTES: usize = 32;

/// A copy that is under way. Its memtables must not change meanwhile.
#[derive(Clone, Debug)]
pub(crate) struct RangeExtractor {
    copy: Memtable,
    /// How far each memtable is copied, the newest first.
    cursors: [ArenaCursor; 2],
}

impl RangeExtractor {
    pub(crate) fn new(memtables: &Memtables) -> Self {
        Self { copy: Memtable::with_seed(memtables.active.seed()), cursors: Default::default() }
    }

    /// The memory that a pin of these keys needs, about: that of a copy, or of the memtables if that is less.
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

    /// The memory of the copy so far.
    pub(crate) fn bytes(&self) -> usize {
        self.copy.bytes() + self.copy.slot_bytes() + self.copy.order_bytes()
    }

    /// Copies until the budget of bytes is used up. Returns whether the copy is complete.
    pub(crate) fn advance(&mut self, memtables: &Memtables, keys: &RangeSet, budget: &mut usize) -> bool {
        for (table, point) in memtables.newest_first().zip(&mut self.cursors) {
            while *budget > 0
                && let Some(place) = table.records.next_added(point)
            {
                let (key, value) = table.record(place);
                let mut cost = PASS_COST_BYTES;
                if is_wanted(key, keys) {
                    cost += RECORD_COST_BYTES + key.len() + value.map_or(0, <[u8]>::len);

                    // A record may have moved on from this place, or a newer memtable may have replaced it.
                    if table.place_of(key) == Some(place) && self.copy.place_of(key).is_none() {
                        self.copy.set(key, value);
                    }
                }
                *budget = budget.saturating_sub(cost);
            }
            if table.records.has_records_after(*point) {
                return false;
            }
        }
        true
    }

    /// Puts the complete copy in the place of the memtables, and returns those.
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
    fn a_long_value_in_the_sample_does_not_inflate_the_estimate() {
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
