//! Decides which of a file's records are compressed.
//!
//! Invariant: the decision depends only on the records, never on load or on how the writer's work is divided into
//! steps. Replicas with the same records therefore write identical files, which moves and incremental backups don't
//! need to copy again.

use crate::storage::file_tree::block::compress;

/// Maximum uncompressed size of a compressed block, unless a single record is larger. A lookup decompresses a whole
/// block. For JSON, half this size would use a sixth more disk space, and twice this size would save less than a tenth.
pub const COMPRESSED_BLOCK_BYTES: usize = 8 * 1024;

/// Maximum number of consecutive blocks for which compression is skipped after a failed attempt. For incompressible
/// data, only about one block in thirty is attempted.
const SKIPS_MAX: u32 = 32;

/// Compresses the blocks of one file, backing off when the data turns out to be incompressible.
pub(super) struct Compression {
    /// The maximum uncompressed size of a compressed block: [`COMPRESSED_BLOCK_BYTES`], less in simulations, or 0 to
    /// disable compression.
    pub(super) block_bytes: usize,
    skips_left: u32,
    skips_after_failure: u32,
}

impl Compression {
    pub(super) fn new(block_bytes: usize) -> Self {
        Self { block_bytes, skips_left: 0, skips_after_failure: 1 }
    }

    /// Tries to compress `records`. Returns the payload of the compressed block, or `None` if the records should be
    /// stored uncompressed.
    pub(super) fn attempt(&mut self, records: &[u8]) -> Option<Vec<u8>> {
        if self.block_bytes == 0 {
            return None;
        }

        // A small record between large ones says nothing about compressibility, so it neither starts a backoff nor
        // counts towards one.
        if records.len() < self.block_bytes / 8 {
            return if self.skips_left == 0 { compress(records) } else { None };
        }
        if self.skips_left > 0 {
            self.skips_left -= 1;
            return None;
        }

        // Each consecutive failure doubles the number of skipped attempts, so incompressible data costs little CPU.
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

    /// Feeds `incompressible` blocks of noise to the compressor, and returns how many of the following blocks it skips
    /// without trying to compress them.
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
    fn small_records_between_large_ones_cause_no_skips() {
        let mut compression = Compression::new(COMPRESSED_BLOCK_BYTES);
        for _ in 0..3 {
            assert_eq!(compression.attempt(b"short"), None);
            assert!(compression.attempt(&[0; 10_000]).is_some());
        }
    }
}
