//! Decides which records of a file are compressed.
//!
//! Invariant: the decision depends only on the records, never on load or on the steps of the writer. Replicas with the
//! same records thus write the same files, which moves and incremental backups need not copy again.

use crate::storage::file_tree::block::compress;

/// Most bytes of records in a compressed block, unless one record is longer. A lookup decompresses a whole block.
/// Half the size would take a sixth more room for JSON, and twice the size would save less than a tenth.
pub const COMPRESSED_BLOCK_BYTES: usize = 8 * 1024;

/// Most attempts that are skipped in a row. Data that do not compress thus cost a thirtieth of the attempts.
const SKIPS_MAX: u32 = 32;

/// The compression of one file.
pub(super) struct Compression {
    /// [`COMPRESSED_BLOCK_BYTES`], fewer in simulations, or 0 for no compression.
    pub(super) block_bytes: usize,
    skips_left: u32,
    skips_after_failure: u32,
}

impl Compression {
    pub(super) fn new(block_bytes: usize) -> Self {
        Self { block_bytes, skips_left: 0, skips_after_failure: 1 }
    }

    /// The payload of a compressed block of these records, or `None` if they stay raw.
    pub(super) fn attempt(&mut self, records: &[u8]) -> Option<Vec<u8>> {
        if self.block_bytes == 0 {
            return None;
        }

        // A short record between long ones says nothing about the data, so it neither causes skips nor uses them up.
        if records.len() < self.block_bytes / 8 {
            return if self.skips_left == 0 { compress(records) } else { None };
        }
        if self.skips_left > 0 {
            self.skips_left -= 1;
            return None;
        }

        // Each failure in a row doubles the number of skipped attempts, so data that do not compress cost little CPU.
        let payload = compress(records);
        if payload.is_some() {
            self.skips_after_failure = 1;
        } else {
            self.skips_left = self.skips_after_failure;
            self.skips_after_failure = (2 * self.skips_after_failure).min(SKIPS_MAX);
        }
        payload
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    /// The attempts that are skipped after so many runs of records that do not compress.
    fn skips_after(incompressible: usize) -> usize {
        let mut compression = Compression::new(COMPRESSED_BLOCK_BYTES);
        let noise = Vec::from_iter((0..250_u64).flat_map(|number| xxh3_64(&number.to_le_bytes()).to_le_bytes()));
        for _ in 0..incompressible {
            assert_eq!(compression.attempt(&noise), None);
        }
        (0..100).take_while(|_| compression.attempt(&[0; 2_000]).is_none()).count()
    }

    #[test]
    fn each_failure_doubles_the_skips_up_to_a_bound() {
        assert_eq!([0, 1, 3, 6].map(skips_after), [0, 1, 2, 4]);
        assert_eq!((0..300).map(skips_after).max(), Some(32));
    }

    #[test]
    fn short_records_between_long_ones_cause_no_skips() {
        let mut compression = Compression::new(COMPRESSED_BLOCK_BYTES);
        for _ in 0..3 {
            assert_eq!(compression.attempt(b"short"), None);
            assert!(compression.attempt(&[0; 10_000]).is_some());
        }
    }
}
