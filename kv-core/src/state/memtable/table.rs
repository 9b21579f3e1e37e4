//! The memtable: a hash table of changed records.
//!
//! Every write sets a record here and most reads look one up, which makes this the most frequently accessed memory on a
//! node. An ordered map would compare a key with a dozen others scattered across memory, while the hash table only
//! compares it with the key that has the same hash. The records are sorted by [`Memtable::order`] when the memtable is
//! written to a checkpoint, and by [`order`](super::order) when it is scanned.
//!
//! Records are never removed, since a delete leaves a tombstone. This keeps probing simple. A memtable's contents don't
//! depend on the order in which records were set. Its size in bytes does, but that only matters to the local replica.
//!
//! The hash seed differs between nodes and between restarts, so that keys that collide on one node don't collide on
//! another. *Caveat*: XXH3 is not a cryptographic keyed hash. An attacker who learns the seed can choose keys that make
//! lookups slow.

use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::arena::{Arena, INLINE_VALUE_BYTES_MAX, RecordOffset};

/// Initial number of slots in a memtable's hash table. Like all later sizes, it is a power of two.
const SLOTS_MIN: usize = 16;

/// An in-memory table of changed records. Each key maps to a value, or to a tombstone if it was deleted.
#[derive(Clone, Debug, Default)]
pub struct Memtable {
    seed: u64,
    pub(crate) records: Arena,
    slots: Vec<Slot>,
    /// Number of records in the memtable, which equals the number of occupied slots.
    count: usize,
}

/// An immutable memtable, shared between the event loop and the checkpoint thread.
pub type FrozenMemtable = Arc<Memtable>;

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    hash: u32,
    /// The record's arena offset plus one, or 0 if the slot is empty.
    record: u32,
}

impl Slot {
    fn new(hash: u32, offset: RecordOffset) -> Self {
        Self { hash, record: offset.0 + 1 }
    }

    fn offset(self) -> Option<RecordOffset> {
        self.record.checked_sub(1).map(RecordOffset)
    }
}

impl Memtable {
    /// Creates an empty memtable with the given hash seed.
    #[must_use]
    pub fn with_seed(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    /// Sets the value for `key`. A value of `None` writes a tombstone.
    pub fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.set_joined(key, value.map(|value| [value, b""]));
    }

    /// Sets the value for `key` to the concatenation of two parts. A value of `None` writes a tombstone.
    pub fn set_joined(&mut self, key: &[u8], value: Option<[&[u8]; 2]>) {
        // Probe sequences get long above a load factor of 75%.
        if self.count * 4 >= self.slots.len() * 3 {
            self.grow();
        }
        let hash = self.hash_of(key);
        match self.find(hash, key) {
            Ok((slot, offset)) => {
                let offset = self.records.replace(offset, key, value);
                self.slots[slot] = Slot::new(hash, offset);
            }
            Err(slot) => {
                self.count += 1;
                self.slots[slot] = Slot::new(hash, self.records.add(key, value));
            }
        }
    }

    /// Looks up `key`. Returns `None` if the memtable has no record for it, and `Some(None)` if it has a tombstone.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        Some(self.records.share(self.offset_of(key)?))
    }

    #[inline]
    pub(crate) fn offset_of(&self, key: &[u8]) -> Option<RecordOffset> {
        if self.slots.is_empty() {
            return None;
        }
        self.find(self.hash_of(key), key).ok().map(|(_, offset)| offset)
    }

    /// Returns the size of the memtable's keys and values in bytes, including space wasted by records that were moved.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.records.bytes()
    }

    /// Returns the number of bytes that cloning the memtable would copy. Records that the clone could share with the
    /// original are not counted.
    pub(super) fn copied_bytes(&self) -> usize {
        self.slot_bytes() + self.records.copied_bytes()
    }

    pub(super) fn slot_bytes(&self) -> usize {
        size_of_val(&self.slots[..])
    }

    /// Returns the approximate size in bytes of the memtable's sorted [order](super::order).
    pub(super) fn order_bytes(&self) -> usize {
        self.count * size_of::<RecordOffset>()
    }

    /// Estimates the sum of `weigh` over all records, from the first `samples` records in the hash table. Hashing makes
    /// these a random sample.
    pub(super) fn estimate(&self, samples: usize, weigh: impl Fn(&[u8], Option<&[u8]>) -> usize) -> usize {
        let sample = self.slots.iter().filter_map(|slot| slot.offset()).take(samples).map(|offset| self.record(offset));
        let mut sums = [0_usize; 2];
        for (key, value) in sample {
            let is_large = value.is_some_and(|value| value.len() > INLINE_VALUE_BYTES_MAX);
            sums[usize::from(is_large)] += weigh(key, value);
        }

        // Cap the estimate for large values, so that a rare one in the sample isn't extrapolated to hundreds.
        let [short, long] = sums.map(|sum| sum.saturating_mul(self.count) / self.count.clamp(1, samples));
        short + long.min(self.records.large_value_bytes())
    }

    /// Returns the locations of all records in ascending key order, for use with [`Memtable::record`].
    #[must_use]
    pub fn order(&self) -> Vec<RecordOffset> {
        // The keys are scattered over megabytes of memory. Storing their first bytes inline avoids a CPU cache miss in
        // most comparisons.
        let key = |offset: RecordOffset| self.records.key(offset);
        let mut order = Vec::with_capacity(self.count);
        order.extend(self.slots.iter().filter_map(|slot| slot.offset()).map(|offset| (prefix_of(key(offset)), offset)));
        assert_eq!(order.len(), self.count, "each record has one slot");

        order.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| key(a.1).cmp(key(b.1))));
        order.iter().map(|(_, offset)| *offset).collect()
    }

    /// Returns the key and value of the record at `offset`. The value is `None` for a tombstone.
    ///
    /// # Panics
    /// May panic if `offset` is not from this memtable.
    #[must_use]
    pub fn record(&self, offset: RecordOffset) -> (&[u8], Option<&[u8]>) {
        self.records.get(offset)
    }

    /// Returns an iterator over the records in ascending key order.
    pub fn sorted(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.order().into_iter().map(|offset| self.record(offset))
    }

    /// Probes the hash table for `key`. Returns `Ok` with the slot and record location if it is found, and otherwise
    /// `Err` with the empty slot where the probe ended. The table must have at least one empty slot.
    fn find(&self, hash: u32, key: &[u8]) -> Result<(usize, RecordOffset), usize> {
        debug_assert!(self.count < self.slots.len(), "a free slot ends every probe sequence");
        let mask = self.slots.len() - 1;
        let mut at = hash as usize & mask;
        loop {
            let slot = self.slots[at];
            let Some(offset) = slot.offset() else { return Err(at) };
            if slot.hash == hash && self.records.key(offset) == key {
                return Ok((at, offset));
            }
            at = (at + 1) & mask;
        }
    }

    #[expect(clippy::cast_possible_truncation, reason = "half of the hash is enough to find a record")]
    fn hash_of(&self, key: &[u8]) -> u32 {
        xxh3_64_with_seed(key, self.seed) as u32
    }

    /// Doubles the number of slots in the hash table.
    fn grow(&mut self) {
        let slots = vec![Slot::default(); (self.slots.len() * 2).max(SLOTS_MIN)];
        let mask = slots.len() - 1;

        // Each slot stores its hash, so no key has to be read or rehashed.
        for slot in std::mem::replace(&mut self.slots, slots).into_iter().filter(|slot| slot.record > 0) {
            let mut at = slot.hash as usize & mask;
            while self.slots[at].record > 0 {
                at = (at + 1) & mask;
            }
            self.slots[at] = slot;
        }
    }
}

/// Returns the first 16 bytes of `key`, padded with zeros, as integers that sort in the same order as the keys.
fn prefix_of(key: &[u8]) -> (u64, u64) {
    let mut prefix = [0; 16];
    let count = key.len().min(prefix.len());
    prefix[..count].copy_from_slice(&key[..count]);

    let number = u128::from_be_bytes(prefix);
    ((number >> 64) as u64, number as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn keys_that_collide_under_one_seed_do_not_under_another() {
        let one = Memtable::with_seed(1);
        let other = Memtable::with_seed(2);
        // Among 2,000 keys, a few dozen pairs collide in 16 bits of the hash.
        let mut met: BTreeMap<u16, String> = BTreeMap::new();
        let mut pairs = Vec::new();
        for key in (0..2_000).map(|number| format!("key{number}")) {
            if let Some(first) = met.insert(one.hash_of(key.as_bytes()) as u16, key.clone()) {
                pairs.push((first, key));
            }
        }
        let still =
            |(a, b): &&(String, String)| other.hash_of(a.as_bytes()) as u16 == other.hash_of(b.as_bytes()) as u16;
        assert!(pairs.len() > 10, "{} pairs", pairs.len());
        assert!(pairs.iter().filter(still).count() <= 1, "{} pairs", pairs.len());
    }

    #[test]
    fn it_behaves_like_an_ordered_map() {
        let mut random = numbers(7);
        for keys in [1, 3, 40, 2_000] {
            let mut table = Memtable::with_seed(keys);
            let mut model = BTreeMap::new();
            assert_eq!(table.get(b"k"), None);

            for change in 0..4 * keys.max(50) {
                let key = match random() % keys {
                    0 => vec![b'k'; 4_097],
                    number => format!("key{number}").into_bytes(),
                };
                // Use lengths both near and far from the threshold at which a value gets its own allocation.
                let length = [random() % 50, 4_090 + random() % 12, random() % 10_000][(random() % 3) as usize];
                let value = (random() % 10 > 2).then(|| (0..length).map(|_| random() as u8).collect::<Vec<u8>>());
                let head = value.as_ref().map_or(0, |value| random() as usize % (value.len() + 1));
                table.set_joined(&key, value.as_ref().map(|value| value.split_at(head).into()));
                model.insert(key, value);
                if change % 50 == 0 {
                    table = table.clone();
                }
            }

            let wanted = || model.iter().map(|(key, value)| (&key[..], value.as_deref()));
            assert!(table.sorted().eq(wanted()));
            assert!(table.bytes() >= wanted().map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len)).sum());
            for (key, value) in &model {
                assert_eq!(table.get(key).unwrap().as_deref(), value.as_deref());
            }
            assert_eq!(table.get(b"another"), None);
        }
    }

    #[test]
    fn keys_of_one_hash_are_kept_apart() {
        let mut table = Memtable::default();
        (0..4).for_each(|number: u8| table.set(&[number], Some(&[number])));
        // Give all records the first record's hash, so that each is only found by probing past the earlier ones.
        let hash = table.hash_of(&[0]);
        let offsets = table.order();
        table.slots.fill(Slot::default());
        for offset in &offsets {
            let Err(slot) = table.find(hash, b"none of them") else { panic!("nothing has this key") };
            table.slots[slot] = Slot::new(hash, *offset);
        }
        for (number, offset) in (0..).zip(offsets) {
            let number: u8 = number;
            assert_eq!(table.find(hash, &[number]).map(|(_, found)| found), Ok(offset));
        }
        assert!(table.find(hash, &[9]).is_err());
    }

    /// Returns a simple pseudo-random number generator (an LCG).
    fn numbers(mut seed: u64) -> impl FnMut() -> u64 {
        move || {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            seed >> 33
        }
    }
}
