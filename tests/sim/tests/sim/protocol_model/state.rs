//! A state models the shards' replicated data and all messages that may still arrive. It also holds the judge's notes, which no
//! rule reads. It leaves out a leader's memory: a leader may lose that at any moment, so no rule may need it.

use std::fmt;

use super::scenario::{INITIAL, KEYS, LOCKS_MAX, SHARDS_MAX, TRANSACTIONS_MAX, Value, WRITES_MAX};

pub(super) const KEY_NAMES: [char; KEYS] = ['a', 'b', 'c'];

/// The revision that a Prepare drew. Together with the key's position it names a lock. The model counts each key's locks from 1,
/// so it assumes that no key gets two locks with one revision, even across a split.
pub(super) type Revision = u8;

/// The values of the keys that a transaction reads.
pub(super) type Reads = [Option<Value>; KEYS];

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    /// A key takes its locks along in a split, so the keys stand apart from the shards.
    pub(super) keys: [Key; KEYS],
    /// The client's session in each shard, with an outcome for each number.
    pub(super) sessions: [[Outcome; TRANSACTIONS_MAX]; SHARDS_MAX],
    pub(super) splits_done: u8,
    pub(super) writes_done: [bool; WRITES_MAX],
    /// Reads change nothing, so one read at a time stands for all.
    pub(super) read: Option<WaitingRead>,
    /// The judge's notes on each transaction.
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
    /// The judge's note: a perfect store would hold this value.
    pub(super) truth: Value,
    pub(super) is_locked: bool,
    /// The revision of the newest lock, or 0 before the first.
    pub(super) newest: Revision,
    /// All locks that the key ever had. Late messages still name those that are gone.
    pub(super) locks: [ModelLock; LOCKS_MAX],
}

impl Key {
    pub(super) fn lock(&self, revision: Revision) -> &ModelLock {
        &self.locks[usize::from(revision) - 1]
    }

    pub(super) fn lock_mut(&mut self, revision: Revision) -> &mut ModelLock {
        &mut self.locks[usize::from(revision) - 1]
    }

    /// Whether this very lock is on the key.
    pub(super) fn holds(&self, revision: Revision) -> bool {
        self.is_locked && self.newest == revision
    }

    /// The transaction that has a lock on the key.
    pub(super) fn holder(&self) -> Option<usize> {
        self.is_locked.then(|| self.lock(self.newest).owner())
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct ModelLock {
    /// The whole identity of the transaction: the position of its primary key, its session, its number and its digest.
    pub(super) transaction: u8,
    /// The value that the Prepare read.
    pub(super) read: Option<Value>,
    /// Whether the lock is on its primary shard's list. The list follows the primary key in a split.
    pub(super) is_listed: bool,
    /// Whether a Finish with each verdict is in the network.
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

/// The primary shard's word on a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Commit,
    Drop,
}

/// A session's memory of one number. It has no digest, so a second request under the number gets the first one's outcome.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Outcome {
    #[default]
    Undecided,
    Committed(Reads),
    /// A compare failed, a key was locked or had moved, or a Resolve came first.
    Aborted,
    /// The shard has evicted the session, or the session's floor has passed the number.
    Forgotten,
}

/// A read that met a lock with an action.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct WaitingRead {
    pub(super) key: u8,
    pub(super) revision: Revision,
    /// The judge's note: the key's present value was the truth at some moment since the read began.
    pub(super) value_was_true: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct TransactionStatus {
    /// The transaction has committed, and the keys that it reads had this truth then.
    pub(super) committed: Option<Reads>,
    /// The client may have heard that the transaction will never commit.
    pub(super) reported_aborted: bool,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, key) in KEY_NAMES.iter().zip(&self.keys) {
            write!(f, " {name}={}", key.value)?;
            if let Some(holder) = key.holder() {
                let listed = if key.lock(key.newest).is_listed { ", listed" } else { "" };
                write!(f, " (lock {name}{} of T{holder}{listed})", key.newest)?;
            }
        }
        Ok(())
    }
}
