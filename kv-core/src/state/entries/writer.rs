//! Applies writes and transactions to a shard's key-value entries.

use super::deadlines::Deadlines;
use crate::{
    model::{
        command::{
            Action, Condition, Lifetime, Previous, RejectedWrite, Transacted, Transaction, Write, counter,
            two_phase::{AbortReason, Change, GrantedLock},
        },
        level::Level,
        transaction::TRANSACTION_BYTES_MAX,
        types::{Entry, Key, LogTime, Revision, Ttl, Value},
    },
    state::{
        memtable::tables::{Memtables, Tree},
        record::{
            StateHeader,
            codec::{StoredEntry, decode_record, deletion_key, entry_key, record_head},
            deletions::DeletionRow,
        },
        sessions::CachedOutcome,
    },
    storage::disk::StoreError,
    topics::Lookup,
};

/// Borrows the parts of a shard's state that a write modifies, for the duration of one command.
pub(crate) struct Writer<'a> {
    pub(crate) header: &'a mut StateHeader,
    pub(crate) memtables: &'a mut Memtables,
    pub(crate) tree: &'a Tree<'a>,
    pub(crate) deadlines: &'a mut Deadlines,
    /// Running total of the value bytes that commands have read.
    pub(crate) read_bytes: &'a mut usize,
    /// Number of bytes of topic partition metadata (head records) read so far while applying the current log entry.
    pub(crate) head_bytes: &'a mut usize,
    /// The key changes [computed](super::computed) so far while applying the current log entry, such as a transaction's
    /// increments and a topic command's writes.
    pub(crate) computed: &'a mut Vec<Change>,
}

/// Looks up the stored record of a user key, regardless of whether this shard owns the key.
#[inline]
pub(crate) fn stored(memtables: &Memtables, tree: &Tree<'_>, key: &Key) -> Result<Option<StoredEntry>, StoreError> {
    let record = memtables.get(tree, &entry_key(key))?;
    record.map(decode_record).transpose().map_err(|error| StoreError(error.to_string()))
}

/// Writes an entry to the active memtable, and removes its key from the cached tombstone-only ranges that scans skip.
/// All entries are stored through this function, which keeps that cache correct.
#[inline]
pub(crate) fn store(
    memtables: &mut Memtables,
    key: &Key,
    revision: Revision,
    place: Revision,
    value: &Value,
    deadline: Option<LogTime>,
) {
    let key = entry_key(key);
    memtables.gaps.get_mut().cut(&key);
    memtables.active.set_joined(&key, Some([&record_head(revision, place, deadline), value.as_bytes()]));
}

/// Returns a key's deadline after a put with the given `lifetime`. `held` is the key's previous deadline.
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

/// Runs the closure `rule`, passing it a function that looks up entries by key. The topic code needs this function to
/// be infallible. If a lookup fails, that key and all later ones therefore appear absent, and the error is returned
/// instead of the closure's result.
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
    /// Checks a write's condition, and performs the write if the condition holds.
    pub(crate) fn run(&mut self, write: &Write) -> Result<CachedOutcome, StoreError> {
        let key = &write.key;
        // Only read the existing record if it is needed, because it may have to come from disk.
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
            (Action::PutKeepingTtl(_), None) if self.header.level >= Level::KEPT_DEADLINES_NEED_KEY => {
                return Ok(CachedOutcome::Conflict { current });
            }
            (Action::PutKeepingTtl(value), _) => {
                self.put(key, held, value, deadline_of(Lifetime::Kept, held, self.header.time))
            }
            (Action::Delete, _) => self.delete(key, old.as_ref()),
            (Action::Renew(_) | Action::Persist, None) => return Ok(CachedOutcome::Conflict { current }),
            (Action::Renew(_) | Action::Persist, Some(old)) => {
                // Only the deadline changes, so the key keeps its revision and its place.
                store(self.memtables, key, current, old.place, &old.entry.value, deadline);
                self.deadlines.move_row(self.memtables, key, held, deadline);
                current
            }
            (Action::Increment(by, _, bounds), _) => {
                return Ok(match counter::add(old.as_ref().map(|old| &old.entry.value.as_bytes()[..]), *by, *bounds) {
                    Ok(number) => {
                        // An increment's TTL only applies if the increment creates the counter.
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

    /// Finds the transaction's first failed precondition. Returns the precondition's index, and the current revision of
    /// the key that it checks. Keys in `granted` are skipped, because they were already checked when the transaction
    /// locked them.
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

    /// Finds the transaction's first put that keeps the expiry deadline of an absent key. Such a put would bring an
    /// expired key back as a permanent one. Keys in `granted` were already checked when the transaction locked them.
    pub(crate) fn first_absent(
        &mut self,
        transaction: &Transaction,
        granted: &[GrantedLock],
    ) -> Result<Option<AbortReason>, StoreError> {
        for (index, mutation) in transaction.mutations.iter().enumerate() {
            if matches!(mutation.put, Some((_, Lifetime::Kept)))
                && self.header.level >= Level::KEPT_DEADLINES_NEED_KEY
                && find_granted(granted, &mutation.key).is_none()
                && self.read(&mutation.key)?.is_none()
            {
                return Ok(Some(AbortReason::Rejected(RejectedWrite::AbsentKey(index))));
            }
        }
        Ok(None)
    }

    /// Executes a transaction on this shard. `bytes` is the transaction's size. `granted` lists the transaction's keys
    /// on other shards, which have locked those keys and perform the operations on them.
    pub(crate) fn run_transaction(
        &mut self,
        transaction: &Transaction,
        granted: &[GrantedLock],
        mut bytes: usize,
    ) -> Result<CachedOutcome, StoreError> {
        if let Some((requirement, current)) = self.first_unmet(transaction, granted)? {
            return Ok(CachedOutcome::Transacted(Box::new(Transacted::Unmet { requirement, current })));
        }

        // Perform the reads before any writes, so that they return the old values and `TooLarge` leaves nothing
        // written.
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

        if let Some(reason) = self.first_absent(transaction, granted)? {
            return Ok(reason.into());
        }
        let computed =
            if transaction.computes() { self.compute(transaction, granted)? } else { Ok(Default::default()) };
        let (topic, counted) = match computed {
            Ok(computed) => computed,
            Err(reason) => return Ok(reason.into()),
        };

        // Nothing below can reject the transaction, so it writes either all of its keys or none.
        let mut revisions = Vec::with_capacity(transaction.mutations.len());
        for mutation in &transaction.mutations {
            // The shard that holds the lock performs this write, at the revision assigned to the lock.
            if let Some(lock) = find_granted(granted, &mutation.key) {
                revisions.push(if lock.is_written { lock.revision } else { Revision(0) });
                continue;
            }

            // A put without a TTL doesn't need the existing record. If the key had a deadline, its row remains until it
            // is due.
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

    /// Returns the deadline for a key that is given `ttl` at the shard's current time.
    pub(super) fn deadline_after(&self, ttl: Ttl) -> LogTime {
        deadline_after(ttl, self.header.time)
    }

    /// Deletes `key` if its deadline is still `deadline`. Returns the revision of the delete and the deleted entry.
    pub(crate) fn expire(&mut self, key: &Key, deadline: LogTime) -> Result<Option<(Revision, Entry)>, StoreError> {
        // A write may have changed the key's deadline since the leader saw it.
        let old = self.read(key)?.filter(|stored| stored.deadline == Some(deadline));
        point!(KeyExpired if old.is_some());
        point!(ExpiryOvertaken if old.is_none());

        // Remove the row even if the key is kept. A put may have left the row behind, and it would otherwise be due
        // forever.
        self.deadlines.move_row(self.memtables, key, Some(deadline), None);
        Ok(old.map(|old| (self.remove(key, &old, self.header.revision.next(), true), old.entry)))
    }

    /// Performs a committed transaction's write to a key that it had locked. The write is a put, or a delete if `put`
    /// is `None`. `revision` is the revision that was assigned when the key was locked.
    pub(crate) fn write_locked(
        &mut self,
        key: Key,
        revision: Revision,
        put: Option<(Value, Lifetime)>,
    ) -> Result<Option<Change>, StoreError> {
        let is_blind = matches!(put, Some((_, Lifetime::Forever)));
        let old = if is_blind { None } else { self.read(&key)? };
        let Some((value, lifetime)) = put else {
            let place = old.map(|old| self.remove(&key, &old, revision, false));
            return Ok(place.map(|place| Change { key, value: None, revision, place }));
        };

        // The client received the lock's revision, but watches may already be past it. Assign a new revision as the
        // change's position in the watch stream.
        let place = self.header.next_revision();
        let stored_place = if self.header.level >= Level::CATCH_UPS { place } else { revision };

        let held = old.and_then(|old| old.deadline);
        let deadline = deadline_of(lifetime, held, self.header.time);
        store(self.memtables, &key, revision, stored_place, &value, deadline);
        self.deadlines.move_row(self.memtables, &key, held, deadline);
        *self.read_bytes += value.as_bytes().len();
        Ok(Some(Change { key, value: Some(value), revision, place }))
    }

    /// Writes a key at the next revision, and returns that revision. `held` is the key's previous deadline, if known.
    #[inline]
    pub(super) fn put(
        &mut self,
        key: &Key,
        held: Option<LogTime>,
        value: &Value,
        deadline: Option<LogTime>,
    ) -> Revision {
        let revision = self.header.next_revision();
        store(self.memtables, key, revision, revision, value, deadline);
        if held != deadline {
            self.deadlines.move_row(self.memtables, key, held, deadline);
        }
        revision
    }

    /// Deletes a key at the next revision, and returns that revision. Returns 0 if the key is absent.
    pub(super) fn delete(&mut self, key: &Key, old: Option<&StoredEntry>) -> Revision {
        old.map_or(Revision(0), |old| self.remove(key, old, self.header.revision.next(), false))
    }

    /// Deletes an existing key and writes its deletion row. Returns the place of the change, which is the next revision.
    /// The delete's own `revision` is lower if it was assigned to a lock.
    fn remove(&mut self, key: &Key, old: &StoredEntry, revision: Revision, is_expiry: bool) -> Revision {
        self.memtables.active.set(&entry_key(key), None);
        self.deadlines.move_row(self.memtables, key, old.deadline, None);

        let place = self.header.next_revision();
        let row = DeletionRow { place, revision, is_expiry }.encode();
        if self.header.level >= Level::CATCH_UPS && self.header.deletions.record(key, place, row.len()) {
            self.memtables.active.set(&deletion_key(key), Some(&row));
        }
        place
    }
}

fn revision_of(stored: Option<&StoredEntry>) -> Revision {
    stored.map_or(Revision(0), |stored| stored.entry.revision)
}

pub(crate) fn find_granted<'a>(granted: &'a [GrantedLock], key: &Key) -> Option<&'a GrantedLock> {
    granted.binary_search_by(|granted| granted.key.cmp(key)).ok().map(|at| &granted[at])
}
