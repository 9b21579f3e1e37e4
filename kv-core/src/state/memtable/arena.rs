//! The arena that stores a memtable's records, with keys and values packed together in a few large chunks.
//!
//! If each record had its own allocation, every write would allocate and free the old record, and dropping a memtable
//! would free a hundred thousand records in one go. In the arena, a new value overwrites the old one in place if it
//! fits, and a memtable is freed chunk by chunk. A record that doesn't fit is appended again, including its key, and
//! its old space is wasted until the memtable is dropped. The value then gets at least twice its previous capacity. A
//! record therefore moves at most a dozen times, and its old copies take at most twice the space of the current one.
//!
//! A large value has its own allocation, which readers share, because copying it would cost more than reference
//! counting.
//!
//! Pinning a memtable *seals* its full chunks and large values, and shares them with the pin. Sealed bytes never
//! change, and count towards the memtable's size until it is dropped. A sealed record is replaced like one that doesn't
//! fit, except that its capacity doesn't grow.
//!
//! [`Memtable`](super::table::Memtable) provides the lookup by key.

use std::{ops::Deref, sync::Arc};

use bytes::Bytes;

/// Size in bytes of the header of a memtable record. The header holds the key length, the space reserved for the value,
/// and the value's kind and length. The reserved space is rounded up so that every record is aligned to this size.
const HEAD_BYTES: usize = 8;
/// Maximum size of an arena chunk in bytes. Every record fits in one chunk, and an offset within a chunk fits in
/// [`OFFSET_BITS`].
const CHUNK_BYTES: usize = 64 * 1024;
/// Size of the arena's first chunk in bytes, which is small because most memtables hold little data. Each later chunk
/// is as large as all earlier ones combined, up to `CHUNK_BYTES`.
const CHUNK_BYTES_MIN: usize = 512;
/// Maximum size in bytes of a value that is stored inline in an arena chunk. Larger values get their own allocation.
pub(super) const INLINE_VALUE_BYTES_MAX: usize = 4096;
/// Number of low bits in a [`RecordOffset`] that hold the record's offset within its chunk, in units of 8 bytes.
const OFFSET_BITS: u32 = (CHUNK_BYTES / HEAD_BYTES).trailing_zeros();

/// The location of a record in a memtable's arena.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordOffset(pub(crate) u32);

/// A position for iterating over an arena. It lies between two records, or after the last one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ArenaCursor {
    chunk: usize,
    offset: usize,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Arena {
    /// The chunks that hold the records. Only the last chunk grows, up to its initial capacity, and it is never sealed.
    chunks: Vec<Chunk>,
    chunk_bytes: usize,
    large_values: Vec<Bytes>,
    /// Indexes of the unused slots in `large_values`.
    free_large_slots: Vec<u32>,
    /// Number of leading slots in `large_values` that are sealed, and so must not be modified or reused.
    sealed_large_values: usize,
    bytes: usize,
}

#[derive(Clone, Debug)]
enum Chunk {
    Open(Vec<u8>),
    Sealed(Arc<Vec<u8>>),
}

impl Deref for Chunk {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Open(bytes) => bytes,
            Self::Sealed(bytes) => bytes,
        }
    }
}

impl Chunk {
    #[inline]
    fn open(&mut self) -> &mut Vec<u8> {
        let Self::Open(bytes) = self else { unreachable!("nothing is written into a sealed chunk") };
        bytes
    }
}

#[derive(Clone, Copy)]
struct RecordHeader {
    key_bytes: u16,
    capacity: u16,
    kind: ValueKind,
}

/// How a record's value is stored.
#[derive(Clone, Copy)]
enum ValueKind {
    Removed,
    /// The value is stored directly after the key, and has this length in bytes.
    Inline(u16),
    /// The value is stored at this index in `Arena::large_values`.
    Large(u32),
}

impl Arena {
    /// Returns the arena's size in bytes, including all records, the space wasted by moved records, and large values.
    /// Unused space at the end of chunks is not counted.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the total size of the separately allocated large values, in bytes.
    pub(super) fn large_value_bytes(&self) -> usize {
        self.bytes - self.chunks.iter().map(|chunk| chunk.len()).sum::<usize>()
    }

    /// Makes the arena's records immutable, so that a clone can share them instead of copying them. Only the last
    /// chunk, which is still being filled, stays mutable.
    pub(crate) fn seal(&mut self) {
        for chunk in self.chunks.iter_mut().rev().skip(1) {
            let Chunk::Open(bytes) = chunk else { break };
            *chunk = Chunk::Sealed(Arc::new(std::mem::take(bytes)));
        }
        self.free_large_slots.clear();
        self.sealed_large_values = self.large_values.len();
    }

    /// Returns the number of bytes that cloning the arena would copy after [`Self::seal`] has made its full chunks
    /// shareable.
    pub(crate) fn copied_bytes(&self) -> usize {
        size_of_val(&self.chunks[..])
            + size_of_val(&self.large_values[..])
            + self.chunks.last().map_or(0, |last| last.len())
    }

    /// Appends a record and returns its location. The value is the concatenation of two parts, or `None` for a
    /// tombstone.
    pub(crate) fn add(&mut self, key: &[u8], value: Option<[&[u8]; 2]>) -> RecordOffset {
        let short = value.map_or(0, bytes_of);
        self.add_with_capacity(key, if short > INLINE_VALUE_BYTES_MAX { 0 } else { short }, value)
    }

    /// Replaces a record's value, and returns the record's location, which changes if the record had to move.
    pub(crate) fn replace(
        &mut self,
        record_offset: RecordOffset,
        key: &[u8],
        value: Option<[&[u8]; 2]>,
    ) -> RecordOffset {
        let head = self.head(record_offset);
        let capacity = usize::from(head.capacity);
        if let ValueKind::Large(number) = head.kind
            && number as usize >= self.sealed_large_values
        {
            let old = std::mem::take(&mut self.large_values[number as usize]);
            self.bytes -= old.len();
            self.free_large_slots.push(number);
        }

        let short = value.map_or(0, bytes_of);
        if short <= INLINE_VALUE_BYTES_MAX && short > capacity {
            return self.add_with_capacity(key, short.max(2 * capacity).min(INLINE_VALUE_BYTES_MAX), value);
        }

        if matches!(self.chunks[split(record_offset).0], Chunk::Sealed(_)) {
            point!(SealedRecordReplaced);
            return self.add(key, value);
        }

        let kind = self.store(value);
        let record = self.record_mut(record_offset);
        record[..HEAD_BYTES].copy_from_slice(&RecordHeader { kind, ..head }.to_bytes());
        if let (ValueKind::Inline(_), Some([first, rest])) = (kind, value) {
            let into = &mut record[HEAD_BYTES + usize::from(head.key_bytes)..][..short];
            let (into_first, into_rest) = into.split_at_mut(first.len());
            into_first.copy_from_slice(first);
            into_rest.copy_from_slice(rest);
        }
        record_offset
    }

    /// Returns the key of the record at `record_offset`.
    #[inline]
    pub(crate) fn key(&self, record_offset: RecordOffset) -> &[u8] {
        let record = self.record(record_offset);
        &record[HEAD_BYTES..][..usize::from(RecordHeader::of(record).key_bytes)]
    }

    /// Returns the key and value of the record at `record_offset`. The value is `None` for a tombstone.
    pub(crate) fn get(&self, record_offset: RecordOffset) -> (&[u8], Option<&[u8]>) {
        let record = self.record(record_offset);
        let head = RecordHeader::of(record);
        let (key, capacity) = record[HEAD_BYTES..].split_at(usize::from(head.key_bytes));
        let value = match head.kind {
            ValueKind::Removed => None,
            ValueKind::Inline(bytes) => Some(&capacity[..usize::from(bytes)]),
            ValueKind::Large(number) => Some(&self.large_values[number as usize][..]),
        };
        (key, value)
    }

    /// Returns a record's value as owned [`Bytes`], or `None` for a tombstone. An inline value is copied, and a large
    /// value is shared by reference.
    pub(crate) fn share(&self, record_offset: RecordOffset) -> Option<Bytes> {
        match self.head(record_offset).kind {
            ValueKind::Large(number) => Some(self.large_values[number as usize].clone()),
            _ => self.get(record_offset).1.map(Bytes::copy_from_slice),
        }
    }

    /// Returns the record after `cursor` in insertion order, and advances the cursor. A record that was relocated
    /// within the arena is returned once for each location. Its key can still be read at the old locations.
    pub(crate) fn next_added(&self, cursor: &mut ArenaCursor) -> Option<RecordOffset> {
        if !self.has_records_after(*cursor) {
            return None;
        }
        if cursor.offset == self.chunks[cursor.chunk].len() {
            *cursor = ArenaCursor { chunk: cursor.chunk + 1, offset: 0 };
        }
        let record_offset = record_offset_at(cursor.chunk, cursor.offset);
        let head = self.head(record_offset);
        cursor.offset += HEAD_BYTES + usize::from(head.key_bytes) + usize::from(head.capacity);
        Some(record_offset)
    }

    /// Returns whether there are any records after the cursor `cursor`.
    pub(crate) fn has_records_after(&self, cursor: ArenaCursor) -> bool {
        self.chunks.last().is_some_and(|last| cursor.chunk + 1 < self.chunks.len() || cursor.offset < last.len())
    }

    fn add_with_capacity(&mut self, key: &[u8], capacity: usize, value: Option<[&[u8]; 2]>) -> RecordOffset {
        let bytes = (HEAD_BYTES + key.len() + capacity).next_multiple_of(HEAD_BYTES);
        let kind = self.store(value);
        let head = RecordHeader {
            key_bytes: u16::try_from(key.len()).expect("a record's key has little more than a key may have, 4 KiB"),
            capacity: u16::try_from(bytes - HEAD_BYTES - key.len()).expect("a short value has at most 4 KiB"),
            kind,
        };
        self.bytes += bytes;

        let number = self.chunk_with_capacity(bytes);
        let chunk = self.chunks[number].open();
        let at = chunk.len();
        chunk.extend_from_slice(&head.to_bytes());
        chunk.extend_from_slice(key);
        if let (ValueKind::Inline(_), Some(parts)) = (kind, value) {
            parts.iter().for_each(|part| chunk.extend_from_slice(part));
        }

        assert!(chunk.len() <= at + bytes, "a value fits the room of its record");
        assert!(at < CHUNK_BYTES, "the offset of a record fits into its place");
        chunk.resize(at + bytes, 0);
        record_offset_at(number, at)
    }

    /// Returns the `ValueKind` for a record's header, first storing the value in its own allocation if it is too large
    /// to be inline.
    fn store(&mut self, value: Option<[&[u8]; 2]>) -> ValueKind {
        let Some(parts) = value else { return ValueKind::Removed };
        let bytes = bytes_of(parts);
        if bytes <= INLINE_VALUE_BYTES_MAX {
            return ValueKind::Inline(u16::try_from(bytes).expect("a short value has at most 4 KiB"));
        }
        self.bytes += bytes;
        let long = Bytes::from(parts.concat());
        let number = match self.free_large_slots.pop() {
            Some(number) => {
                self.large_values[number as usize] = long;
                number
            }
            None => {
                self.large_values.push(long);
                u32::try_from(self.large_values.len() - 1).expect("a table has far fewer than 2 billion long values")
            }
        };
        ValueKind::Large(number)
    }

    /// Returns the index of a chunk with space for `bytes` more bytes, allocating a new chunk if necessary.
    fn chunk_with_capacity(&mut self, bytes: usize) -> usize {
        let held = self.chunks.last().map_or(0, |last| last.len());
        if self.chunks.is_empty() || held + bytes > self.chunk_bytes {
            let before: usize = self.chunks.iter().map(|chunk| chunk.len()).sum();
            self.chunk_bytes = before.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES).max(bytes);
            self.chunks.push(Chunk::Open(Vec::with_capacity(self.chunk_bytes)));
        }
        self.chunks.len() - 1
    }

    fn head(&self, record_offset: RecordOffset) -> RecordHeader {
        RecordHeader::of(self.record(record_offset))
    }

    /// Returns the bytes from the start of the record at `record_offset` to the end of its chunk.
    fn record(&self, record_offset: RecordOffset) -> &[u8] {
        let (chunk, at) = split(record_offset);
        &self.chunks[chunk][at..]
    }

    fn record_mut(&mut self, record_offset: RecordOffset) -> &mut [u8] {
        let (chunk, at) = split(record_offset);
        &mut self.chunks[chunk].open()[at..]
    }
}

impl RecordHeader {
    fn of(record: &[u8]) -> Self {
        let head = u64::from_le_bytes(*record.first_chunk().expect("a record begins with its head"));
        let [key_bytes, capacity] = [head as u16, (head >> 16) as u16];
        let kind = match (head >> 32) as u32 {
            u32::MAX => ValueKind::Removed,
            long if long & Self::LARGE_FLAG != 0 => ValueKind::Large(long & !Self::LARGE_FLAG),
            bytes => ValueKind::Inline(bytes as u16),
        };
        Self { key_bytes, capacity, kind }
    }

    fn to_bytes(self) -> [u8; HEAD_BYTES] {
        let value = match self.kind {
            ValueKind::Removed => u32::MAX,
            ValueKind::Inline(bytes) => u32::from(bytes),
            ValueKind::Large(number) => number | Self::LARGE_FLAG,
        };
        (u64::from(self.key_bytes) | (u64::from(self.capacity) << 16) | (u64::from(value) << 32)).to_le_bytes()
    }

    /// The bit in a record's header that marks a separately allocated large value.
    const LARGE_FLAG: u32 = 1 << 31;
}

fn record_offset_at(chunk: usize, offset: usize) -> RecordOffset {
    let record_offset = (chunk << OFFSET_BITS) | (offset / HEAD_BYTES);
    RecordOffset(u32::try_from(record_offset).expect("a table is far smaller than 32 GiB"))
}

fn split(record_offset: RecordOffset) -> (usize, usize) {
    let record_offset = record_offset.0 as usize;
    (record_offset >> OFFSET_BITS, (record_offset & ((1 << OFFSET_BITS) - 1)) * HEAD_BYTES)
}

fn bytes_of(parts: [&[u8]; 2]) -> usize {
    parts[0].len() + parts[1].len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|at| at as u8).collect()
    }

    #[test]
    fn a_value_is_replaced_in_place_if_it_fits_and_moved_otherwise() {
        let mut arena = Arena::default();
        let record_offset = arena.add(b"key", Some([b"12", b"3"]));
        let next = arena.add(b"next", Some([b"", b"unharmed"]));
        let bytes = arena.bytes();
        for parts in [[&b"4"[..], b"56"], [b"", b"7"], [b"12345", b""]] {
            assert_eq!(arena.replace(record_offset, b"key", Some(parts)), record_offset, "8 bytes with its key");
            assert_eq!(arena.get(record_offset), (&b"key"[..], Some(&parts.concat()[..])));
        }
        assert_eq!(arena.replace(record_offset, b"key", None), record_offset);
        assert_eq!((arena.get(record_offset), arena.bytes()), ((&b"key"[..], None), bytes));
        let moved = arena.replace(record_offset, b"key", Some([b"123456", b""]));
        assert_ne!(moved, record_offset);
        assert_eq!(arena.get(moved), (&b"key"[..], Some(&b"123456"[..])));
        assert_eq!(arena.get(next), (&b"next"[..], Some(&b"unharmed"[..])));
        // The value now has twice its old capacity, rounded up to the 8-byte alignment.
        assert_eq!(arena.replace(moved, b"key", Some([b"1234567890", b""])), moved);
    }

    #[test]
    fn a_record_that_grows_bit_by_bit_moves_a_few_times() {
        let mut arena = Arena::default();
        let mut places = vec![arena.add(b"key", None)];
        for bytes in 0..=INLINE_VALUE_BYTES_MAX {
            let last = places[places.len() - 1];
            let record_offset = arena.replace(last, b"key", Some([&value(bytes), b""]));
            assert_eq!(arena.get(record_offset).1, Some(&value(bytes)[..]));
            if record_offset != last {
                places.push(record_offset);
            }
        }
        assert!(places.len() <= 11, "from 5 bytes to 4,096: {}", places.len());
        assert!(arena.bytes() < 3 * INLINE_VALUE_BYTES_MAX + 11 * (HEAD_BYTES + 8), "{}", arena.bytes());
    }

    #[test]
    fn large_values_are_shared_and_freed_when_replaced() {
        let mut arena = Arena::default();
        let record_offset = arena.add(b"key", Some([b"head", &value(INLINE_VALUE_BYTES_MAX)]));
        let shared = arena.share(record_offset).unwrap();
        assert_eq!(shared, [b"head", &value(INLINE_VALUE_BYTES_MAX)[..]].concat());
        assert!(!shared.is_unique());
        let other = arena.add(b"other", Some([&value(5000), b""]));
        assert_eq!(arena.replace(record_offset, b"key", None), record_offset);
        assert!(shared.is_unique());
        assert_eq!(arena.share(record_offset), None);
        // The removed value's slot is reused.
        assert_eq!(arena.replace(record_offset, b"key", Some([&value(6000), b""])), record_offset);
        assert_eq!((arena.large_values.len(), arena.free_large_slots.len()), (2, 0));
        assert_eq!(arena.get(other).1, Some(&value(5000)[..]));
        let short = arena.replace(record_offset, b"key", Some([&value(10), b""]));
        assert_eq!(arena.get(short), (&b"key"[..], Some(&value(10)[..])));
        assert!(arena.share(short).unwrap().is_unique());
        assert_eq!(arena.bytes(), 16 + (8 + 5 + 3) + (8 + 3 + 13) + 5000);
    }

    #[test]
    fn a_large_table_uses_a_few_large_chunks() {
        let mut arena = Arena::default();
        let places: Vec<_> = (0..10_000_u32)
            .map(|number| arena.add(&number.to_be_bytes(), Some([&value(number as usize % 300), b""])))
            .collect();
        for (number, record_offset) in (0..).zip(&places) {
            let number: u32 = number;
            assert_eq!(arena.get(*record_offset), (&number.to_be_bytes()[..], Some(&value(number as usize % 300)[..])));
        }
        assert!(arena.chunks.len() <= 10 + arena.bytes() / (CHUNK_BYTES * 15 / 16), "{} chunks", arena.chunks.len());
        let longest = arena.add(&value(4097), Some([&value(INLINE_VALUE_BYTES_MAX), b""]));
        assert_eq!(arena.get(longest), (&value(4097)[..], Some(&value(INLINE_VALUE_BYTES_MAX)[..])));
    }
}
