//! Dropped records: those of a split child, which one entry takes out of the parent's state.
//!
//! Records are ordered by key, so the child's half is no range that could be cut out of a file. `Drop` deletes nothing.
//! It lists the child in the header, and from then on its records are no part of the state, whether or not a file or a
//! memtable still has them. Each replica's next base merge leaves them out.
//!
//! | who | does what with a dropped record |
//! |---|---|
//! | a request | never reaches it, since it is outside the arc |
//! | whoever sums all records: a load, a proof, a receiver, a merge | skips it |
//! | the first checkpoint that lists the child | counts it like any other, then takes the listed sum and size out |
//!
//! That checkpoint may still have writes from before the cut. It finds the records that they replace, because a merge
//! skips only what the header of its own newest file lists.
//!
//! Invariant: no command changes a dropped record. The next digest would depend on whether the replica has merged yet.
//! So `Discard` passes them over, no recovery gives their arc back, and no later child has the same id.
//!
//! Invariant: the list never shrinks, since no replica knows when all others have merged.

pub use super::header::DROPPED_MAX;
use super::{header::StateHeader, keys::SPACE_CHILD_SESSIONS, split_child::position_of};
use crate::model::{level::Level, shard_map::DroppedChild, types::Position};

impl StateHeader {
    /// Whether a record is of a dropped child, and so no part of the state.
    #[inline]
    #[must_use]
    pub fn is_dropped(&self, key: &[u8]) -> bool {
        is_of_any(&self.dropped, key)
    }

    /// The children that were dropped since an earlier state of the shard.
    pub(crate) fn dropped_since(&self, earlier: &Self) -> &[DroppedChild] {
        self.dropped.get(earlier.dropped.len()..).unwrap_or_default()
    }

    /// Whether the header can list a further dropped child.
    pub(crate) fn may_drop(&self) -> bool {
        self.level >= Level::DROPPED_CHILDREN && self.dropped.len() < DROPPED_MAX
    }

    /// Settles a child and drops its records. Does nothing if it is settled already.
    pub(crate) fn drop_child(&mut self, child: &DroppedChild) {
        let at = self.offshoots.iter().position(|kept| (kept.shard(), kept.arc()) == (child.shard, child.arc));
        if let Some(at) = at.filter(|_| self.may_drop()) {
            point!(SplitChildDropped);
            self.offshoots.remove(at);
            self.dropped.push(*child);
        }
    }

    /// The last position to which a recovery may extend the arc.
    pub(crate) fn last_not_dropped(&self) -> Position {
        Position(self.dropped.iter().map(|child| child.arc.first.0.saturating_sub(1)).min().unwrap_or(u64::MAX))
    }
}

/// Whether a record of the parent belongs to one of these children.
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
