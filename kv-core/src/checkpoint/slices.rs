//! The distribution of a shard's data over its arc (hash range), which shows whether splitting the shard would divide
//! its data.

use crate::model::{shard_map::Arc, types::Position};

/// Number of equal subranges (slices) into which a shard's hash range is divided to measure its data distribution. Four
/// successive splits would divide a shard into this many parts.
const SLICES: usize = 16;

/// The size of a shard's data in each equal slice of its arc (hash range).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SliceSizes {
    pub(crate) arc: Arc,
    /// Total size of the users' keys and values in each subrange of the shard's hash range. If the shard can be split,
    /// these are only lower bounds, because the measurement then stops early.
    bytes: [u64; SLICES],
}

impl SliceSizes {
    pub(crate) fn empty(arc: Arc) -> Self {
        Self { arc, bytes: [0; SLICES] }
    }

    /// Adds `bytes` to the size of the subrange that contains the hash ring position `position`. Positions outside the
    /// shard's hash range are ignored.
    pub(crate) fn add(&mut self, position: Position, bytes: u64) {
        if self.arc.contains(position) {
            let slice_width = (self.arc.last.0 - self.arc.first.0) / SLICES as u64 + 1;
            self.bytes[((position.0 - self.arc.first.0) / slice_width) as usize] += bytes;
        }
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.bytes.iter().sum()
    }

    /// Returns whether the shard can be split so that each side holds at least `bytes` of data. Only the boundaries
    /// between the measured subranges of its hash range are considered as split points.
    pub(crate) fn can_be_split(&self, bytes: u64) -> bool {
        let holds_enough = |side: &[u64]| side.iter().sum::<u64>() >= bytes;
        (1..SLICES).any(|cut| holds_enough(&self.bytes[..cut]) && holds_enough(&self.bytes[cut..]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_tags_at(positions: &[u64]) -> SliceSizes {
        let mut slices = SliceSizes::empty(Arc::RING);
        positions.iter().for_each(|position| slices.add(Position(*position), 100));
        slices
    }

    #[test]
    fn two_large_tags_in_one_half_can_be_split_but_a_single_tag_cannot() {
        assert!(with_tags_at(&[0, u64::MAX / 4]).can_be_split(100));
        assert!(!with_tags_at(&[0, u64::MAX / 4]).can_be_split(101));
        assert!(!with_tags_at(&[u64::MAX, u64::MAX]).can_be_split(100));
    }
}
