//! An arena for the data of a replica's Raft log entries, made of a few large chunks that entries share.
//!
//! Entries are appended one at a time and truncated in the same order, tens of thousands at once, after a checkpoint.
//! With one allocation per entry, each would have to be freed individually, and the allocator would coalesce them all
//! on its next allocation. That was measured to stall the event loop for a tenth of a second. With chunks, a whole
//! chunk is freed at once when its last entry is dropped.
//!
//! Each chunk holds the entries of only one replica, so that a replica with few writes does not keep another replica's
//! entries in memory.

use bytes::{Bytes, BytesMut};

/// Maximum size of an arena chunk in bytes, used when the replica holds a lot of entry data.
const CHUNK_BYTES: usize = 256 * 1024;
/// Minimum size of an arena chunk in bytes, used when the replica holds little entry data.
const CHUNK_BYTES_MIN: usize = 128;
/// Divisor for sizing a new arena chunk, which gets 1/16 of the size of the replica's log entry data. This limits how
/// much memory a single remaining entry can keep alive. For the same reason, a new chunk is started after the Raft log
/// is truncated.
const CHUNK_SHARE: usize = 16;
/// Maximum size in bytes of entry data that is copied into a chunk. Larger data gets its own allocation.
const COPIED_BYTES_MAX: usize = CHUNK_BYTES / 8;

/// The arena that allocates the data of one replica's Raft log entries. It holds the chunk that is currently being
/// filled.
#[derive(Default)]
pub(crate) struct EntryData {
    chunk: BytesMut,
}

impl EntryData {
    /// Copies small entry data into a shared chunk, and returns large data unchanged. `kept_bytes` is the amount of
    /// entry data that the replica already holds, which determines the size of a new chunk.
    pub(crate) fn keep(&mut self, data: Bytes, kept_bytes: usize) -> Bytes {
        if data.len() > COPIED_BYTES_MAX { data } else { self.copy(&data, kept_bytes) }
    }

    /// Copies entry data into a shared chunk, or into its own allocation if it is large. `kept_bytes` is the amount of
    /// entry data that the replica already holds, which determines the size of a new chunk.
    pub(crate) fn copy(&mut self, data: &[u8], kept_bytes: usize) -> Bytes {
        if data.is_empty() || data.len() > COPIED_BYTES_MAX {
            return Bytes::copy_from_slice(data);
        }
        if self.chunk.capacity() < data.len() {
            let chunk_bytes = (kept_bytes / CHUNK_SHARE).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES);
            self.chunk = BytesMut::with_capacity(chunk_bytes.max(data.len()));
        }
        self.chunk.extend_from_slice(data);
        self.chunk.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_packed_contiguously_and_freed_with_its_chunks_last_entry() {
        let mut kept = EntryData::default();
        let mut held = 0;
        let mut entries = Vec::new();
        let mut chunks = 0;

        for number in 0..20_000_u32 {
            let data: Vec<u8> = number.to_le_bytes().repeat(1 + number as usize % 100);
            let entry = kept.keep(data.into(), held);
            held += entry.len();
            let follows = entries.last().is_some_and(|last: &Bytes| last.as_ptr_range().end == entry.as_ptr());
            chunks += u32::from(!follows);
            entries.push(entry);
        }

        assert!(chunks < 200, "{chunks} chunks of {held} bytes");
        for (number, entry) in (0..).zip(&entries) {
            let number: u32 = number;
            assert_eq!(**entry, number.to_le_bytes().repeat(1 + number as usize % 100));
        }

        // Once the arena and all other entries are dropped, the last entry holds the only reference to its chunk.
        drop(kept);
        let last = entries.pop().unwrap();
        assert!(!last.is_unique());
        drop(entries);
        assert!(last.is_unique());
    }

    #[test]
    fn large_data_is_not_copied_and_small_logs_use_small_chunks() {
        let mut kept = EntryData::default();
        let long = Bytes::from(vec![1; COPIED_BYTES_MAX + 1]);
        assert_eq!(kept.keep(long.clone(), 0).as_ptr(), long.as_ptr());
        let copy = kept.copy(&long, 0);
        assert!(copy == long);
        assert_ne!(copy.as_ptr(), long.as_ptr());
        assert_eq!(kept.chunk.capacity(), 0);
        kept.keep(Bytes::from_static(b"first"), 0);
        assert!(kept.chunk.capacity() < CHUNK_BYTES_MIN);
        assert_eq!(kept.keep(Bytes::new(), 0), Bytes::new());
    }
}
