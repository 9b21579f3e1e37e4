//! Plan parameters for file compression, and for how compressible the clients' values are.
//!
//! A node gets new random settings each time it starts. The files in one checkpoint chain, and those of different
//! replicas of a shard, can therefore differ, as they do after an operator changes a flag.

use fastrand::Rng;
use kv_core::checkpoint::COMPRESSED_BLOCK_BYTES;

use crate::simulator::plan::mix;

/// Compression block sizes, in bytes, that are small enough for a simulated file to have several blocks. With even
/// smaller blocks, header and framing overhead would rarely let compression save a quarter of the size.
const SMALL_BLOCK_BYTES: [usize; 3] = [128, 512, 2_048];

/// Storage parameters of a simulation run, such as compression and compaction headroom. By default nothing is
/// compressed, so that older seeds keep their file sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Storage {
    /// Percentage of node starts that enable compression for new files.
    pub compression_percent: u32,
    /// Percentage of compression-enabled node starts that use smaller compression blocks than production does.
    pub small_blocks_percent: u32,
    /// Chance in percent, applied each time a node starts, that the node reserves disk space for compactions. Such a
    /// node rejects puts unless enough space is free for a compaction.
    pub merge_room_percent: u32,
    /// Percentage of written values that consist of random, incompressible bytes. The others repeat a single byte.
    pub random_values_percent: u32,
    /// Whether a node with a size-limited disk gets a free space report on every tick, as a real server does when its
    /// disk is filling up.
    pub prompt_reports: bool,
}

impl Storage {
    /// A mix of all storage settings, for scripted scenarios that don't generate them at random.
    pub(crate) const MIXED: Self = Self {
        compression_percent: 80,
        small_blocks_percent: 75,
        merge_room_percent: 50,
        random_values_percent: 50,
        prompt_reports: true,
    };

    /// Generates the storage parameters for a seed. A quarter of all seeds disable compression, and so have the largest
    /// files.
    pub(crate) fn draw(seed: u64) -> Self {
        let mut rng = Rng::with_seed(mix(seed, "storage"));
        Self {
            compression_percent: [0, 50, 80, 100][rng.usize(..4)],
            random_values_percent: [0, 50, 50, 90][rng.usize(..4)],
            prompt_reports: rng.bool(),
            ..Self::MIXED
        }
    }

    /// Returns the compression block size in bytes for the process with the given seed, or 0 if that process has
    /// compression disabled.
    pub(crate) fn compressed_block_bytes(self, seed: u64) -> usize {
        let mut rng = Rng::with_seed(mix(seed, "compression"));
        if rng.u32(..100) >= self.compression_percent {
            return 0;
        }
        if rng.u32(..100) >= self.small_blocks_percent {
            return COMPRESSED_BLOCK_BYTES;
        }
        SMALL_BLOCK_BYTES[rng.usize(..SMALL_BLOCK_BYTES.len())]
    }

    /// Returns whether the process with the given seed reserves disk headroom for a compaction when it accepts puts.
    pub(crate) fn reserves_compaction_headroom(self, seed: u64) -> bool {
        Rng::with_seed(mix(seed, "room for merges")).u32(..100) < self.merge_room_percent
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn block_sizes(storage: Storage) -> Vec<usize> {
        let sizes: BTreeSet<usize> = (0..200).map(|seed| storage.compressed_block_bytes(seed)).collect();
        sizes.into_iter().collect()
    }

    #[test]
    fn starts_use_every_block_size_unless_the_plan_predates_compression() {
        assert_eq!(block_sizes(Storage::MIXED), [0, 128, 512, 2_048, COMPRESSED_BLOCK_BYTES]);
        assert_eq!(block_sizes(Storage::default()), [0]);
    }
}
