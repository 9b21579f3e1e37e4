//! Writes, transactions and expiries in the reference model.

use kv_core::{
    command::{
        Action, Command, CommandOutcome, Condition, Lifetime, Previous, Transacted, Transaction, Write,
        transaction::TRANSACTION_BYTES_MAX,
    },
    counter,
    level::Level,
    state::record::codec::StoredEntry,
    types::{Entry, Key, LogTime, Revision, Ttl, Value},
    watch::{Event, EventKind},
};

use super::{Shard, steps::outcome_of};
use crate::invariants::{
    facts::counters,
    model::{
        Effect,
        sessions::{CommandPosition, SessionLookup},
    },
};

impl Shard {
    /// Executes a write or transaction, unless its session already has a cached outcome for it.
    pub(super) fn run_once(&mut self, at: CommandPosition, command: &Command) -> CommandOutcome {
        if let Some(stamp) = command.stamp()
            && let SessionLookup::Cached(outcome) = self.sessions.look_up(stamp, at)
        {
            return outcome;
        }

        let outcome = match command {
            Command::Write(write) if self.owns(&write.key) && self.is_locked(&write.key) => {
                self.effects.push(Effect::Blocked(command.clone(), (at.index, self.header.term)));
                return CommandOutcome::Locked;
            }
            Command::Transact(one) if one.keys().all(|key| self.owns(key)) && self.is_blocked_by_lock(one) => {
                return CommandOutcome::Locked;
            }
            Command::Write(write) if self.owns(&write.key) => self.write(write),
            Command::Transact(transaction) if transaction.keys().all(|key| self.owns(key)) => {
                self.transact(transaction)
            }
            _ => return CommandOutcome::NotInArc,
        };

        if let Some(stamp) = command.stamp() {
            self.sessions.record_outcome(stamp, &outcome);
        }
        self.effects.push(Effect::Ran(command.clone(), outcome.clone()));
        outcome
    }

    fn write(&mut self, write: &Write) -> CommandOutcome {
        let key = &write.key;
        let current = self.revision_of(&write.key);
        let old = self.entries.get(key).cloned();
        let holds = match write.condition {
            Condition::Always => true,
            Condition::Absent => old.is_none(),
            Condition::RevisionIs(revision) => revision == current,
        };

        let revision = match (&write.action, &old) {
            _ if !holds => return CommandOutcome::Conflict { current },
            (Action::Renew(_) | Action::Persist, None) => return CommandOutcome::Conflict { current },
            (Action::PutKeepingTtl(_), None) if self.level() >= Level(6) => {
                return CommandOutcome::Conflict { current };
            }
            (Action::Delete, _) => self.remove(key, EventKind::Delete),
            (Action::Put(value), _) if write.condition == Condition::Always && !write.return_previous => {
                self.put(key, value, None)
            }
            (Action::Put(value) | Action::PutWithTtl(value, _), _) => {
                let deadline = self.replace_deadline(key, write.action.ttl());
                self.put(key, value, deadline)
            }
            (Action::PutKeepingTtl(value), _) => self.put(key, value, old.as_ref().and_then(|old| old.deadline)),
            (Action::Renew(_) | Action::Persist, Some(old)) => {
                let deadline = self.replace_deadline(key, write.action.ttl());
                self.set_entry(key, Some(StoredEntry { deadline, ..old.clone() }));
                current
            }
            (Action::Increment(by, ttl, bounds), _) => {
                let number = match counters::sum(old.as_ref().map(|old| &old.entry.value), *by, *bounds) {
                    Ok(number) => number,
                    Err(reason) => return CommandOutcome::IncrementFailed(reason),
                };
                let deadline = old.map_or_else(|| self.replace_deadline(key, *ttl), |old| old.deadline);
                return CommandOutcome::Incremented {
                    revision: self.put(key, &counter::value_of(number), deadline),
                    number,
                };
            }
        };

        let previous = match old {
            _ if !write.return_previous => Previous::NotAsked,
            Some(old) => Previous::Entry(old.entry),
            None => Previous::Absent,
        };
        CommandOutcome::Written { revision, previous }
    }

    pub(super) fn transact(&mut self, transaction: &Transaction) -> CommandOutcome {
        let required = transaction.requirements.iter().map(|(key, revision)| (self.revision_of(key), *revision));
        if let Some((requirement, (current, _))) =
            required.enumerate().find(|(_, (current, revision))| current != revision)
        {
            return CommandOutcome::Transacted(Box::new(Transacted::Unmet { requirement, current }));
        }

        let reads: Vec<_> =
            transaction.reads.iter().map(|key| self.entries.get(key).map(|held| held.entry.clone())).collect();
        let read_bytes: usize = reads.iter().flatten().map(|entry| entry.value.as_bytes().len()).sum();
        if transaction.bytes() + read_bytes > TRANSACTION_BYTES_MAX {
            return CommandOutcome::TooLarge;
        }

        let (topic, counted) = match self.check_kept_deadlines(transaction).and_then(|()| self.compute(transaction)) {
            Ok(computed) => computed,
            Err(reason) => return outcome_of(reason),
        };
        let revisions = transaction.mutations.iter().map(|mutation| match &mutation.put {
            None => self.remove(&mutation.key, EventKind::Delete),
            Some((value, lifetime)) => {
                let deadline = self.deadline_after_put(&mutation.key, *lifetime);
                self.put(&mutation.key, value, deadline)
            }
        });
        CommandOutcome::Transacted(Box::new(Transacted::Committed {
            revisions: revisions.chain(counted).collect(),
            reads: Some(reads),
            topic,
        }))
    }

    pub(super) fn expire(&mut self, deadline: LogTime, key: &Key) -> Revision {
        if deadline > self.header.time || !self.owns(key) || self.is_locked(key) {
            return Revision(0);
        }
        self.set_deadline_row(deadline, key, false);
        let is_due = self.entries.get(key).is_some_and(|held| held.deadline == Some(deadline));
        if is_due { self.remove(key, EventKind::Expired) } else { Revision(0) }
    }

    pub(super) fn revision_of(&self, key: &Key) -> Revision {
        self.entries.get(key).map_or(Revision(0), |held| held.entry.revision)
    }

    /// Removes a key's current expiry deadline from the shard's index of deadlines. If `ttl` is set, adds a new
    /// deadline and returns it.
    ///
    /// Puts that don't read the key's old entry don't call this, so they leave the old deadline in the index.
    pub(super) fn replace_deadline(&mut self, key: &Key, ttl: Option<Ttl>) -> Option<LogTime> {
        if let Some(old) = self.entries.get(key).and_then(|held| held.deadline) {
            self.set_deadline_row(old, key, false);
        }
        let deadline = LogTime(self.header.time.0 + 1_000 * ttl?.millis());
        self.set_deadline_row(deadline, key, true);
        self.effects.push(Effect::TtlSet(key.clone(), ttl?));
        Some(deadline)
    }

    /// Returns the expiry deadline for a key that a transaction puts, and updates the deadline index if the put sets a
    /// new TTL.
    pub(super) fn deadline_after_put(&mut self, key: &Key, lifetime: Lifetime) -> Option<LogTime> {
        match lifetime {
            Lifetime::Forever => None,
            Lifetime::For(ttl) => self.replace_deadline(key, Some(ttl)),
            Lifetime::Kept => self.entries.get(key)?.deadline,
        }
    }

    pub(super) fn put(&mut self, key: &Key, value: &Value, deadline: Option<LogTime>) -> Revision {
        let revision = self.change(EventKind::Put, key, value.clone());
        self.set_entry(
            key,
            Some(StoredEntry { entry: Entry { revision, value: value.clone() }, deadline, place: revision }),
        );
        revision
    }

    pub(super) fn remove(&mut self, key: &Key, kind: EventKind) -> Revision {
        if !self.entries.contains_key(key) {
            return Revision(0);
        }
        self.replace_deadline(key, None);
        self.set_entry(key, None);
        let revision = self.change(kind, key, Value::default());
        self.record_delete(key, revision, kind == EventKind::Expired);
        revision
    }

    fn change(&mut self, kind: EventKind, key: &Key, value: Value) -> Revision {
        self.header.revision = self.header.revision.next();
        self.effects.push(Effect::Changed(Event {
            kind,
            key: key.clone(),
            revision: self.header.revision,
            place: self.header.revision,
            value,
        }));
        self.header.revision
    }
}
