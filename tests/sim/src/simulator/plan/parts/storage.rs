//! How nodes compress their files, and how well the clients' values compress.
//!
//! Each start of a node draws its own settings. So the files of one chain, and of the replicas of one shard, differ as
//! they do after an operator has changed a flag.

use fastrand::Rng;
use kv_core::checkpoint::COMPRESSED_BLOCK_BYTES;

use crate::simulator::plan::mix;

/// Sizes of blocks of which a simulated file has several. With its head and frame, a smaller one would seldom save a
/// quarter.
const SMALL_BLOCK_BYTES: [usize; 3] = [128, 512, 2_048];

/// The choices about stored bytes. By default nothing is compressed, so that older seeds keep the sizes of their files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Storage {
    /// Percentage of starts after which a node compresses its new files.
    pub compression_percent: u32,
    /// Percentage of those with smaller blocks than in production.
    pub small_blocks_percent: u32,
    /// Percentage of starts after which a node's puts leave room for a merge.
    pub merge_room_percent: u32,
    /// Percentage of the workload's values that are random bytes. The others repeat one byte.
    pub random_values_percent: u32,
    /// Whether a node hears of its free space at every tick while its disk is limited, like a server on a filling disk.
    pub prompt_reports: bool,
}

impl Storage {
    /// Some of everything, for runs that are not drawn.
    pub(crate) const MIXED: Self = Self {
        compression_percent: 80,
        small_blocks_percent: 75,
        merge_room_percent: 50,
        random_values_percent: 50,
        prompt_reports: true,
    };

    /// Draws these choices. A quarter of all seeds compresses nothing, and so has the largest files.
    pub(crate) fn draw(seed: u64) -> Self {
        let mut rng = Rng::with_seed(mix(seed, "storage"));
        Self {
            compression_percent: [0, 50, 80, 100][rng.usize(..4)],
            random_values_percent: [0, 50, 50, 90][rng.usize(..4)],
            prompt_reports: rng.bool(),
            ..Self::MIXED
        }
    }

    /// The size of the compressed blocks of a process with this seed; 0 if it compresses nothing.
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

    /// Whether the puts of a process with this seed leave room for a merge.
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
    fn starts_draw_every_size_of_blocks_unless_the_plan_is_older_than_compression() {
        assert_eq!(block_sizes(Storage::MIXED), [0, 128, 512, 2_048, COMPRESSED_BLOCK_BYTES]);
        assert_eq!(block_sizes(Storage::default()), [0]);
    }
}
