//! Applies writes and transactions to a shard's entries.

use super::{
    ShardState, Tree,
    codec::{Stored, entry_key, record_head},
    sessions::{LastApplied, Remembered},
};
use crate::{
    model::{
        command::{
            Action, CommandOutcome, Condition, Lifetime, Previous, SessionStamp, Transacted, Transaction, Write,
            transaction::TRANSACTION_BYTES_MAX, two_phase::Granted,
        },
        counter,
        types::{Key, LogTime, Revision, Value},
    },
    storage::disk::{StateStore, StoreError},
};

impl ShardState {
    pub(super) fn write<S: StateStore>(
        &mut self,
        tree: &Tree<'_, S>,
        at: LastApplied,
        write: &Write,
    ) -> Result<CommandOutcome, StoreError> {
        let is_own = self.owns(&write.key);
        let is_locked = self.lock_of(&write.key).is_some();
        self.once(at, write.session, (is_own, is_locked), |state| state.run(tree, write))
    }

    pub(super) fn transact<S: StateStore>(
        &mut self,
        tree: &Tree<'_, S>,
        at: LastApplied,
        transaction: &Transaction,
    ) -> Result<CommandOutcome, StoreError> {
        let is_own = transaction.keys().all(|key| self.owns(key));

        let is_locked = transaction.keys().any(|key| self.lock_of(key).is_some());
        self.once(at, transaction.session, (is_own, is_locked), |state| {
            state.run_transaction(tree, transaction, &[], transaction.bytes())
        })
    }

    /// Runs a command unless its session has its outcome. The session is checked before the arc, because a remembered outcome
    /// is final even if the key now belongs to another shard.
    #[inline]
    fn once(
        &mut self,
        at: LastApplied,
        stamp: Option<SessionStamp>,
        (is_own, is_locked): (bool, bool),
        run: impl FnOnce(&mut Self) -> Result<Remembered, StoreError>,
    ) -> Result<CommandOutcome, StoreError> {
        if self.header.arc.is_none() {
            return Ok(CommandOutcome::Misplaced);
        }
        if let Some(answer) = stamp.and_then(|stamp| self.sessions.answer(stamp, at)) {
            return Ok(answer);
        }
        // This is not remembered: the write was not run, and may be sent again with the same number if the arc comes
        // back to this shard.
        if !is_own {
            return Ok(CommandOutcome::NotInArc);
        }
        if is_locked {
            return Ok(CommandOutcome::Locked);
        }
        let done = run(self)?;
        if let Some(stamp) = stamp {
            self.sessions.remember(stamp, done.clone());
        }
        Ok(done.into())
    }

    fn run<S: StateStore>(&mut self, tree: &Tree<'_, S>, write: &Write) -> Result<Remembered, StoreError> {
        let key = &write.key;
        // The old record may have to be read from the disk, so it is only read if it is needed.
        if let (Action::Put(value), Condition::Always, false) = (&write.action, write.condition, write.return_previous)
        {
            return Ok(Remembered::Written {
                revision: self.put(key, None, value, None),
                previous: Previous::NotAsked,
            });
        }
        let old = self.read(tree, key)?;
        let current = revision_of(old.as_ref());
        let holds = match write.condition {
            Condition::Always => true,
            Condition::Absent => old.is_none(),
            Condition::RevisionIs(revision) => current == revision,
        };
        if !holds {
            return Ok(Remembered::Conflict { current });
        }
        let held = old.as_ref().and_then(|old| old.deadline);
        let deadline = write.action.ttl().map(|ttl| self.deadline_after(ttl));
        let revision = match (&write.action, &old) {
            (Action::Put(value), _) => self.put(key, held, value, None),
            (Action::PutWithTtl(value, _), _) => self.put(key, held, value, deadline),
            (Action::PutKeepingTtl(value), _) => self.put(key, held, value, self.deadline_of(Lifetime::Kept, held)),
            (Action::Delete, _) => self.delete(key, old.as_ref()),
            (Action::Renew(_) | Action::Persist, None) => return Ok(Remembered::Conflict { current }),
            (Action::Renew(_) | Action::Persist, Some(old)) => {
                self.hold(key, current, &old.entry.value, deadline);
                self.move_row(key, held, deadline);
                current
            }
            (Action::Increment(by, _), _) => {
                return Ok(match counter::add(old.as_ref().map(|old| &old.entry.value.as_bytes()[..]), *by) {
                    Ok(number) => {
                        let deadline = if old.is_some() { held } else { deadline };
                        Remembered::Counted {
                            revision: self.put(key, held, &counter::value_of(number), deadline),
                            number,
                        }
                    }
                    Err(reason) => Remembered::NotCounted(reason),
                });
            }
        };
        let previous = match old {
            _ if !write.return_previous => Previous::NotAsked,
            Some(old) => Previous::Entry(old.entry),
            None => Previous::Absent,
        };
        Ok(Remembered::Written { revision, previous })
    }

    /// The position of the first requirement that does not hold, and the revision of its key. Those of granted keys have held.
    pub(super) fn first_unmet<S: StateStore>(
        &mut self,
        tree: &Tree<'_, S>,
        transaction: &Transaction,
        granted: &[Granted],
    ) -> Result<Option<(usize, Revision)>, StoreError> {
        let required = transaction.requirements.iter().enumerate();
        for (requirement, (key, revision)) in required.filter(|(_, (key, _))| find(granted, key).is_none()) {
            let current = revision_of(self.read(tree, key)?.as_ref());
            if current != *revision {
                return Ok(Some((requirement, current)));
            }
        }
        Ok(None)
    }

    /// Runs a transaction of so many bytes. Other shards have done their part for the granted keys.
    pub(super) fn run_transaction<S: StateStore>(
        &mut self,
        tree: &Tree<'_, S>,
        transaction: &Transaction,
        granted: &[Granted],
        mut bytes: usize,
    ) -> Result<Remembered, StoreError> {
        if let Some((requirement, current)) = self.first_unmet(tree, transaction, granted)? {
            return Ok(Remembered::Transacted(Box::new(Transacted::Unmet { requirement, current })));
        }
        let mut reads = Vec::with_capacity(transaction.reads.len());
        for key in &transaction.reads {
            let entry = match find(granted, key) {
                Some(lock) => lock.entry.clone(),
                None => self.read(tree, key)?.map(|stored| stored.entry),
            };
            bytes += entry.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
            if bytes > TRANSACTION_BYTES_MAX {
                return Ok(Remembered::TooLarge);
            }
            reads.push(entry);
        }
        let mut revisions = Vec::with_capacity(transaction.mutations.len());
        for mutation in &transaction.mutations {
            if let Some(lock) = find(granted, &mutation.key) {
                revisions.push(if lock.is_written { lock.revision } else { Revision(0) });
                continue;
            }
            let is_blind = matches!(mutation.put, Some((_, Lifetime::Forever)));
            let old = if is_blind { None } else { self.read(tree, &mutation.key)? };
            revisions.push(match &mutation.put {
                Some((value, lifetime)) => {
                    let held = old.and_then(|old| old.deadline);
                    self.put(&mutation.key, held, value, self.deadline_of(*lifetime, held))
                }
                None => self.delete(&mutation.key, old.as_ref()),
            });
        }
        Ok(Remembered::Transacted(Box::new(Transacted::Committed { revisions, reads: Some(reads) })))
    }

    /// Bytes of the values that commands have read since the last call. A small command may read much.
    pub fn take_read_bytes(&mut self) -> usize {
        std::mem::take(&mut self.read_bytes)
    }

    #[inline]
    pub(super) fn read<S: StateStore>(&mut self, tree: &Tree<'_, S>, key: &Key) -> Result<Option<Stored>, StoreError> {
        let stored = self.stored(tree, key)?;
        self.read_bytes += stored.as_ref().map_or(0, |stored| stored.entry.value.as_bytes().len());
        Ok(stored)
    }

    /// Sets a key at the next revision. `held` is its old deadline, as far as that is known.
    #[inline]
    fn put(&mut self, key: &Key, held: Option<LogTime>, value: &Value, deadline: Option<LogTime>) -> Revision {
        let revision = self.next_revision();
        self.hold(key, revision, value, deadline);
        if held != deadline {
            self.move_row(key, held, deadline);
        }
        revision
    }

    #[inline]
    pub(super) fn hold(&mut self, key: &Key, revision: Revision, value: &Value, deadline: Option<LogTime>) {
        self.tables.active.set_joined(&entry_key(key), Some([&record_head(revision, deadline), value.as_bytes()]));
    }

    /// Deletes a key at the next revision. Returns 0 if it is absent.
    pub(super) fn delete(&mut self, key: &Key, old: Option<&Stored>) -> Revision {
        let Some(old) = old else { return Revision(0) };
        self.tables.active.set(&entry_key(key), None);
        self.move_row(key, old.deadline, None);
        self.next_revision()
    }
}

fn revision_of(stored: Option<&Stored>) -> Revision {
    stored.map_or(Revision(0), |stored| stored.entry.revision)
}

fn find<'a>(granted: &'a [Granted], key: &Key) -> Option<&'a Granted> {
    granted.binary_search_by(|granted| granted.key.cmp(key)).ok().map(|at| &granted[at])
}
