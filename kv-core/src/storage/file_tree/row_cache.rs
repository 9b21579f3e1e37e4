//! Caches the records that gets read often. A hit neither reads, checks nor searches a section.
//!
//! A *row* is what one file has for one key. Files never change, so no write, merge, split or restore makes a row
//! stale: a lookup just stops asking its file.
//!
//! A row is admitted at its second read, so one pass over the data displaces nothing. Eviction is by CLOCK. Each file
//! has several hash tables, because one table of millions would hold up a turn whenever it grows.
//!
//! Invariant: each row has its own checksum, and its own buffer, which keeps no section in memory.

use std::{
    collections::BTreeMap,
    hash::{BuildHasherDefault, Hasher},
};

use bytes::Bytes;
use indexmap::IndexMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::storage::span::StoreError;

/// Most bytes of the key and value of a cached row.
const ROW_BYTES_MAX: usize = 64 * 1024;
/// The memory of a row beside its buffer, in a table that is half full.
const ENTRY_BYTES: usize = 160;
/// The rows of a file are spread over so many tables.
const TABLES_PER_FILE: u64 = 16;
/// One first read is remembered for so many bytes of the cache's largest bound.
const BYTES_PER_FIRST_READ: usize = 512;
/// Most first reads that are remembered. Each takes two bytes.
const FIRST_READS_MAX: usize = 1 << 20;
/// A full cache admits one of so many rows. Hot keys soon get in, and uniform reads pay for few copies.
const FULL_ADMISSION_PERIOD: u64 = 8;
/// An admission gives up after it has passed so many rows that are in use.
const SPARED_ROWS_MAX: usize = 16;
/// Most rows that one call of [`RowCache::shrink`] evicts.
const SHRINK_ROWS_MAX: usize = 512;

/// The record of a key in one file: nothing, a tombstone (`Some(None)`), or a value.
pub type Row = Option<Option<Bytes>>;

/// The cached rows of a node. The caller gives each opened file a number, which it must never use again.
#[derive(Debug)]
pub struct RowCache {
    /// By [`table_number`]. No table here is without rows.
    tables: BTreeMap<u64, Table>,
    /// Fingerprints of rows that were read lately. A later one takes the slot of an earlier one.
    first_reads: Vec<u16>,
    /// The table and position at which eviction goes on.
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

/// For keys that are hashes already.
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
    /// The key, and then the value.
    buffer: Bytes,
    key_bytes: u16,
    kind: RowKind,
    crc: u32,
    /// Whether it was read since the hand passed it.
    is_used: bool,
}

#[derive(Clone, Copy, Debug)]
enum RowKind {
    Absent,
    Tombstone,
    Value,
}

impl RowCache {
    /// An empty cache with the largest bound that it will have.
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

    /// The memory that the rows take.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The row of a key in a file, if it is cached.
    ///
    /// # Errors
    /// If it has changed in memory. It is dropped then.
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

    /// Notes that a get has read this row from a checked section, and may keep a copy.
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

        // Another key may have the same hash.
        let table = table_number(file, hash);
        self.remove(table, hash);
        let rows = self.tables.entry(table).or_default();
        rows.by_hash.insert(hash, cached);
        rows.bytes += bytes;
        self.bytes += bytes;
    }

    /// Takes out the rows of a file. They may be millions, so the caller drops them without holding a lock.
    pub fn remove_file(&mut self, file: u64) -> impl Sized + use<> {
        let numbers = table_number(file, 0)..=table_number(file, u64::MAX);
        let tables: Vec<_> = numbers.filter_map(|table| self.tables.remove(&table)).collect();
        self.bytes -= tables.iter().map(|rows| rows.bytes).sum::<usize>();
        tables
    }

    /// Sets the bound, and takes out some of the rows beyond it. The caller repeats this until it returns none.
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

    /// Remembers a read of a row. Returns whether an earlier one was remembered.
    fn record_read(&mut self, hash: u64) -> bool {
        let slot = hash as u32 as usize % self.first_reads.len();
        let fingerprint = (hash >> 48) as u16 | 1;
        std::mem::replace(&mut self.first_reads[slot], fingerprint) == fingerprint
    }

    /// Returns whether so many more bytes fit, perhaps after evictions. It passes few rows, since a turn waits.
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

    /// Moves the hand past the next row. Returns its table and hash, and whether it was used since the last round.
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
        // The newest row takes its position, which is behind the hand, and so stays for a whole round.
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
    /// A cache without room.
    fn default() -> Self {
        Self::new(0, 0)
    }
}

impl CachedRow {
    fn has_key(&self, key: &[u8]) -> bool {
        self.buffer.get(..self.key_bytes.into()) == Some(key)
    }

    /// Through the hash, it also covers the number of the file.
    fn checksum(&self, hash: u64) -> u32 {
        let mut hasher = crc32fast::Hasher::new_with_initial(hash as u32 ^ self.kind as u32);
        hasher.update(&self.buffer);
        hasher.finalize()
    }
}

fn row_hash(seed: u64, file: u64, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, seed.wrapping_add(file))
}

/// The table of a row. It goes by the middle of the hash, since a table uses the lowest and the highest bits.
fn table_number(file: u64, hash: u64) -> u64 {
    file * TABLES_PER_FILE + (hash >> 32) % TABLES_PER_FILE
}

/// The memory of a row. The allocator rounds its buffer up by as much as a quarter.
fn memory_bytes(row_bytes: usize) -> usize {
    ENTRY_BYTES + row_bytes + row_bytes / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(bytes: usize) -> Row {
        Some(Some(vec![7; bytes].into()))
    }

    /// Reads a row of 100 bytes as a get does. Returns whether it was cached.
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
    fn a_damaged_row_is_an_error_once() {
        let damages: [fn(&mut CachedRow); 2] =
            [|row| row.buffer = Bytes::from_static(b"key\x06"), |row| row.kind = RowKind::Absent];
        for damage in damages {
            let mut cache = cache_with(&value(1));
            cache.tables.values_mut().flat_map(|rows| rows.by_hash.values_mut()).for_each(damage);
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
    fn the_cache_shrinks_in_steps_and_leaves_none_of_that_to_a_get() {
        let mut cache = RowCache::new(1 << 20, 1);
        (0..2_000).for_each(|step| _ = read(&mut cache, step / 2));
        let bytes_max = 100 * memory_bytes(100);

        assert_eq!(cache.shrink(bytes_max).len(), SHRINK_ROWS_MAX);
        assert!((0..100).all(|_| !read(&mut cache, 5_000)));
        assert_eq!(cache.shrink(bytes_max).len(), 900 - SHRINK_ROWS_MAX);
        assert_eq!(cache.bytes(), bytes_max);
    }
}
