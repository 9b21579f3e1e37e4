//! Applies writes and transactions to a shard's entries.

use super::deadlines::Deadlines;
use crate::{
    model::{
        command::{
            Action, Condition, Lifetime, Previous, Transacted, Transaction, Write, counter,
            two_phase::{Change, GrantedLock},
        },
        transaction::TRANSACTION_BYTES_MAX,
        types::{Entry, Key, LogTime, Revision, Ttl, Value},
    },
    state::{
        memtable::tables::{Memtables, Tree},
        record::{
            StateHeader,
            codec::{StoredEntry, decode_record, entry_key, record_head},
        },
        sessions::CachedOutcome,
    },
    storage::disk::StoreError,
    topics::Lookup,
};

/// The parts of a state that a write changes, for the time of one command.
pub(crate) struct Writer<'a> {
    pub(crate) header: &'a mut StateHeader,
    pub(crate) memtables: &'a mut Memtables,
    pub(crate) tree: &'a Tree<'a>,
    pub(crate) deadlines: &'a mut Deadlines,
    /// Bytes of values that commands have read.
    pub(crate) read_bytes: &'a mut usize,
    /// Bytes of the heads of partitions that the entry has read so far.
    pub(crate) head_bytes: &'a mut usize,
    /// The [computed](super::computed) changes of the entry so far.
    pub(crate) computed: &'a mut Vec<Change>,
}

/// The record of a user's key, whether or not the key is in the arc.
#[inline]
pub(crate) fn stored(memtables: &Memtables, tree: &Tree<'_>, key: &Key) -> Result<Option<StoredEntry>, StoreError> {
    let record = memtables.get(tree, &entry_key(key))?;
    record.map(decode_record).transpose().map_err(|error| StoreError(error.to_string()))
}

/// Stores an entry. No other function does, so this one keeps entries out of the gaps that scans skip.
#[inline]
pub(crate) fn store(
    memtables: &mut Memtables,
    key: &Key,
    revision: Revision,
    value: &Value,
    deadline: Option<LogTime>,
) {
    let key = entry_key(key);
    memtables.gaps.get_mut().cut(&key);
    memtables.active.set_joined(&key, Some([&record_head(revision, deadline), value.as_bytes()]));
}

/// The deadline after a put, of a key that had the deadline `held`.
pub(crate) fn deadline_of(lifetime: Lifetime, held: Option<LogTime>, now: LogTime) -> Option<LogTime> {
    match lifetime {
        Lifetime::Forever => None,
        Lifetime::For(ttl) => Some(deadline_after(ttl, now)),
        Lifetime::Kept => held,
    }
}

fn deadline_after(ttl: Ttl, now: LogTime) -> LogTime {
    LogTime(now.0.saturating_add(ttl.millis() * 1_000))
}

/// Runs a rule of topics on the entries. If a lookup fails, the rule sees absent keys, and its result is dropped.
pub(crate) fn with_lookup<T>(
    memtables: &Memtables,
    tree: &Tree<'_>,
    rule: impl FnOnce(Lookup<'_>) -> T,
) -> Result<T, StoreError> {
    let mut failure = None;
    let result = rule(&mut |key| {
        let found = failure.is_none().then(|| stored(memtables, tree, key))?;
        Some(found.map_err(|error| failure = Some(error)).ok()??.entry)
    });
    failure.map_or(Ok(result), Err)
}

impl Writer<'_> {
    /// Checks the condition of a write, and does it.
    pub(crate) fn run(&mut self, write: &Write) -> Result<CachedOutcome, StoreError> {
        let key = &write.key;
        // The old record may have to be read from the disk, so it is only read if it is needed.
        if let (Action::Put(value), Condition::Always, false) = (&write.action, write.condition, write.return_previous)
        {
            return Ok(CachedOutcome::Written {
                revision: self.put(key, None, value, None),
                previous: Previous::NotAsked,
            });
        }

        let old = self.read(key)?;
        let current = revision_of(old.as_ref());
        let holds = match write.condition {
            Condition::Always => true,
            Condition::Absent => old.is_none(),
            Condition::RevisionIs(revision) => current == revision,
        };
        if !holds {
            return Ok(CachedOutcome::Conflict { current });
        }

        let held = old.as_ref().and_then(|old| old.deadline);
        let deadline = write.action.ttl().map(|ttl| self.deadline_after(ttl));
        let revision = match (&write.action, &old) {
            (Action::Put(value), _) => self.put(key, held, value, None),
            (Action::PutWithTtl(value, _), _) => self.put(key, held, value, deadline),
            (Action::PutKeepingTtl(value), _) => {
                self.put(key, held, value, deadline_of(Lifetime::Kept, held, self.header.time))
            }
            (Action::Delete, _) => self.delete(key, old.as_ref()),
            (Action::Renew(_) | Action::Persist, None) => return Ok(CachedOutcome::Conflict { current }),
            (Action::Renew(_) | Action::Persist, Some(old)) => {
                // Only the deadline changes, so the key keeps its revision.
                store(self.memtables, key, current, &old.entry.value, deadline);
                self.deadlines.move_row(self.memtables, key, held, deadline);
                current
            }
            (Action::Increment(by, _), _) => {
                return Ok(match counter::add(old.as_ref().map(|old| &old.entry.value.as_bytes()[..]), *by) {
                    Ok(number) => {
                        // An increment's time to live applies only if it creates the counter.
                        let deadline = if old.is_some() { held } else { deadline };
                        CachedOutcome::Counted {
                            revision: self.put(key, held, &counter::value_of(number), deadline),
                            number,
                        }
                    }
                    Err(reason) => CachedOutcome::NotCounted(reason),
                });
            }
        };

        let previous = match old {
            _ if !write.return_previous => Previous::NotAsked,
            Some(old) => Previous::Entry(old.entry),
            None => Previous::Absent,
        };
        Ok(CachedOutcome::Written { revision, previous })
    }

    /// The position of the first requirement that does not hold, and the revision of its key. Those of granted keys
    /// have held.
    pub(crate) fn first_unmet(
        &mut self,
        transaction: &Transaction,
        granted: &[GrantedLock],
    ) -> Result<Option<(usize, Revision)>, StoreError> {
        let required = transaction.requirements.iter().enumerate();
        for (requirement, (key, revision)) in required.filter(|(_, (key, _))| find_granted(granted, key).is_none()) {
            let current = revision_of(self.read(key)?.as_ref());
            if current != *revision {
                return Ok(Some((requirement, current)));
            }
        }
        Ok(None)
    }

    /// Runs a transaction of so many bytes. Other shards have done their part for the granted keys.
    pub(crate) fn run_transaction(
        &mut self,
        transaction: &Transaction,
        granted: &[GrantedLock],
        mut bytes: usize,
    ) -> Result<CachedOutcome, StoreError> {
        if let Some((requirement, current)) = self.first_unmet(transaction, granted)? {
            return Ok(CachedOutcome::Transacted(Box::new(Transacted::Unmet { requirement, current })));
        }

        // The reads come before all writes, so they return the old values, and `TooLarge` leaves nothing written.
        let mut reads = Vec::with_capacity(transaction.reads.len());
        for key in &transaction.reads {
            let entry = match find_granted(granted, key) {
                Some(lock) => lock.entry.clone(),
                None => self.read(key)?.map(|stored| stored.entry),
            };
            bytes += entry.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
            if bytes > TRANSACTION_BYTES_MAX {
                return Ok(CachedOutcome::TooLarge);
            }
            reads.push(entry);
        }

        let computed =
            if transaction.computes() { self.compute(transaction, granted)? } else { Ok(Default::default()) };
        let (topic, counted) = match computed {
            Ok(computed) => computed,
            Err(refusal) => return Ok(CachedOutcome::Transacted(Box::new(Transacted::Refused(refusal)))),
        };

        // Nothing below refuses: the transaction writes all its keys or none.
        let mut revisions = Vec::with_capacity(transaction.mutations.len());
        for mutation in &transaction.mutations {
            // The shard that holds the lock does this write, at the revision that the lock has drawn.
            if let Some(lock) = find_granted(granted, &mutation.key) {
                revisions.push(if lock.is_written { lock.revision } else { Revision(0) });
                continue;
            }

            // A put without a time to live needs no old record. If the key had a deadline, its row stays until it is
            // due.
            let is_blind = matches!(mutation.put, Some((_, Lifetime::Forever)));
            let old = if is_blind { None } else { self.read(&mutation.key)? };
            revisions.push(match &mutation.put {
                Some((value, lifetime)) => {
                    let held = old.and_then(|old| old.deadline);
                    self.put(&mutation.key, held, value, deadline_of(*lifetime, held, self.header.time))
                }
                None => self.delete(&mutation.key, old.as_ref()),
            });
        }

        revisions.extend(counted);
        Ok(CachedOutcome::Transacted(Box::new(Transacted::Committed { revisions, reads: Some(reads), topic })))
    }

    #[inline]
    pub(crate) fn read(&mut self, key: &Key) -> Result<Option<StoredEntry>, StoreError> {
        let stored = stored(self.memtables, self.tree, key)?;
        *self.read_bytes += stored.as_ref().map_or(0, |stored| stored.entry.value.as_bytes().len());
        Ok(stored)
    }

    /// The deadline of a key that gets this time to live now.
    pub(super) fn deadline_after(&self, ttl: Ttl) -> LogTime {
        deadline_after(ttl, self.header.time)
    }

    /// Deletes a key if it still has this deadline. Returns the revision of the delete, and the entry that is gone.
    pub(crate) fn expire(&mut self, key: &Key, deadline: LogTime) -> Result<Option<(Revision, Entry)>, StoreError> {
        // A write may have given the key another deadline since the leader saw this one.
        let old = self.read(key)?.filter(|stored| stored.deadline == Some(deadline));
        point!(KeyExpired if old.is_some());
        point!(ExpiryOvertaken if old.is_none());

        // The row goes even if the key stays. A put may have left it behind, and it would be due again and again.
        self.deadlines.move_row(self.memtables, key, Some(deadline), None);
        Ok(old.map(|old| (self.delete(key, Some(&old)), old.entry)))
    }

    /// Does the write that a lock has held: a put, or with `None` a delete. `revision` is that of the lock.
    pub(crate) fn write_locked(
        &mut self,
        key: Key,
        revision: Revision,
        put: Option<(Value, Lifetime)>,
    ) -> Result<Option<Change>, StoreError> {
        let is_blind = matches!(put, Some((_, Lifetime::Forever)));
        let old = if is_blind { None } else { self.read(&key)? };
        let Some((value, lifetime)) = put else {
            let place = self.delete(&key, old.as_ref());
            return Ok(old.map(|_| Change { key, value: None, revision, place }));
        };

        let held = old.and_then(|old| old.deadline);
        let deadline = deadline_of(lifetime, held, self.header.time);
        store(self.memtables, &key, revision, &value, deadline);
        self.deadlines.move_row(self.memtables, &key, held, deadline);
        *self.read_bytes += value.as_bytes().len();
        // The client was told the lock's revision. Watches may have passed that one, so the change draws another as its
        // place.
        Ok(Some(Change { key, value: Some(value), revision, place: self.header.next_revision() }))
    }

    /// Sets a key at the next revision. `held` is its old deadline, as far as that is known.
    #[inline]
    pub(super) fn put(
        &mut self,
        key: &Key,
        held: Option<LogTime>,
        value: &Value,
        deadline: Option<LogTime>,
    ) -> Revision {
        let revision = self.header.next_revision();
        store(self.memtables, key, revision, value, deadline);
        if held != deadline {
            self.deadlines.move_row(self.memtables, key, held, deadline);
        }
        revision
    }

    /// Deletes a key at the next revision. Returns 0 if it is absent.
    pub(super) fn delete(&mut self, key: &Key, old: Option<&StoredEntry>) -> Revision {
        let Some(old) = old else { return Revision(0) };
        self.memtables.active.set(&entry_key(key), None);
        self.deadlines.move_row(self.memtables, key, old.deadline, None);
        self.header.next_revision()
    }
}

fn revision_of(stored: Option<&StoredEntry>) -> Revision {
    stored.map_or(Revision(0), |stored| stored.entry.revision)
}

pub(super) fn find_granted<'a>(granted: &'a [GrantedLock], key: &Key) -> Option<&'a GrantedLock> {
    granted.binary_search_by(|granted| granted.key.cmp(key)).ok().map(|at| &granted[at])
}
