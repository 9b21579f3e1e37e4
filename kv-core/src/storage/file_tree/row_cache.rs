//! A cache of the records that clients read most often. A cache hit avoids reading, verifying and searching a file
//! section.
//!
//! A *row* is what one file stores for one key. Files are immutable, so writes, compactions, splits and restores never
//! make a row stale: lookups simply stop consulting its file.
//!
//! A row is only admitted on its second read, so a single pass over the data evicts nothing. Eviction uses the CLOCK
//! algorithm. Each file's rows are spread over several hash tables, because resizing one table with millions of rows
//! would stall the event loop.
//!
//! Invariant: each row has its own checksum and its own buffer, so it never keeps a whole section in memory.

use std::{
    collections::BTreeMap,
    hash::{BuildHasherDefault, Hasher},
};

use bytes::Bytes;
use indexmap::IndexMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::storage::span::StoreError;

/// Maximum combined size of a cached row's key and value, in bytes.
const ROW_BYTES_MAX: usize = 64 * 1024;
/// Memory overhead of a cached row in addition to its buffer, in bytes, assuming that its hash table is half full.
const ENTRY_BYTES: usize = 160;
/// Number of hash tables over which each file's cached rows are spread.
const TABLES_PER_FILE: u64 = 16;
/// Determines the size of the row cache's admission filter, which tracks recently read rows. The filter has one slot
/// for each 512 bytes of the cache's maximum capacity.
const BYTES_PER_FIRST_READ: usize = 512;
/// Maximum number of recently read rows that the admission filter tracks. Each takes two bytes.
const FIRST_READS_MAX: usize = 1 << 20;
/// Once the row cache is full, it admits only one in this many eligible rows. Hot keys still get in quickly, while
/// uniformly distributed reads cause little copying.
const FULL_ADMISSION_PERIOD: u64 = 8;
/// Maximum number of recently used rows that CLOCK eviction skips while it frees space for a new row. After that, the
/// new row is not cached.
const SPARED_ROWS_MAX: usize = 16;
/// Maximum number of rows that one call to [`RowCache::shrink`] evicts.
const SHRINK_ROWS_MAX: usize = 512;

/// What one file stores for a key: nothing (`None`), a tombstone (`Some(None)`), or a value.
pub type Row = Option<Option<Bytes>>;

/// A node's cache of frequently read rows. The caller identifies each opened file by a number, which must never be
/// reused.
#[derive(Debug)]
pub struct RowCache {
    /// The hash tables of cached rows, keyed by [`table_number`]. Empty tables are removed.
    tables: BTreeMap<u64, Table>,
    /// The admission filter: fingerprints of recently read rows. On a collision, the newer fingerprint overwrites the
    /// older one.
    first_reads: Vec<u16>,
    /// The CLOCK hand: the table number and position at which eviction resumes.
    hand: (u64, usize),
    offers_while_full: u64,
    bytes: usize,
    bytes_max: usize,
    seed: u64,
}

#[derive(Debug, Default)]
struct Table {
    by_hash: IndexMap<u64, CachedRow, BuildHasherDefault<IdentityHasher>>,
    bytes: usize,
}

/// A pass-through hasher for keys that are already hashes.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("the keys are of type u64");
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[derive(Debug)]
struct CachedRow {
    /// The row's key, followed by its value.
    buffer: Bytes,
    key_bytes: u16,
    kind: RowKind,
    crc: u32,
    /// The CLOCK reference bit: whether the row was read since the hand last passed it.
    is_used: bool,
}

#[derive(Clone, Copy, Debug)]
enum RowKind {
    Absent,
    Tombstone,
    Value,
}

impl RowCache {
    /// Creates an empty cache. `bytes_max` should be the largest capacity that the cache will ever have, because it
    /// also sizes the admission filter.
    #[must_use]
    pub fn new(bytes_max: usize, seed: u64) -> Self {
        Self {
            tables: BTreeMap::new(),
            first_reads: vec![0; (bytes_max / BYTES_PER_FIRST_READ).clamp(64, FIRST_READS_MAX)],
            hand: (0, 0),
            offers_while_full: 0,
            bytes: 0,
            bytes_max,
            seed,
        }
    }

    /// Returns the estimated memory used by the cached rows, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Looks up the row that `file` stores for `key`. Returns `None` on a cache miss.
    ///
    /// # Errors
    /// Fails if the cached row was corrupted in memory. The row is then evicted.
    pub fn get(&mut self, file: u64, key: &[u8]) -> Result<Option<Row>, StoreError> {
        let hash = row_hash(self.seed, file, key);
        let table = table_number(file, hash);
        let Some(rows) = self.tables.get_mut(&table) else { return Ok(None) };
        let Some(cached) = rows.by_hash.get_mut(&hash).filter(|cached| cached.has_key(key)) else { return Ok(None) };
        if cached.checksum(hash) != cached.crc {
            self.remove(table, hash);
            return Err(StoreError("a cached row has changed in memory".to_owned()));
        }

        cached.is_used = true;
        Ok(Some(match cached.kind {
            RowKind::Absent => None,
            RowKind::Tombstone => Some(None),
            RowKind::Value => Some(Some(cached.buffer.slice(key.len()..))),
        }))
    }

    /// Offers the cache a row that a get has read from a verified file section. The cache stores a copy if its
    /// admission policy accepts the row.
    pub fn offer(&mut self, file: u64, key: &[u8], row: &Row) {
        let (kind, value) = match row {
            None => (RowKind::Absent, &[][..]),
            Some(None) => (RowKind::Tombstone, &[][..]),
            Some(Some(value)) => (RowKind::Value, &value[..]),
        };
        let Ok(key_bytes) = u16::try_from(key.len()) else { return };
        let row_bytes = key.len() + value.len();
        let bytes = memory_bytes(row_bytes);
        let hash = row_hash(self.seed, file, key);
        if row_bytes > ROW_BYTES_MAX || !self.record_read(hash) || !self.evict_to_fit(bytes) {
            return;
        }

        let mut cached = CachedRow { buffer: [key, value].concat().into(), key_bytes, kind, crc: 0, is_used: false };
        cached.crc = cached.checksum(hash);

        // Evict any row of a different key that has the same hash.
        let table = table_number(file, hash);
        self.remove(table, hash);
        let rows = self.tables.entry(table).or_default();
        rows.by_hash.insert(hash, cached);
        rows.bytes += bytes;
        self.bytes += bytes;
    }

    /// Removes all cached rows of a file and returns them. There may be millions, so the caller should drop the result
    /// without holding a lock.
    pub fn remove_file(&mut self, file: u64) -> impl Sized + use<> {
        let numbers = table_number(file, 0)..=table_number(file, u64::MAX);
        let tables: Vec<_> = numbers.filter_map(|table| self.tables.remove(&table)).collect();
        self.bytes -= tables.iter().map(|rows| rows.bytes).sum::<usize>();
        tables
    }

    /// Sets the cache's capacity, and evicts a batch of rows if the cache exceeds it. Returns the evicted buffers. Call
    /// this repeatedly until the result is empty.
    pub fn shrink(&mut self, bytes_max: usize) -> Vec<Bytes> {
        self.bytes_max = bytes_max;
        let mut evicted = Vec::new();
        while self.bytes > bytes_max
            && evicted.len() < SHRINK_ROWS_MAX
            && let Some((table, hash, _)) = self.advance_hand()
        {
            evicted.extend(self.remove(table, hash));
        }
        evicted
    }

    /// Records a read in the admission filter, and returns whether the row was also read recently.
    fn record_read(&mut self, hash: u64) -> bool {
        let slot = hash as u32 as usize % self.first_reads.len();
        let fingerprint = (hash >> 48) as u16 | 1;
        std::mem::replace(&mut self.first_reads[slot], fingerprint) == fingerprint
    }

    /// Tries to free space for `bytes` more bytes by evicting rows, and returns whether they now fit. This examines
    /// only a few rows, because it blocks the event loop.
    fn evict_to_fit(&mut self, bytes: usize) -> bool {
        if self.bytes + bytes <= self.bytes_max {
            return true;
        }

        self.offers_while_full += 1;
        let is_shrinking = self.bytes > self.bytes_max;
        if is_shrinking || bytes > self.bytes_max || !self.offers_while_full.is_multiple_of(FULL_ADMISSION_PERIOD) {
            return false;
        }

        let mut spared = 0;
        while self.bytes + bytes > self.bytes_max {
            match self.advance_hand() {
                Some((table, hash, false)) => drop(self.remove(table, hash)),
                Some(_) if spared < SPARED_ROWS_MAX => spared += 1,
                _ => return false,
            }
        }
        true
    }

    /// Advances the CLOCK hand past the next row and clears its reference bit. Returns the row's table number and hash,
    /// and whether the bit was set.
    fn advance_hand(&mut self) -> Option<(u64, u64, bool)> {
        for (first_table, first_position) in [self.hand, (0, 0)] {
            for (&table, rows) in self.tables.range_mut(first_table..) {
                let position = if table == first_table { first_position } else { 0 };
                if let Some((&hash, cached)) = rows.by_hash.get_index_mut(position) {
                    self.hand = (table, position + 1);
                    return Some((table, hash, std::mem::take(&mut cached.is_used)));
                }
            }
        }
        None
    }

    fn remove(&mut self, table: u64, hash: u64) -> Option<Bytes> {
        let rows = self.tables.get_mut(&table)?;
        // The newest row is swapped into this position. That is behind the hand, so it survives a full rotation.
        let buffer = rows.by_hash.swap_remove(&hash)?.buffer;
        rows.bytes -= memory_bytes(buffer.len());
        self.bytes -= memory_bytes(buffer.len());

        if rows.by_hash.is_empty() {
            self.tables.remove(&table);
        } else if rows.by_hash.len() < rows.by_hash.capacity() / 3 {
            rows.by_hash.shrink_to_fit();
        }
        Some(buffer)
    }
}

impl Default for RowCache {
    /// Creates a cache with zero capacity, which admits no rows.
    fn default() -> Self {
        Self::new(0, 0)
    }
}

impl CachedRow {
    fn has_key(&self, key: &[u8]) -> bool {
        self.buffer.get(..self.key_bytes.into()) == Some(key)
    }

    /// Computes the cached row's CRC. The CRC is seeded with `hash`, the hash of the row's file number and key, so it
    /// also covers the file number.
    fn checksum(&self, hash: u64) -> u32 {
        let mut hasher = crc32fast::Hasher::new_with_initial(hash as u32 ^ self.kind as u32);
        hasher.update(&self.buffer);
        hasher.finalize()
    }
}

fn row_hash(seed: u64, file: u64, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, seed.wrapping_add(file))
}

/// Returns the number of the hash table that holds a row. It uses the middle bits of the hash, because the table itself
/// uses the lowest and highest bits.
fn table_number(file: u64, hash: u64) -> u64 {
    file * TABLES_PER_FILE + (hash >> 32) % TABLES_PER_FILE
}

/// Estimates the memory used by a cached row of the given size, allowing for the allocator rounding its buffer up by as
/// much as 25%.
fn memory_bytes(row_bytes: usize) -> usize {
    ENTRY_BYTES + row_bytes + row_bytes / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(bytes: usize) -> Row {
        Some(Some(vec![7; bytes].into()))
    }

    /// Simulates a get of a 100-byte row, and returns whether it was a cache hit.
    fn read(cache: &mut RowCache, number: u32) -> bool {
        let file = u64::from(number % 3);
        let key = number.to_be_bytes();
        let is_cached = cache.get(file, &key).unwrap().is_some();
        if !is_cached {
            cache.offer(file, &key, &value(96));
        }
        is_cached
    }

    fn cache_with(row: &Row) -> RowCache {
        let mut cache = RowCache::new(1 << 20, 1);
        cache.offer(1, b"key", row);
        assert_eq!(cache.bytes(), 0, "one read admits nothing");
        cache.offer(1, b"key", row);
        cache
    }

    #[test]
    fn a_row_is_cached_at_its_second_read_and_only_for_its_file() {
        for row in [None, Some(None), value(0), value(ROW_BYTES_MAX - 3)] {
            let mut cache = cache_with(&row);
            assert_eq!(cache.get(1, b"key"), Ok(Some(row)));
            assert_eq!(cache.get(2, b"key"), Ok(None));

            cache.remove_file(1);
            assert_eq!(cache.get(1, b"key"), Ok(None));
            assert_eq!(cache.bytes(), 0);
        }
        assert_eq!(cache_with(&value(ROW_BYTES_MAX)).bytes(), 0);
    }

    #[test]
    fn a_row_keeps_no_section_in_memory() {
        let section = Bytes::from(vec![7; 4_096]);
        let cache = cache_with(&Some(Some(section.slice(..10))));
        assert!(cache.bytes() > 0);
        assert!(section.is_unique());
    }

    #[test]
    fn a_corrupt_row_fails_one_lookup() {
        let corruptions: [fn(&mut CachedRow); 2] =
            [|row| row.buffer = Bytes::from_static(b"key\x06"), |row| row.kind = RowKind::Absent];
        for corrupt in corruptions {
            let mut cache = cache_with(&value(1));
            cache.tables.values_mut().flat_map(|rows| rows.by_hash.values_mut()).for_each(corrupt);
            assert!(cache.get(1, b"key").is_err());
            assert_eq!(cache.get(1, b"key"), Ok(None));
        }
    }

    #[test]
    fn hot_rows_enter_a_full_cache_and_stay() {
        let bytes_max = 200 * memory_bytes(100);
        let mut cache = RowCache::new(bytes_max, 1);
        for step in 0..10_000 {
            read(&mut cache, 100 + step / 2);
            if step > 1_000 {
                let is_cached = read(&mut cache, step % 11);
                assert!(is_cached || step < 5_000, "{step}");
                assert_eq!(cache.bytes(), bytes_max);
            }
        }
    }

    #[test]
    fn the_cache_shrinks_incrementally_and_never_during_a_get() {
        let mut cache = RowCache::new(1 << 20, 1);
        (0..2_000).for_each(|step| _ = read(&mut cache, step / 2));
        let bytes_max = 100 * memory_bytes(100);

        assert_eq!(cache.shrink(bytes_max).len(), SHRINK_ROWS_MAX);
        assert!((0..100).all(|_| !read(&mut cache, 5_000)));
        assert_eq!(cache.shrink(bytes_max).len(), 900 - SHRINK_ROWS_MAX);
        assert_eq!(cache.bytes(), bytes_max);
    }
}
