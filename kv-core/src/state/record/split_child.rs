//! A split, as the shard that is split (the *parent*) records it in its state.
//!
//! The new shard is the *split child*. No data crosses the network for it: each node makes its replica of the child
//! from its own replica of the parent. The parent's log takes these commands:
//!
//! | command | effect on the parent's state |
//! |---|---|
//! | `Split` | Its arc ends before the cut. Its header gets a [`SplitChild`], and its records get a copy of all sessions. |
//! | `Drop` | A majority of the child's replicas serves. The [`SplitChild`] goes, and its records are [dropped](super::dropped). |
//! | `Settle` | The same below level 3, but the records stay. |
//! | `Discard` | Deletes some *leftover records*: those that a `Settle` or a recovery has left. The leader searches for them. |
//! | `Swept` | The search has ended. |
//!
//! Between `Split` and `Drop` the parent refuses writes beyond the cut, but keeps the records there. So these records
//! are the same in every checkpoint that names the child. Nodes may copy them at different times and from different
//! checkpoints, and all come to the state at the split. [`SplitChild::own_key`] picks the records,
//! [`SplitChild::header`] gives the header, and `checkpoint/tasks/split_copy.rs` writes the files.
//!
//! Invariant: session numbers of the two shards never meet. A number that the child gives begins with its id. If both
//! went on counting from the same number, a client that takes a session along to the other shard could be answered with
//! the outcomes of somebody else's writes.

use super::{
    codec::{deadline_of_key, parse_commit_list_key, session_key},
    header::{SESSION_BITS, SplitChild, StateHeader},
    keys::{RecordKey, SPACE_CHILD_SESSIONS, SPACE_COMMIT_LIST, SPACE_DEADLINES, SPACE_ENTRIES, SPACE_LOCKS},
};
use crate::{
    membership::bootstrap::configuration,
    model::{
        backup::BackupNotes,
        configuration::Configuration,
        ring,
        shard_map::{Arc, ShardRow, Split},
        types::{LogIndex, Position, Revision, SessionId, ShardId},
    },
};

impl SplitChild {
    /// The shard that a split makes of a state whose arc ends at `last`.
    #[must_use]
    pub fn of(split: &Split, last: Position, header: &StateHeader) -> Self {
        let StateHeader { index, term, revision, level, time, .. } = *header;
        let generation = header.generation_of(revision);
        Self {
            split: split.clone(),
            last,
            index,
            term,
            revision,
            level,
            time,
            generation,
            restore: header.notes.restore,
        }
    }

    /// The new shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.split.child
    }

    /// Its arc.
    #[must_use]
    pub fn arc(&self) -> Arc {
        Arc { first: self.split.cut, last: self.last }
    }

    /// Its row in the map.
    #[must_use]
    pub fn row(&self) -> ShardRow {
        let Split { child, epoch, replicas, .. } = self.split.clone();
        ShardRow { shard: child, arc: Some(self.arc()), epoch, replicas }
    }

    /// The first configuration of its group.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        configuration(&self.row())
    }

    /// The header of its first state.
    #[must_use]
    pub fn header(&self) -> StateHeader {
        StateHeader {
            index: self.index,
            term: self.term,
            arc: Some(self.arc()),
            epoch: self.split.epoch,
            revision: self.revision,
            last_session: SessionId(self.shard().0 << SESSION_BITS),
            // The child's log continues behind the entry of the split, as if it had a snapshot there.
            terms: vec![(self.term, self.index)],
            configurations: vec![(self.index, self.configuration())],
            level: self.level,
            time: self.time,
            generations: self.generation.map(|generation| (generation, Revision(0))).into_iter().collect(),
            notes: BackupNotes { backup_seconds: 0, restore: self.restore },
            ..StateHeader::default()
        }
    }

    /// The key under which the new shard has a record of the old one; `None` for a record that is none of its own.
    #[must_use]
    pub fn own_key(&self, key: &[u8]) -> Option<RecordKey> {
        let Some(rest) = key.strip_prefix(&[SPACE_CHILD_SESSIONS]) else {
            return self.arc().contains(position_of(key)?).then(|| key.into());
        };
        // A session that was copied for this child becomes an ordinary one. The parent's live sessions have no
        // position.
        let session = rest.strip_prefix(&self.shard().0.to_be_bytes()[..])?;
        Some(session_key(SessionId(u64::from_be_bytes(session.try_into().ok()?))))
    }
}

/// The position whose shard has a record: that of its key, or of the primary shard that lists a lock. `None` for other
/// records.
pub(crate) fn position_of(key: &[u8]) -> Option<Position> {
    match key.split_first()? {
        (&(SPACE_ENTRIES | SPACE_LOCKS), name) => Some(ring::position(name)),
        (&SPACE_DEADLINES, _) => Some(ring::position(deadline_of_key(key)?.1)),
        (&SPACE_COMMIT_LIST, _) => Some(parse_commit_list_key(key)?.0),
        _ => None,
    }
}

impl StateHeader {
    /// The name of [`Self::is_leftover`] in release 0.1.1.
    #[doc(hidden)]
    #[must_use]
    pub fn is_stray(&self, key: &[u8]) -> bool {
        self.is_leftover(key)
    }

    /// Whether a record is of a split child that goes on by itself, and waits for a `Discard`.
    #[must_use]
    pub fn is_leftover(&self, key: &[u8]) -> bool {
        let Some(arc) = self.arc else { return false };
        let is_foreign =
            key.first() == Some(&SPACE_CHILD_SESSIONS) || position_of(key).is_some_and(|at| !arc.contains(at));
        // A node may still have to copy the records of a child that is not settled.
        is_foreign
            && !self.is_dropped(key)
            && self.offshoots.iter().all(|split_child| split_child.own_key(key).is_none())
    }

    /// Gives the positions from the cut on to a split child. The cut lies inside `arc`, which is the shard's.
    pub(crate) fn cut(&mut self, split: &Split, arc: Arc) {
        // The child's header is fixed here, before the arc shrinks, so every node makes the same first state.
        let child = SplitChild::of(split, arc.last, self);
        let kept = Arc { last: Position(split.cut.0 - 1), ..arc };
        assert!(kept.first <= kept.last && child.split.cut <= child.last, "a split leaves both shards a position");
        self.offshoots.push(child);
        self.arc = Some(kept);
        self.epoch = split.epoch;
    }

    /// The child serves by itself, so its records here become leftover records.
    pub(crate) fn settle(&mut self, child: ShardId) {
        let before = self.offshoots.len();
        self.offshoots.retain(|split_child| split_child.shard() != child);
        if self.offshoots.len() < before {
            self.strays_since = self.index;
        }
    }

    /// A search that began when `strays_since` was `since` has found and discarded all leftover records.
    pub(crate) fn finish_sweep(&mut self, since: LogIndex) {
        // Another split may have been settled during the search, which then has missed some of its records.
        if self.strays_since <= since {
            self.strays_since = LogIndex(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{
            level::Level,
            types::{Epoch, Key, LogTime, NodeId, ReplicaId, Term},
        },
        state::record::codec::{child_session_key, entry_key},
    };

    #[test]
    fn a_record_is_a_leftover_once_the_other_shard_goes_on_by_itself() {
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
            generation: None,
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
