//! Caches the hashes that a replica's large records contribute to its digest.
//!
//! Writing a checkpoint subtracts each replaced record from the digest. On a cache hit, the old record doesn't have to
//! be looked up, read, decompressed and hashed. The cache is filled as checkpoints write records, and is not persisted.
//!
//! Invariant: every entry describes a record of the newest checkpoint. The task that writes the next checkpoint
//! therefore takes ownership of the cache, and hands it back only once that checkpoint is durable. A failed checkpoint
//! or a load discards the cache.
//!
//! The hashes are not stored on disk, because fetching one would take a disk read, just like fetching the record
//! itself. Caching the hashes of small records too would take too much memory.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::state::memtable::Memtable;

/// A value counts as large if it is at least this many times the size of its hash cache entry.
pub(crate) const LARGE_VALUE_FACTOR: usize = 8;
/// Approximate memory used by a cache entry, excluding its key.
const ENTRY_BYTES: usize = 48;

/// A record's hash and value size. Together with the key, these determine the record's contribution to the state's
/// digest and size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HashedRecord {
    pub(crate) hash: u128,
    pub(crate) value_bytes: usize,
}

impl HashedRecord {
    /// Encodes the record's hash and size as a cache entry, with a checksum. Entries may stay in memory for months, and
    /// an undetected bit flip would corrupt the digest of every later checkpoint.
    fn encode(self, key: &[u8]) -> [u8; 24] {
        let mut entry = [0; 24];
        entry[..16].copy_from_slice(&self.hash.to_le_bytes());
        entry[16..20].copy_from_slice(&(self.value_bytes as u32).to_le_bytes());

        let checksum = xxh3_64_with_seed(&entry[..20], xxh3_64_with_seed(key, 0)) as u32;
        entry[20..].copy_from_slice(&checksum.to_le_bytes());
        entry
    }

    fn decode(key: &[u8], entry: &[u8]) -> Option<Self> {
        let (hash, rest) = entry.split_first_chunk()?;
        let value_bytes = u32::from_le_bytes(*rest.first_chunk()?) as usize;
        let record = Self { hash: u128::from_le_bytes(*hash), value_bytes };
        (record.encode(key) == entry).then_some(record)
    }
}

/// Returns whether a value is at least `factor` times the size of the hash cache entry for its key.
pub(crate) fn is_large_value(key: &[u8], value_bytes: usize, factor: usize) -> bool {
    value_bytes >= factor * (key.len() + ENTRY_BYTES)
}

#[derive(Clone, Debug)]
pub(crate) struct HashCache {
    entries: Memtable,
    /// A record's hash is cached only if its value is at least this many times the size of the cache entry. Equals
    /// [`LARGE_VALUE_FACTOR`], or less in simulations.
    factor: usize,
}

impl HashCache {
    pub(crate) fn new(seed: u64, factor: usize) -> Self {
        Self { entries: Memtable::with_seed(seed), factor }
    }

    /// Updates the cache after `key` was written, or deleted if `new` is `None`. Returns the hash and size of the key's
    /// previous record on a cache hit.
    pub(crate) fn replace(&mut self, key: &[u8], new: Option<HashedRecord>) -> Option<HashedRecord> {
        let entry = self.entries.offset_of(key).and_then(|place| self.entries.record(place).1);
        let had_entry = entry.is_some();
        let old = entry.and_then(|entry| HashedRecord::decode(key, entry));

        match new.filter(|new| is_large_value(key, new.value_bytes, self.factor)) {
            Some(new) => self.entries.set(key, Some(&new.encode(key))),
            None if had_entry => self.entries.set(key, None),
            None => {}
        }
        old
    }

    /// Returns whether the cache is within the maximum size expected for a replica with `live_bytes` of data. The
    /// entries of deleted keys are never freed, so a queue workload eventually exceeds that size.
    pub(crate) fn fits(&self, live_bytes: u64) -> bool {
        (self.entries.bytes() * self.factor) as u64 <= live_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: HashedRecord = HashedRecord { hash: u128::MAX / 7, value_bytes: 1_000 };

    #[test]
    fn an_entry_with_a_flipped_bit_or_of_another_key_is_a_miss() {
        let entry = LARGE.encode(b"a");
        assert_eq!(HashedRecord::decode(b"a", &entry), Some(LARGE));
        assert_eq!(HashedRecord::decode(b"b", &entry), None);

        for bit in 0..8 * entry.len() {
            let mut flipped = entry;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(HashedRecord::decode(b"a", &flipped), None, "bit {bit}");
        }
    }

    #[test]
    fn small_values_are_not_cached_and_deleted_keys_make_the_cache_too_large() {
        let mut cache = HashCache::new(1, LARGE_VALUE_FACTOR);
        cache.replace(b"short", Some(HashedRecord { value_bytes: 128, ..LARGE }));
        assert!(cache.fits(0));

        cache.replace(b"kept", Some(LARGE));
        assert!(cache.fits(1_000));

        for key in 0..10 {
            cache.replace(&[key], Some(LARGE));
            assert_eq!(cache.replace(&[key], None), Some(LARGE));
        }
        assert!(!cache.fits(1_000));
    }
}
