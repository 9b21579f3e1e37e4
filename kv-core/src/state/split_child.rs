//! Shards that were split off, in the state of the shard to which they belonged.
//!
//! A split is an entry of the old shard's log. From then on the old shard's arc ends before the new one's begins, and its
//! records in the other arc change no more. A copy of its sessions is kept with them. So each node can make its replica of
//! the new shard from any checkpoint that names the split, and comes to the same state: that at the split.
//!
//! Once a majority of the new replicas goes on by itself, an entry settles the split. The records that the old shard has
//! left of it are *leftover records*. Its leader finds them one after the other, and entries discard them.
//!
//! Invariant: session numbers of the two shards never meet. A number that the new shard gives begins with its id. If both
//! went on counting from the same number, a client that takes a session along to the other shard could be answered with the
//! outcomes of somebody else's writes.

use bytes::Bytes;

use super::{
    ShardState,
    codec::{deadline_of_key, session_key},
    record::{RecordKey, SPACE_DEADLINES, SPACE_ENTRIES, SPACE_HANDED, SPACE_LISTED, SPACE_LOCKS, StateHeader},
    sessions::outcomes::encode_session,
    transactions::locks::listed_of_key,
};
use crate::{
    membership::founding::configuration,
    model::{
        codec::{CodecError, Reader, put_u64, put_varint},
        command::CommandOutcome,
        configuration::Configuration,
        level::Level,
        ring,
        shard_map::{Arc, ShardRow, Split},
        types::{Generation, LogIndex, LogTime, Position, Revision, SessionId, ShardId, Term},
    },
};

/// The numbers of sessions that a shard gives begin with its id, above so many bits. Shards of the founding count from 1.
pub const SESSION_BITS: u32 = 40;

/// A shard that was split off and does not go on by itself yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitChild {
    /// The split.
    pub split: Split,
    /// The last position of the new shard's arc.
    pub last: Position,
    /// The index of the split in the old shard's log, from which the new shard's log goes on.
    pub index: LogIndex,
    /// The term of that index.
    pub term: Term,
    /// The last revision before the split.
    pub revision: Revision,
    /// The level of the new shard's state.
    pub level: Level,
    /// The shard's time at the split.
    pub time: LogTime,
    /// The generation that drew that revision. Watches take it along to the new shard.
    pub generation: Option<Generation>,
}

impl SplitChild {
    /// The shard that a split makes of a state whose arc ends at `last`.
    #[must_use]
    pub fn of(split: &Split, last: Position, header: &StateHeader) -> Self {
        let StateHeader { index, term, revision, level, time, .. } = *header;
        let generation = header.generation_of(revision);
        Self { split: split.clone(), last, index, term, revision, level, time, generation }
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
            terms: vec![(self.term, self.index)],
            configurations: vec![(self.index, self.configuration())],
            level: self.level,
            time: self.time,
            generations: self.generation.map(|generation| (generation, Revision(0))).into_iter().collect(),
            ..StateHeader::default()
        }
    }

    /// The key under which the new shard has a record of the old one; `None` for a record that is none of its own.
    #[must_use]
    pub fn own_key(&self, key: &[u8]) -> Option<RecordKey> {
        let Some(rest) = key.strip_prefix(&[SPACE_HANDED]) else {
            return self.arc().contains(position_of(key)?).then(|| key.into());
        };
        let session = rest.strip_prefix(&self.shard().0.to_be_bytes()[..])?;
        Some(session_key(SessionId(u64::from_be_bytes(session.try_into().ok()?))))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        self.split.encode(out);
        put_u64(out, self.last.0);
        for number in [self.index.0, self.term.0, self.revision.0, u64::from(self.level.0)] {
            put_varint(out, number);
        }
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let (split, last) = (Split::decode(reader)?, Position(reader.u64()?));
        let (index, term, revision) = (LogIndex(reader.varint()?), Term(reader.varint()?), Revision(reader.varint()?));
        Ok(Self {
            split,
            last,
            index,
            term,
            revision,
            level: Level::decode(reader)?,
            time: LogTime(0),
            generation: None,
        })
    }
}

/// The position whose shard has a record: that of its key, or of the primary shard that lists a lock. `None` for other records.
fn position_of(key: &[u8]) -> Option<Position> {
    match key.split_first()? {
        (&(SPACE_ENTRIES | SPACE_LOCKS), name) => Some(ring::position(name)),
        (&SPACE_DEADLINES, _) => Some(ring::position(deadline_of_key(key)?.1)),
        (&SPACE_LISTED, _) => Some(listed_of_key(key)?.0),
        _ => None,
    }
}

/// The key of a session that is kept for a new shard.
fn handed_key(to: ShardId, session: SessionId) -> RecordKey {
    let mut key = RecordKey::new();
    key.push(SPACE_HANDED);
    key.extend_from_slice(&to.0.to_be_bytes());
    key.extend_from_slice(&session.0.to_be_bytes());
    key
}

impl StateHeader {
    /// Whether a record is of a shard that was split off and goes on by itself.
    #[must_use]
    pub fn is_leftover(&self, key: &[u8]) -> bool {
        let Some(arc) = self.arc else { return false };
        let is_foreign = key.first() == Some(&SPACE_HANDED) || position_of(key).is_some_and(|at| !arc.contains(at));
        is_foreign && self.split_children.iter().all(|split_child| split_child.own_key(key).is_none())
    }
}

impl ShardState {
    /// The shard that was split off with this position, as long as this one knows of it.
    #[must_use]
    pub fn split_child_at(&self, position: Position) -> Option<&SplitChild> {
        self.header.split_children.iter().find(|split_child| split_child.arc().contains(position))
    }

    /// Splits the shard, unless that is done already.
    pub(super) fn split(&mut self, split: &Split) -> CommandOutcome {
        let Some(arc) = self.header.arc else { return CommandOutcome::Misplaced };
        let is_inside = arc.first < split.cut && split.cut <= arc.last;
        // A leader may propose the same split again. Its cut then lies outside the arc.
        if !is_inside || self.header.level < Level::MEMBERS {
            return CommandOutcome::Divided;
        }
        point!(ShardSplit);
        // A client may send a write again after its key has moved, so the child needs the outcomes.
        for (id, session) in self.sessions.iter() {
            self.tables.active.set(&handed_key(split.child, id), Some(&encode_session(session)));
        }
        self.header.split_children.push(SplitChild::of(split, arc.last, &self.header));
        self.header.arc = Some(Arc { last: Position(split.cut.0 - 1), ..arc });
        self.header.epoch = split.epoch;
        CommandOutcome::Divided
    }

    /// The new shard goes on by itself: nothing is kept for it any more.
    pub(super) fn settle(&mut self, shard: ShardId) -> CommandOutcome {
        let before = self.header.split_children.len();
        self.header.split_children.retain(|split_child| split_child.shard() != shard);
        if self.header.split_children.len() < before {
            self.header.leftovers_since = self.header.index;
        }
        CommandOutcome::Divided
    }

    /// Removes leftover records.
    pub(super) fn discard(&mut self, keys: &[Bytes]) -> CommandOutcome {
        for key in keys.iter().filter(|key| self.header.is_leftover(key)) {
            self.tables.active.set(key, None);
            self.locks.forget(key);
        }
        CommandOutcome::Divided
    }

    /// All leftover records of splits that were settled up to this index are gone.
    pub(super) fn swept(&mut self, since: LogIndex) -> CommandOutcome {
        if self.header.leftovers_since <= since {
            self.header.leftovers_since = LogIndex(0);
        }
        CommandOutcome::Divided
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::types::{Epoch, Key, NodeId, ReplicaId},
        state::codec::entry_key,
    };

    #[test]
    fn a_record_is_a_leftover_once_the_other_shard_goes_on_by_itself() {
        let half = Position(1 << 63);
        let place = crate::model::shard_map::ReplicaPlace { replica: ReplicaId(9), node: NodeId(1) };
        let split = Split { child: ShardId(7), cut: half, epoch: Epoch(2), replicas: vec![place], ready: Vec::new() };
        let split_child = SplitChild {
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
        let header = StateHeader { arc, split_children: vec![split_child.clone()], ..StateHeader::default() };
        let settled = StateHeader { split_children: Vec::new(), ..header.clone() };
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
        let kept = handed_key(ShardId(7), SessionId(4));
        assert_eq!(split_child.own_key(&kept), Some(session_key(SessionId(4))));
        assert_eq!((header.is_leftover(&kept), settled.is_leftover(&kept)), (false, true));
        let own = session_key(SessionId(4));
        assert!(split_child.own_key(&own).is_none() && !settled.is_leftover(&own));
        assert!(split_child.header().last_session > SessionId(1 << 40), "no session number is given by both shards");
    }
}
