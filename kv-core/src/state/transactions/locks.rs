//! A shard's key locks and its *commit list*. The commit list holds the locks, in other shards, of the transactions
//! that this shard committed as their primary.
//!
//! Both are stored as ordinary records, so digests, checkpoints and splits cover them. The state also keeps all of them
//! in memory. That includes the records of a split child until they are dropped or discarded, because a recovery may
//! give the child's arc back to the parent.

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

/// Maximum total size of a shard's locks, in bytes. A transaction that would exceed it is aborted.
pub const LOCK_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Fixed overhead in bytes that each lock counts towards `LOCK_BYTES_MAX`, in addition to its key and value.
pub const LOCK_BYTES: usize = 256;
/// Maximum number of locks in a shard's commit list. The list holds the locks in other shards that belong to
/// transactions which this shard committed as their primary shard. While the list is full, the shard aborts the
/// cross-shard transactions for which it is the primary shard.
pub const COMMIT_LIST_LOCKS_MAX: usize = 65_536;

/// A cross-shard transaction's lock on a single key. The key does not have to exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLock {
    /// The locked key.
    pub key: Key,
    /// The transaction that holds the lock.
    pub owner: TransactionId,
    /// The shard revision that was allocated when the lock was acquired.
    pub revision: Revision,
    /// The change to apply to the key if the transaction commits.
    pub intent: Intent,
}

/// The pending change that a lock applies to its key if the transaction commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Leaves the key unchanged. A lock with this intent does not block reads.
    Keep,
    /// Deletes the key.
    Delete,
    /// Sets the key to this value. If the value has a time to live, it starts when the lock is released.
    Put(Value, Lifetime),
}

impl KeyLock {
    /// Returns the lock's id, which consists of the key's hash ring position and the revision at which the lock was
    /// acquired.
    #[must_use]
    pub fn id(&self) -> LockId {
        LockId { position: ring::position(self.key.as_bytes()), revision: self.revision }
    }

    /// Encodes the lock as a record, and returns the record's key and value.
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

/// A shard's in-memory table of transaction locks. Also holds its commit list: the locks in other shards that belong to
/// transactions which this shard committed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Locks {
    by_key: BTreeMap<Bytes, KeyLock>,
    keys: BTreeMap<LockId, Bytes>,
    bytes: usize,
    commit_list: BTreeSet<(Position, LockId)>,
}

impl Locks {
    /// Decodes a stored record and adds it to the in-memory lock table. The record is either a lock in this shard, or
    /// an entry in the list of committed locks in other shards.
    pub(crate) fn restore(&mut self, key: &Bytes, record: Bytes) -> Result<(), CodecError> {
        if key.first() != Some(&SPACE_LOCKS) {
            let listed = parse_commit_list_key(key).filter(|_| record.is_empty());
            self.commit_list.insert(listed.ok_or(CodecError("a lock of the list"))?);
            return Ok(());
        }
        let lock = KeyLock::decode(key.slice(1..), record)?;
        self.remove_from_memory(key);
        self.bytes += lock.bytes();
        self.keys.insert(lock.id(), lock.key.as_bytes().clone());
        self.by_key.insert(lock.key.as_bytes().clone(), lock);
        Ok(())
    }

    /// Removes the lock or commit list entry with this record key from memory. Ignores other record keys.
    pub(crate) fn remove_from_memory(&mut self, key: &[u8]) {
        if let Some(lock) = key.strip_prefix(&[SPACE_LOCKS]).and_then(|name| self.by_key.remove(name)) {
            self.keys.remove(&lock.id());
            self.bytes -= lock.bytes();
        } else if let Some(listed) = parse_commit_list_key(key) {
            self.commit_list.remove(&listed);
        }
        debug_assert!(!self.by_key.is_empty() || self.bytes == 0, "the last lock takes the last bytes along");
    }

    /// Removes from memory all locks and commit list entries whose record key satisfies `is_gone`.
    pub(crate) fn remove_from_memory_if(&mut self, is_gone: impl Fn(&[u8]) -> bool) {
        let gone: Vec<_> = self.iter().map(|lock| lock_key(&lock.key)).filter(|key| is_gone(key)).collect();
        gone.iter().for_each(|key| self.remove_from_memory(key));
        self.commit_list.retain(|(primary, lock)| !is_gone(&commit_list_key(*primary, *lock)));
    }

    /// Returns the lock on `key`, if there is one.
    #[inline]
    pub(crate) fn of(&self, key: &Key) -> Option<&KeyLock> {
        if self.by_key.is_empty() { None } else { self.by_key.get(key.as_bytes()) }
    }

    /// Returns a lock that blocks the transaction, if any: a lock on one of its keys, or in the topic partition that it
    /// operates on.
    pub(crate) fn blocking(&self, transaction: &Transaction) -> Option<&KeyLock> {
        // Fast path: a shard usually has no locks, so no key needs to be looked up.
        self.by_key.first_key_value()?;
        transaction.keys().find_map(|key| self.of(key)).or_else(|| self.in_partition_of(transaction))
    }

    /// Returns a lock in the topic partition that the transaction operates on, if any. A topic command computes its
    /// keys when it runs, so it could touch any key in the partition.
    pub(super) fn in_partition_of(&self, transaction: &Transaction) -> Option<&KeyLock> {
        self.in_partition(&transaction.topic.as_ref()?.partition)
    }

    /// Returns a lock on any key in the topic partition, or `None` if none of its keys is locked.
    pub(crate) fn in_partition(&self, partition: &Partition) -> Option<&KeyLock> {
        // All keys of a partition share a prefix, so only the first lock at or after that prefix needs checking.
        let prefix = partition.prefix();
        let (key, lock) = self.by_key.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded)).next()?;
        key.starts_with(prefix).then_some(lock)
    }

    /// Returns whether a key's expiry must be deferred because a transaction has locked the key. Expiring a topic's key
    /// also writes other keys in its partition, so a lock on one of those defers the expiry too.
    ///
    /// A deferred key stays in the expiry index, so its expiry is retried later.
    pub(crate) fn must_defer_expiry(&self, key: &Key, partition: Option<&Partition>, level: Level) -> bool {
        match partition {
            Some(partition) if level >= Level::TOPIC_TIMERS => self.in_partition(partition).is_some(),
            Some(partition) if self.of(partition.head()).is_some() => true,
            _ => self.of(key).is_some(),
        }
    }

    /// Returns whether the lock with this id is currently held.
    pub(crate) fn has(&self, lock: LockId) -> bool {
        self.keys.contains_key(&lock)
    }

    pub(crate) fn get(&self, lock: LockId) -> Option<&KeyLock> {
        self.by_key.get(self.keys.get(&lock)?)
    }

    /// Iterates over all locks in ascending key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &KeyLock> {
        self.by_key.values()
    }

    /// Iterates over the locks on keys in `range`, in ascending key order.
    pub(crate) fn within<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a KeyLock> {
        let locks = self.by_key.range::<[u8], _>((Bound::Included(&range.from[..]), Bound::Unbounded));
        locks.take_while(|(key, _)| range.contains(key)).map(|(_, lock)| lock)
    }

    /// Returns whether `bytes` more bytes of locks would fit within [`LOCK_BYTES_MAX`].
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.bytes + bytes <= LOCK_BYTES_MAX
    }

    /// Returns the commit list: the locks that other shards hold for transactions which this shard committed as their
    /// primary. Each lock comes with the hash ring position of its transaction's primary key.
    pub(crate) fn commit_list(&self) -> &BTreeSet<(Position, LockId)> {
        &self.commit_list
    }

    /// Takes a lock and writes its record to the memtable. The in-memory lock shares its buffer with that record, so
    /// that it does not keep the whole log entry alive.
    pub(super) fn lock(&mut self, records: &mut Memtable, lock: &KeyLock) {
        assert!(self.of(&lock.key).is_none(), "a key has one lock at most");
        let (key, record) = lock.record();
        records.set(&key, Some(&record));
        self.restore(&key, record).expect("the record was just encoded");
        debug_assert_eq!(self.of(&lock.key), Some(lock), "a lock comes back from its record as it went");
    }

    /// Releases a lock and deletes its record. Returns the lock, or `None` if it was not held.
    pub(super) fn unlock(&mut self, records: &mut Memtable, id: LockId) -> Option<KeyLock> {
        let lock = self.by_key.get(self.keys.get(&id)?)?.clone();
        let key = lock_key(&lock.key);
        records.set(&key, None);
        self.remove_from_memory(&key);
        assert!(!self.has(id), "a second `Finish` finds no lock, so the write is done once");
        Some(lock)
    }

    /// Adds a lock to the commit list (this shard's record of the committed locks in other shards), and writes the new
    /// list entry to the memtable. Does nothing if the lock is already listed.
    pub(super) fn add_to_commit_list(&mut self, records: &mut Memtable, primary: Position, lock: LockId) {
        if self.commit_list.insert((primary, lock)) {
            records.set(&commit_list_key(primary, lock), Some(&[]));
        }
    }

    /// Removes a lock from the commit list (this shard's record of the committed locks in other shards), and deletes
    /// the list entry's record. Does nothing if the lock is not listed.
    pub(super) fn remove_from_commit_list(&mut self, records: &mut Memtable, primary: Position, lock: LockId) {
        if self.commit_list.remove(&(primary, lock)) {
            records.set(&commit_list_key(primary, lock), None);
        }
    }
}
