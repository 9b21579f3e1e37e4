//! Dropped records: the records of a split child, which a single log entry removes from the parent shard's state.
//!
//! Records are sorted by key rather than by ring position, so the child's half is not a contiguous range that could be
//! cut out of a file. The `Drop` command therefore deletes nothing. It lists the child in the state header, and from
//! then on the child's records are not part of the state, even if a file or memtable still contains them. Each replica
//! discards them in its next major compaction.
//!
//! | reader | handling of a dropped record |
//! |---|---|
//! | a request | never reaches it, because it is outside the shard's arc |
//! | anything that sums all records: loading, verification, receiving a snapshot, compaction | skips it |
//! | the first checkpoint that lists the child | counts it like any other record, then subtracts the child's listed sum and size |
//!
//! That checkpoint may still contain writes from before the split. It can still find the records that those writes
//! replace, because a compaction only skips the children listed in the header of its own newest input file.
//!
//! Invariant: no command modifies a dropped record. Otherwise the next digest would depend on whether the replica had
//! compacted yet. For this reason `Discard` skips dropped records, a recovery never gives their arc back to the parent,
//! and no later child has the same id.
//!
//! Invariant: the list of dropped children never shrinks, since no replica knows when all the others have compacted.

pub use super::header::DROPPED_MAX;
use super::{header::StateHeader, keys::SPACE_CHILD_SESSIONS, split_child::position_of};
use crate::model::{level::Level, shard_map::DroppedChild, types::Position};

impl StateHeader {
    /// Returns whether the record with this key is no longer part of this shard's state, because a completed split
    /// moved it to a child shard.
    #[inline]
    #[must_use]
    pub fn is_dropped(&self, key: &[u8]) -> bool {
        is_of_any(&self.dropped, key)
    }

    /// Returns the split-off child shards whose records this shard has dropped since `earlier`, an older header of the
    /// same shard.
    pub(crate) fn dropped_since(&self, earlier: &Self) -> &[DroppedChild] {
        self.dropped.get(earlier.dropped.len()..).unwrap_or_default()
    }

    /// Returns whether this shard can drop all records of one more child shard after a split. This requires a high
    /// enough feature level, and free space in the header's list of dropped child shards.
    pub(crate) fn may_drop(&self) -> bool {
        self.level >= Level::DROPPED_CHILDREN && self.dropped.len() < DROPPED_MAX
    }

    /// Completes a shard split by moving the child shard from the list of pending splits to the list of dropped
    /// children. This removes the child's records from the parent shard's state. Does nothing if the split is no longer
    /// pending, or if no more children can be dropped.
    pub(crate) fn drop_child(&mut self, child: &DroppedChild) {
        let at = self.offshoots.iter().position(|kept| (kept.shard(), kept.arc()) == (child.shard, child.arc));
        if let Some(at) = at.filter(|_| self.may_drop()) {
            point!(SplitChildDropped);
            self.offshoots.remove(at);
            self.dropped.push(*child);
        }
    }

    /// Returns the furthest hash ring position to which this shard's range may be extended when recovering from quorum
    /// loss. The range must not reach a split-off child shard whose records this shard has already dropped.
    pub(crate) fn last_not_dropped(&self) -> Position {
        Position(self.dropped.iter().map(|child| child.arc.first.0.saturating_sub(1)).min().unwrap_or(u64::MAX))
    }
}

/// Returns whether a split has assigned the record with this key to any of the given child shards.
#[inline]
pub(crate) fn is_of_any(children: &[DroppedChild], key: &[u8]) -> bool {
    if children.is_empty() {
        return false;
    }
    match key.strip_prefix(&[SPACE_CHILD_SESSIONS]) {
        Some(rest) => children.iter().any(|child| rest.starts_with(&child.shard.0.to_be_bytes())),
        None => position_of(key).is_some_and(|at| children.iter().any(|child| child.arc.contains(at))),
    }
}
