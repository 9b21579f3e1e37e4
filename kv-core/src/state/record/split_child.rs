//! How a split is recorded in the state of the shard being split (the *parent*).
//!
//! The new shard is the *split child*. A split sends no data over the network: each node builds its replica of the
//! child from its own replica of the parent. These commands go through the parent's Raft log:
//!
//! | command | effect on the parent's state |
//! |---|---|
//! | `Split` | Shrinks the arc to end before the split point, adds a [`SplitChild`] to the header, and copies all sessions into new records. |
//! | `Drop` | Proposed once a quorum of the child's replicas is serving. Removes the [`SplitChild`] and [drops](super::dropped) its records. |
//! | `Settle` | Replaces `Drop` below level 3. Removes the [`SplitChild`] but leaves its records in place. |
//! | `Discard` | Deletes a batch of *leftover records*, which a `Settle` or a recovery left behind. The leader scans for them. |
//! | `Swept` | Records that the scan for leftover records has finished. |
//!
//! Between `Split` and `Drop`, the parent rejects writes to the child's arc but keeps the records in it. Those records
//! are therefore identical in every checkpoint that lists the child. Nodes may copy them at different times and from
//! different checkpoints, and still all arrive at the state as of the split. [`SplitChild::own_key`] selects the
//! records, [`SplitChild::header`] builds the header, and `checkpoint/tasks/split_copy.rs` writes the files.
//!
//! Invariant: the two shards never issue the same session id, because the child's session ids start with its shard id.
//! If both continued counting from the same number, a client that carries its session over to the other shard could
//! receive the outcomes of another client's writes.

use super::{
    codec::{deadline_of_key, parse_additional_lock_key, parse_commit_list_key, session_key},
    header::{SESSION_BITS, SplitChild, StateHeader},
    keys::{
        RecordKey, SPACE_ADDITIONAL_LOCKS, SPACE_CHILD_SESSIONS, SPACE_COMMIT_LIST, SPACE_DEADLINES, SPACE_DELETIONS,
        SPACE_ENTRIES, SPACE_LOCKS, is_deletion_row,
    },
};
use crate::{
    membership::bootstrap::configuration,
    model::{
        backup::BackupNotes,
        configuration::Configuration,
        level::Level,
        ring,
        shard_map::{Arc, ShardRow, Split},
        types::{Generation, LogIndex, Position, Revision, SessionId, ShardId},
    },
};

impl SplitChild {
    /// Describes the child shard that `split` creates. `header` is the parent shard's header, and `last` is the end of
    /// the parent's hash ring range before the split.
    #[must_use]
    pub fn of(split: &Split, last: Position, header: &StateHeader) -> Self {
        let StateHeader { index, term, revision, level, time, .. } = *header;
        let generations = if level >= Level::CATCH_UPS {
            header.generations.iter().copied().filter(|(_, begins_after)| *begins_after < revision).collect()
        } else {
            Self::only(header.generation_of(revision))
        };
        Self {
            split: split.clone(),
            last,
            index,
            term,
            revision,
            level,
            time,
            generations,
            deletions: header.deletions.clone(),
            restore: header.notes.restore,
        }
    }

    /// Returns the generations of a child shard that inherits at most one.
    pub(super) fn only(generation: Option<Generation>) -> Vec<(Generation, Revision)> {
        generation.map(|generation| (generation, Revision(0))).into_iter().collect()
    }

    /// Returns the child's shard id.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.split.child
    }

    /// Returns the range of the hash ring that the child shard owns.
    #[must_use]
    pub fn arc(&self) -> Arc {
        Arc { first: self.split.cut, last: self.last }
    }

    /// Returns the child shard's row in the shard map.
    #[must_use]
    pub fn row(&self) -> ShardRow {
        let Split { child, epoch, replicas, .. } = self.split.clone();
        ShardRow { shard: child, arc: Some(self.arc()), epoch, replicas }
    }

    /// Returns the initial configuration of the child shard's Raft group.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        configuration(&self.row())
    }

    /// Returns the header of the child shard's initial state.
    #[must_use]
    pub fn header(&self) -> StateHeader {
        StateHeader {
            index: self.index,
            term: self.term,
            arc: Some(self.arc()),
            epoch: self.split.epoch,
            revision: self.revision,
            last_session: SessionId(self.shard().0 << SESSION_BITS),
            // The child's Raft log continues after the split entry, as if it had a snapshot at that index.
            terms: vec![(self.term, self.index)],
            configurations: vec![(self.index, self.configuration())],
            level: self.level,
            time: self.time,
            generations: self.generations.clone(),
            deletions: self.deletions.clone(),
            notes: BackupNotes { backup_seconds: 0, restore: self.restore },
            ..StateHeader::default()
        }
    }

    /// Maps the key of one of the parent's records to the key under which the child shard stores it. Returns `None` if
    /// the record does not belong to the child.
    #[must_use]
    pub fn own_key(&self, key: &[u8]) -> Option<RecordKey> {
        let Some(rest) = key.strip_prefix(&[SPACE_CHILD_SESSIONS]) else {
            return self.arc().contains(position_of(key)?).then(|| key.into());
        };
        // A session that was copied for this child becomes an ordinary session. The parent's live sessions have no ring
        // position, so they were excluded above.
        let session = rest.strip_prefix(&self.shard().0.to_be_bytes()[..])?;
        Some(session_key(SessionId(u64::from_be_bytes(session.try_into().ok()?))))
    }
}

/// Returns the hash ring position that determines which shard owns a record. For most records, this is the position of
/// the user key. A record of a committed lock in another shard uses the position of its transaction's primary key.
///
/// Returns `None` for records that have no position, such as sessions.
pub(crate) fn position_of(key: &[u8]) -> Option<Position> {
    match key.split_first()? {
        (&(SPACE_ENTRIES | SPACE_LOCKS | SPACE_DELETIONS), name) => Some(ring::position(name)),
        (&SPACE_ADDITIONAL_LOCKS, _) => Some(ring::position(parse_additional_lock_key(key)?.1)),
        (&SPACE_DEADLINES, _) => Some(ring::position(deadline_of_key(key)?.1)),
        (&SPACE_COMMIT_LIST, _) => Some(parse_commit_list_key(key)?.0),
        _ => None,
    }
}

impl StateHeader {
    /// Returns whether the record with this key is left over from a shard split. Such a record belongs to a child shard
    /// that now serves independently, and remains here until a `Discard` command deletes it.
    #[must_use]
    pub fn is_leftover(&self, key: &[u8]) -> bool {
        let Some(arc) = self.arc else { return false };
        let is_foreign =
            key.first() == Some(&SPACE_CHILD_SESSIONS) || position_of(key).is_some_and(|at| !arc.contains(at));
        // Records of a child that is not settled yet must stay, because a node may still need to copy them.
        // Deletion rows are left to compactions.
        is_foreign
            && !is_deletion_row(key)
            && !self.is_dropped(key)
            && self.offshoots.iter().all(|split_child| split_child.own_key(key).is_none())
    }

    /// Returns the child shard to which a split has moved the beginning of `arc`, and that part of `arc`.
    pub(crate) fn child_at(&self, arc: Arc) -> Option<(Arc, ShardId)> {
        let pending = self.offshoots.iter().map(|child| (child.arc(), child.shard()));
        let mut children = pending.chain(self.dropped.iter().map(|child| (child.arc, child.shard)));
        children.find_map(|(moved, child)| Some((arc.beginning_in(moved)?, child)))
    }

    /// Applies a shard split, transferring the hash ring positions from `split.cut` onwards to a new child shard. `arc`
    /// is the range that this shard currently owns, and must contain the split point.
    pub(crate) fn cut(&mut self, split: &Split, arc: Arc) {
        // Capture the child's header now, before the arc shrinks, so that every node builds the same initial state.
        let child = SplitChild::of(split, arc.last, self);
        let kept = Arc { last: Position(split.cut.0 - 1), ..arc };
        assert!(kept.first <= kept.last && child.split.cut <= child.last, "a split leaves both shards a position");
        self.offshoots.push(child);
        self.arc = Some(kept);
        self.epoch = split.epoch;
    }

    /// Records that a split-off child shard now serves independently. The child's records that remain in this shard
    /// become leftovers, to be deleted later.
    pub(crate) fn settle(&mut self, child: ShardId) {
        let before = self.offshoots.len();
        self.offshoots.retain(|split_child| split_child.shard() != child);
        if self.offshoots.len() < before {
            self.strays_since = self.index;
        }
    }

    /// Records that a cleanup scan has deleted all records left over from shard splits. `since` is the value that the
    /// `strays_since` field had when the scan started.
    pub(crate) fn finish_sweep(&mut self, since: LogIndex) {
        // If another split was settled during the scan, the scan may have missed some of that split's records.
        if self.strays_since <= since {
            self.strays_since = LogIndex(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::types::{Epoch, Key, LogTime, NodeId, ReplicaId, Term},
        state::record::codec::{child_session_key, entry_key},
    };

    #[test]
    fn a_record_becomes_a_leftover_once_the_child_is_independent() {
        let half = Position(1 << 63);
        let place = crate::model::shard_map::ReplicaPlace { replica: ReplicaId(9), node: NodeId(1) };
        let split = Split { child: ShardId(7), cut: half, epoch: Epoch(2), replicas: vec![place], ready: Vec::new() };
        let split_child = SplitChild {
            restore: Default::default(),
            split,
            last: Position(u64::MAX),
            index: LogIndex(5),
            term: Term(2),
            revision: Revision(3),
            level: Level::MEMBERS,
            time: LogTime(0),
            generations: Vec::new(),
            deletions: Default::default(),
        };
        let arc = Some(Arc { first: Position(0), last: Position(half.0 - 1) });
        let header = StateHeader { arc, offshoots: vec![split_child.clone()], ..StateHeader::default() };
        let settled = StateHeader { offshoots: Vec::new(), ..header.clone() };

        let keys = (0..64).map(|number| Key::new(format!("key-{number}")).unwrap());
        let mut gone = 0;
        for key in keys {
            let record = entry_key(&key);
            let is_gone = ring::position(key.as_bytes()) >= half;
            gone += u32::from(is_gone);
            assert_eq!(split_child.own_key(&record).is_some(), is_gone);
            assert_eq!((header.is_leftover(&record), settled.is_leftover(&record)), (false, is_gone));
        }
        assert!((1..64).contains(&gone));

        let kept = child_session_key(ShardId(7), SessionId(4));
        assert_eq!(split_child.own_key(&kept), Some(session_key(SessionId(4))));
        assert_eq!((header.is_leftover(&kept), settled.is_leftover(&kept)), (false, true));

        let own = session_key(SessionId(4));
        assert!(split_child.own_key(&own).is_none());
        assert!(!settled.is_leftover(&own));
        assert!(split_child.header().last_session > SessionId(1 << 40), "no session number is given by both shards");
    }
}
