//! The state of the transaction model: the shards' replicated data, and all messages that may still be delivered. It
//! also holds the checker's bookkeeping, which no protocol rule reads. A leader's in-memory state isn't modelled,
//! because it can be lost at any time and so no rule may depend on it.

use std::fmt;

use super::scenario::{INITIAL, KEYS, LOCKS_MAX, SHARDS_MAX, TRANSACTIONS_MAX, Value, WRITES_MAX};

pub(super) const KEY_NAMES: [char; KEYS] = ['a', 'b', 'c'];

/// The revision at which a lock was acquired. A lock is identified by this revision and its key's hash ring position.
///
/// The model simply numbers each key's locks from 1. It thus assumes that two locks on a key never get the same
/// revision, even across a split.
pub(super) type Revision = u8;

/// For each key, the value that a transaction read, or `None` if it doesn't read that key.
pub(super) type Reads = [Option<Value>; KEYS];

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    /// The state of each key. Keys are stored separately from shards, because a key's locks move with it in a split.
    pub(super) keys: [Key; KEYS],
    /// The client's session in each shard, which holds an outcome for each sequence number.
    pub(super) sessions: [[Outcome; TRANSACTIONS_MAX]; SHARDS_MAX],
    pub(super) splits_done: u8,
    pub(super) writes_done: [bool; WRITES_MAX],
    /// The read that is waiting for a lock, if any. Reads have no side effects, so modelling one at a time is
    /// sufficient.
    pub(super) read: Option<WaitingRead>,
    /// The checker's record of what happened to each transaction.
    pub(super) fates: [TransactionStatus; TRANSACTIONS_MAX],
}

impl State {
    pub(super) fn first() -> Self {
        Self { keys: [Key { value: INITIAL, truth: INITIAL, ..Key::default() }; KEYS], ..Self::default() }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) value: Value,
    /// The value that the key would have in a reference store in which every transaction is atomic. Used only by the
    /// checker.
    pub(super) truth: Value,
    /// The revision of the key's most recent lock, or 0 if the key was never locked.
    pub(super) newest: Revision,
    /// All locks that the key ever had. Released locks are kept because delayed messages can still refer to them.
    pub(super) locks: [ModelLock; LOCKS_MAX],
}

impl Key {
    pub(super) fn lock(&self, revision: Revision) -> &ModelLock {
        &self.locks[usize::from(revision) - 1]
    }

    pub(super) fn lock_mut(&mut self, revision: Revision) -> &mut ModelLock {
        &mut self.locks[usize::from(revision) - 1]
    }

    /// Returns whether the lock with this revision is currently held.
    pub(super) fn holds(&self, revision: Revision) -> bool {
        self.lock(revision).is_held
    }

    /// Iterates over the revisions of the locks that are currently held, oldest first.
    pub(super) fn held(self) -> impl Iterator<Item = Revision> {
        (1..=self.newest).filter(move |revision| self.holds(*revision))
    }

    /// Returns the revision of the lock that transaction `txn` currently holds on the key, if any.
    pub(super) fn held_by(self, txn: usize) -> Option<Revision> {
        self.held().find(|revision| self.lock(*revision).owner() == txn)
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct ModelLock {
    /// The index of the transaction that owns the lock. In the model, this index stands in for the real transaction id,
    /// which consists of the primary key's hash ring position, the session, the sequence number and a digest of the
    /// request.
    pub(super) transaction: u8,
    pub(super) is_held: bool,
    /// The value that the Prepare read when it took the lock, if the transaction reads the key.
    pub(super) read: Option<Value>,
    /// The number of keys at the start of the lock's range that Check has found unchanged.
    pub(super) checked: u8,
    /// Whether the transaction's primary shard lists this lock as committed. In a split, that list moves with the
    /// transaction's primary key.
    pub(super) is_listed: bool,
    /// Whether a message is in flight that releases this lock and applies its write. `may_drop` is the equivalent for a
    /// message that releases the lock and discards its write.
    pub(super) may_commit: bool,
    pub(super) may_drop: bool,
}

impl ModelLock {
    pub(super) fn owner(&self) -> usize {
        self.transaction.into()
    }

    pub(super) fn send_finish(&mut self, verdict: Verdict) {
        match verdict {
            Verdict::Commit => self.may_commit = true,
            Verdict::Drop => self.may_drop = true,
        }
    }
}

/// The primary shard's decision on whether a lock's write is committed or dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Commit,
    Drop,
}

/// The outcome that a session records for one sequence number. The session doesn't record which request it belongs to,
/// so a different request with the same number gets the same outcome.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Outcome {
    #[default]
    Undecided,
    Committed(Reads),
    /// The transaction aborted because a comparison failed, a key was locked or moved by a split, or a Resolve arrived
    /// before the Decide.
    Aborted,
    /// The outcome is no longer known, because the shard evicted the session, or the client reported that it no longer
    /// needs the outcome for this sequence number.
    Forgotten,
}

/// A read that is waiting for a write lock on its key to be released.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct WaitingRead {
    pub(super) key: u8,
    pub(super) revision: Revision,
    /// Whether the key's current value matched the reference store at some point since the read began. Used only by the
    /// checker.
    pub(super) value_was_true: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct TransactionStatus {
    /// The values that the transaction should have read, taken from the checker's reference store at the time of the
    /// commit. `None` if the transaction hasn't committed.
    pub(super) committed: Option<Reads>,
    /// Whether the client may have received a response saying that the transaction will never commit.
    pub(super) reported_aborted: bool,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, key) in KEY_NAMES.iter().zip(&self.keys) {
            write!(f, " {name}={}", key.value)?;
            for revision in key.held() {
                let lock = key.lock(revision);
                let listed = if lock.is_listed { ", listed" } else { "" };
                write!(f, " (lock {name}{revision} of T{}{listed})", lock.owner())?;
            }
        }
        Ok(())
    }
}
