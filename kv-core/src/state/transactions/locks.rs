//! A shard's key locks and its *commit list*. The commit list holds the locks, in other shards, of the transactions
//! that this shard committed as their primary.
//!
//! Both are stored as ordinary records, so digests, checkpoints and splits cover them. The state also keeps all of them
//! in memory. That includes the records of a split child until they are dropped or discarded, because a recovery may
//! give the child's arc back to the parent.
//!
//! A key has either one write lock or any number of read locks, each with its own [`LockId`]. Below level 6 it has at
//! most one lock of either kind. A lock is stored under its key alone if that record is free. Only a reader that finds
//! the record taken gets an *additional* record, so an uncontended key reuses one record key. The write
//! lock of a [counter group](super::groups) is stored under its key, and its members get additional records.
//!
//! A *range lock* is part of the lock on the range's lower bound. It therefore has no id or record of its own, and is
//! released, recovered and moved by a split together with that lock.
//!
//! Invariant: no operation on a key visits all of its readers, because there can be thousands.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;

use super::groups::CounterGroup;
use crate::{
    model::{
        codec::{CodecError, Reader, put_bytes, put_u8, put_u64, put_varint},
        command::{
            Lifetime, RangeRequirement, Transaction,
            transaction::Access,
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
            SPACE_ADDITIONAL_LOCKS, SPACE_LOCKS,
            codec::{commit_list_key, parse_additional_lock_key, parse_commit_list_key},
        },
    },
};

/// Maximum total size of a shard's locks, in bytes. A transaction that would exceed it is aborted.
pub const LOCK_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Fixed overhead in bytes that each lock counts towards `LOCK_BYTES_MAX`, in addition to its key and value.
pub const LOCK_BYTES: usize = 256;
/// Maximum number of range locks in one hash tag, all of which a write to that tag is compared with. A transaction that
/// would exceed it is aborted.
pub const TAG_RANGE_LOCKS_MAX: usize = 256;
/// Maximum number of locks in a shard's commit list. The list holds the locks in other shards that belong to
/// transactions which this shard committed as their primary shard. While the list is full, the shard aborts the
/// cross-shard transactions for which it is the primary shard.
pub const COMMIT_LIST_LOCKS_MAX: usize = 65_536;

/// In a lock's record, the tag of the range's upper bound, which precedes the intent. No intent has this tag.
const RANGE_TAG: u8 = 4;

/// A cross-shard transaction's lock on a single key. The key does not have to exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLock {
    /// The locked key.
    pub key: Key,
    /// The transaction that holds the lock. For a counter group, this is its first member.
    pub owner: TransactionId,
    /// The shard revision that was allocated when the lock was acquired.
    pub revision: Revision,
    /// The change to apply to the key if the transaction commits.
    pub intent: Intent,
    /// Whether the lock is stored under its revision and key, because another reader or a counter group had the key's own
    /// lock record.
    pub is_additional: bool,
    /// If set, the transaction also has a read lock on all keys from `key` up to this exclusive bound, whether or not
    /// they exist. All of them have the hash tag of `key`.
    pub range_end: Option<Bytes>,
}

/// The pending change that a lock applies to its key if the transaction commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Leaves the key unchanged. A lock with this intent is a *read lock*, and does not block reads.
    Keep,
    /// Deletes the key.
    Delete,
    /// Sets the key to this value. If the value has a time to live, it starts when the lock is released.
    Put(Value, Lifetime),
    /// Writes the sum of a counter group, once its last member has finished.
    Group(Box<CounterGroup>),
    /// Adds this amount to the key's counter group. A lock with this intent is a *member* of the group.
    Add(i64),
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
        if let Some(end) = &self.range_end {
            put_u8(&mut out, RANGE_TAG);
            put_bytes(&mut out, end);
        }
        match &self.intent {
            Intent::Keep => put_u8(&mut out, 0),
            Intent::Delete => put_u8(&mut out, 1),
            Intent::Group(group) => {
                put_u8(&mut out, 5);
                group.encode(&mut out);
            }
            Intent::Add(by) => {
                put_u8(&mut out, 6);
                put_u64(&mut out, by.cast_unsigned());
            }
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
        (self.record_key().into(), out.into())
    }

    fn record_key(&self) -> Vec<u8> {
        let name = &self.key.as_bytes()[..];
        if self.is_additional {
            [&[SPACE_ADDITIONAL_LOCKS], &self.revision.0.to_be_bytes()[..], name].concat()
        } else {
            [&[SPACE_LOCKS], name].concat()
        }
    }

    /// Decodes a lock from its record's key and value. The record key must be in one of the two key spaces for locks.
    pub(crate) fn decode(record_key: &Bytes, record: Bytes) -> Result<Self, CodecError> {
        const NO_LOCK: CodecError = CodecError("a lock");
        let mut reader = Reader::new(record);
        let owner = TransactionId::decode(&mut reader)?;
        let revision = Revision(reader.varint()?);
        let (range_end, tag) = match reader.u8()? {
            RANGE_TAG => (Some(reader.bytes()?), reader.u8()?),
            tag => (None, tag),
        };
        let intent = match tag {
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
            5 => {
                let group = CounterGroup::decode(&mut reader)?;
                reader.finish().map(|()| Intent::Group(Box::new(group)))?
            }
            6 => {
                let by = reader.u64()?.cast_signed();
                reader.finish().map(|()| Intent::Add(by))?
            }
            _ => return Err(NO_LOCK),
        };

        let is_member = matches!(intent, Intent::Add(_));
        let (name, is_additional) = match (record_key.split_first(), parse_additional_lock_key(record_key)) {
            (Some((&SPACE_LOCKS, name)), _) if !is_member => (name, false),
            (_, Some((stored, name))) if stored == revision && (is_member || intent == Intent::Keep) => (name, true),
            _ => return Err(NO_LOCK),
        };
        let key = Key::new(record_key.slice_ref(name)).map_err(|_| NO_LOCK)?;
        Ok(Self { key, owner, revision, intent, is_additional, range_end })
    }

    fn group(&self) -> Option<&CounterGroup> {
        if let Intent::Group(group) = &self.intent { Some(group) } else { None }
    }

    pub(crate) fn bytes(&self) -> usize {
        let value = if let Intent::Put(value, _) = &self.intent { value.as_bytes().len() } else { 0 };
        LOCK_BYTES + self.key.as_bytes().len() + value + self.range_end.as_ref().map_or(0, Bytes::len)
    }

    /// Returns whether `key` is in the lock's range.
    fn covers(&self, key: &Key) -> bool {
        *key >= self.key && self.range_end.as_ref().is_some_and(|end| key.as_bytes() < end)
    }
}

/// A shard's in-memory table of transaction locks. Also holds its commit list: the locks in other shards that belong to
/// transactions which this shard committed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Locks {
    /// The locks that are stored under their key alone. These include all write locks and counter groups.
    by_key: BTreeMap<Bytes, KeyLock>,
    /// The additional read locks, or the members of the counter group, of each key that has any.
    additional: BTreeMap<Bytes, BTreeMap<TransactionId, KeyLock>>,
    /// The key and the owner of every lock.
    by_id: BTreeMap<LockId, (Bytes, TransactionId)>,
    /// A copy of each lock that has a range. The copies are read locks, because an intent only concerns the lock's own
    /// key.
    ranges: BTreeMap<LockId, KeyLock>,
    bytes: usize,
    commit_list: BTreeSet<(Position, LockId)>,
}

impl Locks {
    /// Decodes a stored record and adds it to the in-memory lock table. The record is either a lock in this shard, or
    /// an entry in the list of committed locks in other shards.
    pub(crate) fn restore(&mut self, key: &Bytes, record: Bytes) -> Result<(), CodecError> {
        if !matches!(key.first(), Some(&(SPACE_LOCKS | SPACE_ADDITIONAL_LOCKS))) {
            let listed = parse_commit_list_key(key).filter(|_| record.is_empty());
            self.commit_list.insert(listed.ok_or(CodecError("a lock of the list"))?);
            return Ok(());
        }

        let lock = KeyLock::decode(key, record)?;
        let name = lock.key.as_bytes().clone();
        self.bytes += lock.bytes();
        self.by_id.insert(lock.id(), (name.clone(), lock.owner));
        if lock.range_end.is_some() {
            self.ranges.insert(lock.id(), KeyLock { intent: Intent::Keep, ..lock.clone() });
        }
        let replaced = if lock.is_additional {
            self.additional.entry(name).or_default().insert(lock.owner, lock)
        } else {
            self.by_key.insert(name, lock)
        };
        if replaced.is_some() { Err(CodecError("one lock for each reader of a key")) } else { Ok(()) }
    }

    /// Removes the lock or commit list entry with this record key from memory. Ignores other record keys.
    pub(crate) fn remove_from_memory(&mut self, key: &[u8]) {
        let lock = match key.strip_prefix(&[SPACE_LOCKS]) {
            Some(name) => self.by_key.remove(name),
            None => self.remove_additional(key),
        };
        if let Some(lock) = lock {
            self.by_id.remove(&lock.id());
            self.ranges.remove(&lock.id());
            self.bytes -= lock.bytes();
        } else if let Some(listed) = parse_commit_list_key(key) {
            self.commit_list.remove(&listed);
        }
        debug_assert!(!self.is_empty() || self.bytes == 0, "the last lock takes the last bytes along");
    }

    fn remove_additional(&mut self, record_key: &[u8]) -> Option<KeyLock> {
        let (revision, name) = parse_additional_lock_key(record_key)?;
        let id = LockId { position: ring::position(name), revision };
        let owner = self.get(id).filter(|lock| lock.key.as_bytes() == name)?.owner;
        let readers = self.additional.get_mut(name)?;
        let lock = readers.remove(&owner);
        if readers.is_empty() {
            self.additional.remove(name);
        }
        lock
    }

    /// Removes from memory all locks and commit list entries whose record key satisfies `is_gone`.
    pub(crate) fn remove_from_memory_if(&mut self, is_gone: impl Fn(&[u8]) -> bool) {
        let gone: Vec<_> = self.iter().map(KeyLock::record_key).filter(|key| is_gone(key)).collect();
        gone.iter().for_each(|key| self.remove_from_memory(key));
        self.commit_list.retain(|(primary, lock)| !is_gone(&commit_list_key(*primary, *lock)));
    }

    #[inline]
    fn is_empty(&self) -> bool {
        self.by_key.is_empty() && self.additional.is_empty()
    }

    /// Returns the write lock on `key`, or one of its read or range locks. Returns `None` if the key is not locked.
    #[inline]
    pub(crate) fn of(&self, key: &Key) -> Option<&KeyLock> {
        // For a counter group, return the group's own lock, which outlives its members.
        if self.is_empty() {
            None
        } else {
            self.by_key.get(key.as_bytes()).or_else(|| self.conflicting(key, true).next())
        }
    }

    /// Returns the counter group on `key`, if there is one.
    pub(crate) fn group(&self, key: &Key) -> Option<&CounterGroup> {
        self.by_key.get(key.as_bytes())?.group()
    }

    /// Iterates over the locks that conflict with an access to `key`. An exclusive access conflicts with every lock
    /// on the key or on a range around it, and any other access only with a write lock. A counter group is
    /// represented by its members.
    pub(crate) fn conflicting(&self, key: &Key, is_exclusive: bool) -> impl Iterator<Item = &KeyLock> + use<'_> {
        let first = self.by_key.get(key.as_bytes()).filter(|lock| is_exclusive || lock.intent != Intent::Keep);
        let additional = self.additional.get(key.as_bytes());
        let has_members =
            additional.and_then(|all| all.values().next()).is_some_and(|lock| lock.intent != Intent::Keep);
        let (first, additional) = (first.filter(|_| !has_members), additional.filter(|_| is_exclusive || has_members));
        let may_be_covered = is_exclusive && !self.ranges.is_empty();
        let ranges = may_be_covered.then(|| {
            let key = key.clone();
            self.ranges_in_tag_of(&key).filter(move |lock| lock.covers(&key))
        });
        first.into_iter().chain(additional.into_iter().flat_map(BTreeMap::values)).chain(ranges.into_iter().flatten())
    }

    /// Iterates over the range locks at the hash ring position of `key`.
    fn ranges_in_tag_of(&self, key: &Key) -> impl Iterator<Item = &KeyLock> + use<'_> {
        let position = ring::position(key.as_bytes());
        let id = |revision| LockId { position, revision: Revision(revision) };
        self.ranges.range(id(0)..=id(u64::MAX)).map(|(_, lock)| lock)
    }

    /// Returns whether `owner` may lock all of `ranges`: no other transaction has a write lock in them, and their hash
    /// tags stay within [`TAG_RANGE_LOCKS_MAX`].
    pub(super) fn may_lock_ranges(&self, ranges: &[RangeRequirement], owner: &TransactionId) -> bool {
        ranges.iter().all(|required| {
            let others = self.ranges_in_tag_of(&required.from).filter(|lock| lock.owner != *owner).count();
            others + ranges.len() <= TAG_RANGE_LOCKS_MAX
                && self.write_locks_within(&required.range()).all(|lock| lock.owner == *owner)
        })
    }

    /// Iterates over the locks that `owner` holds on the key `name`. There is at most one, unless the state is corrupt.
    pub(crate) fn held_by(&self, name: &Bytes, owner: &TransactionId) -> impl Iterator<Item = &KeyLock> + use<'_> {
        let first = self.by_key.get(name).filter(|lock| lock.owner == *owner && lock.group().is_none());
        first.into_iter().chain(self.additional.get(name).and_then(|readers| readers.get(owner)))
    }

    /// Returns a lock that blocks the transaction in a shard that has `level`, if any: a conflicting lock on one of its
    /// keys, or any lock in the topic partition that it operates on.
    pub(crate) fn blocking(&self, transaction: &Transaction, level: Level) -> Option<&KeyLock> {
        // Fast path: a shard usually has no locks, so no key needs to be looked up.
        if self.is_empty() {
            return None;
        }
        let conflict = |(key, access): (&Key, Access)| self.conflicting(key, access.is_exclusive(level)).next();
        transaction.accesses().find_map(conflict).or_else(|| self.in_partition_of(transaction))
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
        let onwards = (Bound::Included(prefix), Bound::Unbounded);
        let first = self.by_key.range::<[u8], _>(onwards).next().map(|(_, lock)| lock);
        let additional = self.additional.range::<[u8], _>(onwards).next().and_then(|(_, locks)| locks.values().next());
        first.into_iter().chain(additional).find(|lock| lock.key.as_bytes().starts_with(prefix))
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
        self.by_id.contains_key(&lock)
    }

    pub(crate) fn get(&self, id: LockId) -> Option<&KeyLock> {
        let (name, owner) = self.by_id.get(&id)?;
        self.by_key.get(name).into_iter().chain(self.held_by(name, owner)).find(|lock| lock.revision == id.revision)
    }

    /// Iterates over all locks.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &KeyLock> {
        self.by_key.values().chain(self.additional.values().flat_map(BTreeMap::values))
    }

    /// Iterates over the write locks on keys in `range`, in ascending key order.
    pub(crate) fn write_locks_within(&self, range: &KeyRange) -> impl Iterator<Item = &KeyLock> {
        let locks = self.by_key.range::<[u8], _>((Bound::Included(&range.from[..]), Bound::Unbounded));
        locks
            .take_while(|(key, _)| range.contains(key))
            .map(|(_, lock)| lock)
            .filter(|lock| lock.intent != Intent::Keep)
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
    pub(super) fn lock(
        &mut self,
        records: &mut Memtable,
        key: &Key,
        owner: TransactionId,
        revision: Revision,
        intent: Intent,
        range_end: Option<Bytes>,
    ) {
        let conflict = self.conflicting(key, intent != Intent::Keep).find(|lock| lock.owner != owner);
        let is_free = if matches!(intent, Intent::Add(_)) { self.group(key).is_some() } else { conflict.is_none() };
        assert!(is_free, "a key has one write lock, one counter group, or only read locks");
        let is_additional = self.by_key.contains_key(key.as_bytes());
        let lock = KeyLock { key: key.clone(), owner, revision, intent, is_additional, range_end };
        let (record_key, record) = lock.record();
        records.set(&record_key, Some(&record));
        self.restore(&record_key, record).expect("the record was just encoded, and its owner had no lock on the key");
        debug_assert_eq!(self.get(lock.id()), Some(&lock), "a lock comes back from its record as it went");
    }

    /// Modifies the counter group on `key`, if there is one, and rewrites its record.
    pub(super) fn update_group(&mut self, records: &mut Memtable, key: &Key, update: impl FnOnce(&mut CounterGroup)) {
        let Some(lock) = self.by_key.get_mut(key.as_bytes()) else { return };
        let Intent::Group(group) = &mut lock.intent else { return };
        update(group);
        let (record_key, record) = lock.record();
        records.set(&record_key, Some(&record));
    }

    /// Releases the counter group on `key` if it has no members left, and returns it.
    pub(super) fn unlock_empty_group(&mut self, records: &mut Memtable, key: &Key) -> Option<CounterGroup> {
        let lock = self.by_key.get(key.as_bytes()).filter(|_| !self.additional.contains_key(key.as_bytes()))?;
        let group = lock.group()?.clone();
        self.unlock(records, lock.id());
        Some(group)
    }

    /// Releases a lock and deletes its record. Returns the lock, or `None` if it was not held.
    pub(super) fn unlock(&mut self, records: &mut Memtable, id: LockId) -> Option<KeyLock> {
        let lock = self.get(id)?.clone();
        let key = lock.record_key();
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
