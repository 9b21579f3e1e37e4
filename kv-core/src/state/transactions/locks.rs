//! The locks of a shard's keys, and its *commit list*: the locks in other shards of transactions that it has committed
//! as their primary shard.
//!
//! Both are records like all others, so digests, checkpoints and splits cover them. A state also has all of them in
//! memory. That includes the records of a split child, until they are dropped or discarded: a recovery may bring their
//! arc back.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;

use crate::{
    model::{
        codec::{CodecError, Reader, put_u8, put_varint},
        command::{
            Lifetime, Transaction,
            two_phase::{LockId, TransactionId},
        },
        level::Level,
        range::KeyRange,
        ring,
        topic::Partition,
        types::{Key, Position, Revision, Ttl, Value},
    },
    state::{
        memtable::Memtable,
        record::{
            SPACE_LOCKS,
            codec::{commit_list_key, parse_commit_list_key},
        },
    },
};

/// Most bytes of a shard's locks. A transaction that needs more is aborted.
pub const LOCK_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes that a lock counts for beside its key and its value.
pub const LOCK_BYTES: usize = 256;
/// A primary shard aborts transactions while its list has so many locks.
pub const COMMIT_LIST_LOCKS_MAX: usize = 65_536;

/// The lock of one key, which may be absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLock {
    /// The key.
    pub key: Key,
    /// The transaction that holds it.
    pub owner: TransactionId,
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

impl KeyLock {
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

    pub(crate) fn decode(name: Bytes, record: Bytes) -> Result<Self, CodecError> {
        const NO_LOCK: CodecError = CodecError("a lock");
        let mut reader = Reader::new(record);
        let owner = TransactionId::decode(&mut reader)?;
        let revision = Revision(reader.varint()?);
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

    pub(crate) fn bytes(&self) -> usize {
        let value = if let Intent::Put(value, _) = &self.intent { value.as_bytes().len() } else { 0 };
        LOCK_BYTES + self.key.as_bytes().len() + value
    }
}

fn lock_key(key: &Key) -> Vec<u8> {
    [&[SPACE_LOCKS], &key.as_bytes()[..]].concat()
}

/// The locks and the list of one shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct Locks {
    by_key: BTreeMap<Bytes, KeyLock>,
    keys: BTreeMap<LockId, Bytes>,
    bytes: usize,
    commit_list: BTreeSet<(Position, LockId)>,
}

impl Locks {
    /// Adds the record of a lock or of the list.
    pub(crate) fn restore(&mut self, key: &Bytes, record: Bytes) -> Result<(), CodecError> {
        if key.first() != Some(&SPACE_LOCKS) {
            let listed = parse_commit_list_key(key).filter(|_| record.is_empty());
            self.commit_list.insert(listed.ok_or(CodecError("a lock of the list"))?);
            return Ok(());
        }
        let lock = KeyLock::decode(key.slice(1..), record)?;
        self.forget(key);
        self.bytes += lock.bytes();
        self.keys.insert(lock.id(), lock.key.as_bytes().clone());
        self.by_key.insert(lock.key.as_bytes().clone(), lock);
        Ok(())
    }

    /// Forgets a record that is gone, if it is one of these.
    pub(crate) fn forget(&mut self, key: &[u8]) {
        if let Some(lock) = key.strip_prefix(&[SPACE_LOCKS]).and_then(|name| self.by_key.remove(name)) {
            self.keys.remove(&lock.id());
            self.bytes -= lock.bytes();
        } else if let Some(listed) = parse_commit_list_key(key) {
            self.commit_list.remove(&listed);
        }
        debug_assert!(!self.by_key.is_empty() || self.bytes == 0, "the last lock takes the last bytes along");
    }

    /// Forgets all records with such keys.
    pub(crate) fn forget_all(&mut self, is_gone: impl Fn(&[u8]) -> bool) {
        let gone: Vec<_> = self.iter().map(|lock| lock_key(&lock.key)).filter(|key| is_gone(key)).collect();
        gone.iter().for_each(|key| self.forget(key));
        self.commit_list.retain(|(primary, lock)| !is_gone(&commit_list_key(*primary, *lock)));
    }

    /// The lock of a key.
    #[inline]
    pub(crate) fn of(&self, key: &Key) -> Option<&KeyLock> {
        if self.by_key.is_empty() { None } else { self.by_key.get(key.as_bytes()) }
    }

    /// A lock on a key of a transaction.
    pub(crate) fn blocking(&self, transaction: &Transaction) -> Option<&KeyLock> {
        // Most of the time a shard has no lock, and then no key has to be looked up.
        self.by_key.first_key_value()?;
        transaction.keys().find_map(|key| self.of(key)).or_else(|| self.in_partition_of(transaction))
    }

    /// A lock on any key that the transaction's command on a topic might compute.
    pub(super) fn in_partition_of(&self, transaction: &Transaction) -> Option<&KeyLock> {
        self.in_partition(&transaction.topic.as_ref()?.partition)
    }

    /// A lock on any key of a partition.
    pub(crate) fn in_partition(&self, partition: &Partition) -> Option<&KeyLock> {
        // The keys of a partition share a prefix, so the first lock at or behind that prefix decides.
        let prefix = partition.prefix();
        let (key, lock) = self.by_key.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded)).next()?;
        key.starts_with(prefix).then_some(lock)
    }

    /// Whether a key must not expire yet. A transaction may rely on a key that it has locked, or on one that the expiry
    /// would write in its partition. The row of the deadline stays, so the key is due again afterwards.
    pub(crate) fn defer_expiry(&self, key: &Key, partition: Option<&Partition>, level: Level) -> bool {
        match partition {
            Some(partition) if level >= Level::TOPIC_TIMERS => self.in_partition(partition).is_some(),
            Some(partition) if self.of(partition.head()).is_some() => true,
            _ => self.of(key).is_some(),
        }
    }

    /// Whether a lock is held.
    pub(crate) fn has(&self, lock: LockId) -> bool {
        self.keys.contains_key(&lock)
    }

    pub(crate) fn get(&self, lock: LockId) -> Option<&KeyLock> {
        self.by_key.get(self.keys.get(&lock)?)
    }

    /// All locks, ascending by key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &KeyLock> {
        self.by_key.values()
    }

    /// The locks of the keys in a range, ascending.
    pub(crate) fn within<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a KeyLock> {
        let locks = self.by_key.range::<[u8], _>((Bound::Included(&range.from[..]), Bound::Unbounded));
        locks.take_while(|(key, _)| range.contains(key)).map(|(_, lock)| lock)
    }

    /// Whether further locks of so many bytes stay within [`LOCK_BYTES_MAX`].
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.bytes + bytes <= LOCK_BYTES_MAX
    }

    /// The commit list: each lock with the position of its transaction's primary key.
    pub(crate) fn commit_list(&self) -> &BTreeSet<(Position, LockId)> {
        &self.commit_list
    }

    /// Locks a key. The lock in memory shares its bytes with its record, and not with the whole entry of the log.
    pub(super) fn lock(&mut self, records: &mut Memtable, lock: &KeyLock) {
        assert!(self.of(&lock.key).is_none(), "a key has one lock at most");
        let (key, record) = lock.record();
        records.set(&key, Some(&record));
        self.restore(&key, record).expect("the record was just encoded");
        debug_assert_eq!(self.of(&lock.key), Some(lock), "a lock comes back from its record as it went");
    }

    /// Frees a lock, if it is held.
    pub(super) fn unlock(&mut self, records: &mut Memtable, id: LockId) -> Option<KeyLock> {
        let lock = self.by_key.get(self.keys.get(&id)?)?.clone();
        let key = lock_key(&lock.key);
        records.set(&key, None);
        self.forget(&key);
        assert!(!self.has(id), "a second `Finish` finds no lock, so the write is done once");
        Some(lock)
    }

    /// Puts a lock on the commit list.
    pub(super) fn add_to_commit_list(&mut self, records: &mut Memtable, primary: Position, lock: LockId) {
        if self.commit_list.insert((primary, lock)) {
            records.set(&commit_list_key(primary, lock), Some(&[]));
        }
    }

    /// Takes a lock off the commit list.
    pub(super) fn remove_from_commit_list(&mut self, records: &mut Memtable, primary: Position, lock: LockId) {
        if self.commit_list.remove(&(primary, lock)) {
            records.set(&commit_list_key(primary, lock), None);
        }
    }
}
