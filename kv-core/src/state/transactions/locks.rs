//! The locks of transactions over shards, and the list of those that this shard has committed as their primary shard.
//!
//! Both are records like all others, so digests, checkpoints and splits cover them. A state also has all of them in memory.
//! That includes those that are left of a split, until they are discarded: a recovery may bring their arc back.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;

use crate::{
    model::{
        codec::{CodecError, Reader, put_u8, put_varint},
        command::{
            Lifetime,
            two_phase::{LockId, Owner},
        },
        range::KeyRange,
        ring,
        shard_map::Arc,
        types::{Key, Position, Revision, Ttl, Value},
    },
    state::{
        ShardState,
        record::{RecordKey, SPACE_LISTED, SPACE_LOCKS},
    },
};

/// Most bytes of a shard's locks. A transaction that needs more is aborted.
pub const LOCK_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes that a lock counts for beside its key and its value.
pub const LOCK_BYTES: usize = 256;
/// A primary shard aborts transactions while its list has so many locks.
pub const LISTED_MAX: usize = 65_536;

/// The lock of one key, which may be absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The key.
    pub key: Key,
    /// The transaction that holds it.
    pub owner: Owner,
    /// The revision that it has drawn.
    pub revision: Revision,
    /// The change that a commit makes.
    pub intent: Intent,
}

/// The change that a lock holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Intent {
    /// None. Reads pass such a lock.
    Keep,
    /// The key is deleted.
    Delete,
    /// The key gets this value. A time to live counts from the entry that frees the lock.
    Put(Value, Lifetime),
}

impl Lock {
    /// Its name.
    #[must_use]
    pub fn id(&self) -> LockId {
        LockId { position: ring::position(self.key.as_bytes()), revision: self.revision }
    }

    /// Its record: key and value.
    #[must_use]
    pub fn record(&self) -> (Bytes, Bytes) {
        let mut out = Vec::with_capacity(self.bytes());
        self.owner.encode(&mut out);
        put_varint(&mut out, self.revision.0);
        match &self.intent {
            Intent::Keep => put_u8(&mut out, 0),
            Intent::Delete => put_u8(&mut out, 1),
            Intent::Put(value, Lifetime::Kept) => {
                put_u8(&mut out, 3);
                out.extend_from_slice(value.as_bytes());
            }
            Intent::Put(value, lifetime) => {
                put_u8(&mut out, 2);
                put_varint(&mut out, lifetime.ttl().map_or(0, Ttl::millis));
                out.extend_from_slice(value.as_bytes());
            }
        }
        (lock_key(&self.key).into(), out.into())
    }

    fn decode(name: Bytes, record: Bytes) -> Result<Self, CodecError> {
        const NO_LOCK: CodecError = CodecError("a lock");
        let mut reader = Reader::new(record);
        let (owner, revision) = (Owner::decode(&mut reader)?, Revision(reader.varint()?));
        let intent = match reader.u8()? {
            0 => reader.finish().map(|()| Intent::Keep)?,
            1 => reader.finish().map(|()| Intent::Delete)?,
            2 => {
                let ttl = Some(reader.varint()?).filter(|millis| *millis > 0).map(Ttl::from_millis);
                Intent::Put(
                    Value::new(reader.rest()).map_err(|_| NO_LOCK)?,
                    ttl.transpose().map_err(|_| NO_LOCK)?.into(),
                )
            }
            3 => Intent::Put(Value::new(reader.rest()).map_err(|_| NO_LOCK)?, Lifetime::Kept),
            _ => return Err(NO_LOCK),
        };
        Ok(Self { key: Key::new(name).map_err(|_| NO_LOCK)?, owner, revision, intent })
    }

    fn bytes(&self) -> usize {
        let value = if let Intent::Put(value, _) = &self.intent { value.as_bytes().len() } else { 0 };
        LOCK_BYTES + self.key.as_bytes().len() + value
    }
}

fn lock_key(key: &Key) -> Vec<u8> {
    [&[SPACE_LOCKS], &key.as_bytes()[..]].concat()
}

/// The key of the record that puts a lock on the list of a primary shard.
#[must_use]
pub fn listed_key(primary: Position, lock: LockId) -> RecordKey {
    let numbers = [primary.0, lock.position.0, lock.revision.0];
    [SPACE_LISTED].into_iter().chain(numbers.into_iter().flat_map(u64::to_be_bytes)).collect()
}

/// The primary shard and the lock in such a record key; `None` if it is another.
#[must_use]
pub fn listed_of_key(key: &[u8]) -> Option<(Position, LockId)> {
    let ([primary, position, revision], []) = key.strip_prefix(&[SPACE_LISTED])?.as_chunks() else { return None };
    let [primary, position, revision] = [*primary, *position, *revision].map(u64::from_be_bytes);
    Some((Position(primary), LockId { position: Position(position), revision: Revision(revision) }))
}

/// The locks and the list of one shard.
#[derive(Clone, Debug, Default)]
pub(in crate::state) struct Locks {
    by_key: BTreeMap<Bytes, Lock>,
    keys: BTreeMap<LockId, Bytes>,
    pub(in crate::state) bytes: usize,
    pub(in crate::state) list: BTreeSet<(Position, LockId)>,
}

impl Locks {
    /// Adds the record of a lock or of the list.
    pub(in crate::state) fn restore(&mut self, key: &Bytes, record: Bytes) -> Result<(), CodecError> {
        if key.first() != Some(&SPACE_LOCKS) {
            let listed = listed_of_key(key).filter(|_| record.is_empty());
            self.list.insert(listed.ok_or(CodecError("a lock of the list"))?);
            return Ok(());
        }
        let lock = Lock::decode(key.slice(1..), record)?;
        self.forget(key);
        self.bytes += lock.bytes();
        self.keys.insert(lock.id(), lock.key.as_bytes().clone());
        self.by_key.insert(lock.key.as_bytes().clone(), lock);
        Ok(())
    }

    /// Forgets a record that is gone, if it is one of these.
    pub(in crate::state) fn forget(&mut self, key: &[u8]) {
        if let Some(lock) = key.strip_prefix(&[SPACE_LOCKS]).and_then(|name| self.by_key.remove(name)) {
            self.keys.remove(&lock.id());
            self.bytes -= lock.bytes();
        } else if let Some(listed) = listed_of_key(key) {
            self.list.remove(&listed);
        }
    }
}

impl ShardState {
    /// The lock of a key, whether or not the key is in the arc.
    #[inline]
    #[must_use]
    pub fn lock_of(&self, key: &Key) -> Option<&Lock> {
        if self.locks.by_key.is_empty() { None } else { self.locks.by_key.get(key.as_bytes()) }
    }

    /// Whether a lock is held at a position of the arc.
    #[must_use]
    pub fn holds(&self, lock: LockId) -> bool {
        self.has_position(lock.position) && self.locks.keys.contains_key(&lock)
    }

    /// The locks in the arc.
    pub fn locks(&self) -> impl Iterator<Item = &Lock> {
        self.locks.by_key.values().filter(|lock| self.owns(&lock.key))
    }

    /// The locks on the lists of the primary shards in the arc.
    pub fn listed(&self) -> impl Iterator<Item = (Position, LockId)> {
        self.locks.list.iter().copied().filter(|(primary, _)| self.has_position(*primary))
    }

    /// The locks in a range and in both arcs, from the range's beginning on.
    pub fn locks_within<'a>(&'a self, range: &'a KeyRange, arc: Arc) -> impl Iterator<Item = &'a Lock> {
        let locks = self.locks.by_key.range::<[u8], _>((Bound::Included(&range.from[..]), Bound::Unbounded));
        let locks = locks.take_while(|(key, _)| range.contains(key)).map(|(_, lock)| lock);
        locks.filter(move |lock| arc.contains(lock.id().position) && self.owns(&lock.key))
    }

    pub(in crate::state) fn has_position(&self, position: Position) -> bool {
        self.arc().is_some_and(|arc| arc.contains(position))
    }

    /// Locks a key. The lock in memory shares its bytes with its record, and not with the whole entry of the log.
    pub(in crate::state) fn lock(&mut self, lock: &Lock) {
        let (key, record) = lock.record();
        self.tables.active.set(&key, Some(&record));
        self.locks.restore(&key, record).expect("the record was just encoded");
    }

    /// Frees a lock, if it is held.
    pub(in crate::state) fn unlock(&mut self, id: LockId) -> Option<Lock> {
        let lock = self.locks.by_key.get(self.locks.keys.get(&id)?)?.clone();
        let key = lock_key(&lock.key);
        self.tables.active.set(&key, None);
        self.locks.forget(&key);
        Some(lock)
    }

    /// Puts a lock on the list of a primary shard, or takes it off.
    pub(in crate::state) fn set_listed(&mut self, primary: Position, lock: LockId, is_listed: bool) {
        let list = &mut self.locks.list;
        if if is_listed { list.insert((primary, lock)) } else { list.remove(&(primary, lock)) } {
            self.tables.active.set(&listed_key(primary, lock), is_listed.then_some(&[]));
        }
    }
}
