//! Two-phase commit: the steps of a transaction over shards. Each step is a command in the log of one shard.
//!
//! A transaction's *primary key* is the head of its topic's partition, or else the key of its first increment, write,
//! requirement or read, in this order. The shard of that key is its *primary shard*. It plays the coordinator's log of
//! the textbook: it keeps the decision, in the client's session. The node that sends the steps keeps nothing that a
//! crash could lose.
//!
//! | step | shard | effect |
//! |---|---|---|
//! | [`Prepare`] | each other shard | Checks the requirements, reads, and locks the keys. A lock holds the write, undone. |
//! | [`Decide`] | primary | **The commit.** Does the primary shard's own part, and puts the locks with writes on its *commit list*. |
//! | [`Resolve`] | primary | Aborts the transaction unless it is decided. For a failed `Prepare`, and for a lock that has stood too long. |
//! | [`Step::Finish`] | each other shard | Frees locks. Does the write of each lock that is on the commit list, and drops the others. |
//! | [`Step::Forget`] | primary | Takes finished locks off the commit list. |
//!
//! `Decide` and `Resolve` go through the same log, so the one that is applied first wins, and the other finds its
//! outcome. A transaction is *undecided* while the primary shard knows its session, its sequence is not below the
//! session's floor, and it has no outcome there.
//!
//! The decision is kept twice because the two copies live for different times. The session answers the client, and may
//! forget the outcome as soon as the client has it. The commit list answers the other shards, and keeps a lock until it
//! is finished. An abort needs no list: a lock that is not listed after the decision is aborted.
//!
//! Invariant: no lock of an undecided transaction is freed. Once the transaction is decided, the commit list alone says
//! what becomes of each lock. So any node may send any step, at any time and any number of times.

mod encoding;

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64;

pub use self::encoding::{decode_step_result, encode_step_result};
use super::{SessionStamp, Transacted, Transaction};
use crate::model::{
    error::ErrorKind,
    level::Level,
    refusal::Refusal,
    ring,
    topic::TopicResult,
    types::{Entry, Key, NodeId, Position, Revision, Sequence, SessionId, UserId, Value},
};

/// A step of a transaction over shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Locks keys outside the primary shard.
    Prepare(Prepare),
    /// Commits, in the primary shard.
    Decide(Decide),
    /// Ends a transaction as not done unless it is decided, in the primary shard.
    Resolve(Resolve),
    /// Frees these locks, each with its write or without.
    Finish(Vec<(LockId, Resolution)>),
    /// Takes these locks off the lists of their primary shards.
    Forget(Vec<(Position, LockId)>),
}

/// The fate of the write that a lock holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// It is done: the lock is on the commit list.
    Commit,
    /// It is dropped.
    Abort,
}

impl Resolution {
    /// The resolution of a lock of a decided transaction, by whether the commit list has it.
    #[must_use]
    pub fn of(is_listed: bool) -> Self {
        if is_listed { Self::Commit } else { Self::Abort }
    }
}

/// The name of a lock. Revisions at one position only grow, so no other lock ever has it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockId {
    /// The position of its key.
    pub position: Position,
    /// The revision that the lock has drawn. Its write gets this revision.
    pub revision: Revision,
}

/// The identity of a transaction over shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionId {
    /// The position of its primary key.
    pub primary: Position,
    /// Its session in the primary shard.
    pub session: SessionId,
    /// Its number in that session.
    pub sequence: Sequence,
    /// The user of that session.
    pub user: UserId,
    /// A hash of the request. A client that gives two requests one number does not mix their locks.
    pub digest: u64,
}

/// The arguments of [`Step::Prepare`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepare {
    /// The transaction.
    pub owner: TransactionId,
    /// Its requirements, reads and writes in this shard.
    pub part: Transaction,
    /// Most bytes of values that it may read.
    pub read_bytes_max: usize,
    /// Whether the whole transaction writes nothing, so that it gives way to writers. It needs level 3. The state
    /// ignores it.
    pub is_read_only: bool,
}

/// The arguments of [`Step::Decide`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decide {
    /// The transaction's place in a session of the primary shard.
    pub stamp: SessionStamp,
    /// The whole transaction, without the values that locks hold.
    pub transaction: Transaction,
    /// Its bytes with those values.
    pub bytes: usize,
    /// The locks of all keys outside the primary shard, ascending by key.
    pub granted: Vec<GrantedLock>,
}

/// The arguments of [`Step::Resolve`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolve {
    /// The transaction.
    pub owner: TransactionId,
    /// The floor of its session, as its client has named it; 0 if the sender does not know it.
    pub floor: Sequence,
    /// Its outcome, if it is undecided.
    pub reason: AbortReason,
    /// The locks whose fate the sender asks for.
    pub locks: Vec<LockId>,
}

/// A lock, as its shard has given it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrantedLock {
    /// The key.
    pub key: Key,
    /// The revision that the lock has drawn.
    pub revision: Revision,
    /// Whether a commit changes the key. The delete of an absent key does not.
    pub is_written: bool,
    /// The key's entry, if it exists and the transaction reads it.
    pub entry: Option<Entry>,
}

/// The reason why a transaction over shards is not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AbortReason {
    /// A requirement did not hold.
    Unmet {
        /// Its position.
        requirement: usize,
        /// The revision of its key; 0 if it is absent.
        current: Revision,
    },
    /// An increment, or the command on a topic, was refused.
    Refused(Refusal),
    /// It would read too much.
    TooLarge,
    /// A key was locked, a bound was reached, or it took too long. It may succeed under a new sequence.
    Aborted,
}

/// The primary shard's decision on a transaction. It is final.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The transaction is done.
    Committed {
        /// The revision of each mutation.
        revisions: Vec<Revision>,
        /// The result of each read; `None` if the session no longer remembers them.
        reads: Option<Vec<Option<Entry>>>,
        /// The result of its command on a topic.
        topic: Option<TopicResult>,
    },
    /// It is not done, and never will be.
    NotDone(AbortReason),
    /// The session does not know any more. The transaction can't commit from now on.
    Forgotten,
}

/// The answer to a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepAnswer {
    /// To `Prepare`: all keys are locked. They are in ascending order.
    Granted(Vec<GrantedLock>),
    /// To `Prepare`: it has locked nothing. An unmet requirement has its position in the part.
    NotGranted(AbortReason),
    /// To a read-only `Prepare`, from the leader and without an entry: writers have this key for so many microseconds.
    YieldToWriters(Key, u64),
    /// To `Decide` and `Resolve`, with those of their locks that are on the list.
    Decided(Decision, Vec<LockId>),
    /// To `Finish` and `Forget`.
    Done,
}

/// The outcome of a step that was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepOutcome {
    /// The answer to its sender.
    pub answer: StepAnswer,
    /// The changes that it has made in this shard, for watches.
    pub changes: Vec<Change>,
}

/// A change that a step has made, or that a shard has computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: Key,
    /// Its new value; `None` if it was deleted.
    pub value: Option<Value>,
    /// The revision of the write.
    pub revision: Revision,
    /// The shard's revision after it. A finished lock draws another one, so that watches find its write behind their
    /// place.
    pub place: Revision,
}

/// The reason why a node has no answer to a step. The step may have been applied all the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepFailure {
    /// The kind of the error.
    pub kind: ErrorKind,
    /// The leader of the shard, if the node knows it.
    pub leader: Option<NodeId>,
}

impl TransactionId {
    /// The identity of a transaction with this place in a session.
    #[must_use]
    pub fn of(transaction: &Transaction, stamp: SessionStamp) -> Self {
        let mut bytes = Vec::with_capacity(64 + transaction.bytes());
        transaction.encode_steps(&mut bytes);
        let SessionStamp { session, sequence, user, .. } = stamp;
        Self { primary: transaction.position(), session, sequence, user, digest: xxh3_64(&bytes) }
    }

    /// Its place in its session. The floor is 0, and raises none.
    #[must_use]
    pub fn stamp(&self) -> SessionStamp {
        SessionStamp { session: self.session, sequence: self.sequence, floor: Sequence(0), user: self.user }
    }
}

impl Resolve {
    /// The place in the session at which it leaves an outcome. No floor passes that place.
    #[must_use]
    pub fn stamp(&self) -> SessionStamp {
        SessionStamp { floor: self.floor.min(self.owner.sequence), ..self.owner.stamp() }
    }
}

impl GrantedLock {
    /// The name of the lock.
    #[must_use]
    pub fn id(&self) -> LockId {
        LockId { position: ring::position(self.key.as_bytes()), revision: self.revision }
    }

    /// Bytes of its key and of the value that it has read.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.as_bytes().len() + self.entry.as_ref().map_or(0, |entry| entry.value.as_bytes().len())
    }
}

impl From<Transacted> for Decision {
    fn from(transacted: Transacted) -> Self {
        match transacted {
            Transacted::Committed { revisions, reads, topic } => Self::Committed { revisions, reads, topic },
            Transacted::Unmet { requirement, current } => Self::NotDone(AbortReason::Unmet { requirement, current }),
            Transacted::Refused(refusal) => Self::NotDone(AbortReason::Refused(refusal)),
            Transacted::Aborted => Self::NotDone(AbortReason::Aborted),
        }
    }
}

impl StepAnswer {
    /// An estimate of its bytes.
    #[must_use]
    pub fn estimated_bytes(&self) -> usize {
        match self {
            Self::Granted(granted) => granted.iter().map(|granted| 32 + granted.bytes()).sum(),
            Self::Decided(Decision::Committed { revisions, reads, topic }, listed) => {
                let read = |read: &Option<Entry>| 16 + read.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
                topic.as_ref().map_or(0, TopicResult::bytes)
                    + 10 * revisions.len()
                    + reads.iter().flatten().map(read).sum::<usize>()
                    + 18 * listed.len()
            }
            Self::Decided(_, listed) => 18 * listed.len(),
            Self::YieldToWriters(key, _) => 16 + key.as_bytes().len(),
            Self::NotGranted(_) | Self::Done => 0,
        }
    }
}

impl Step {
    /// The positions that its shard must hold.
    #[must_use]
    pub fn positions(&self) -> BTreeSet<Position> {
        match self {
            Self::Prepare(prepare) => prepare.part.keys().map(|key| ring::position(key.as_bytes())).collect(),
            Self::Decide(decide) => [decide.transaction.position()].into(),
            Self::Resolve(resolve) => [resolve.owner.primary].into(),
            Self::Finish(locks) => locks.iter().map(|(lock, _)| lock.position).collect(),
            Self::Forget(locks) => locks.iter().map(|(primary, _)| *primary).collect(),
        }
    }

    /// Divides it into a step for each group of positions.
    #[must_use]
    pub fn divide<G: Ord + Copy>(self, group_of: impl Fn(Position) -> G) -> BTreeMap<G, Self> {
        let groups: BTreeSet<G> = self.positions().into_iter().map(&group_of).collect();
        // Most steps go to one group, and need no copy of their keys and values.
        if groups.len() <= 1 {
            return groups.into_iter().zip([self]).collect();
        }
        groups.into_iter().map(|group| (group, self.part(|position| group_of(position) == group))).collect()
    }

    fn part(&self, has: impl Fn(Position) -> bool) -> Self {
        match self {
            Self::Prepare(prepare) => Self::Prepare(Prepare { part: prepare.part.part(has), ..*prepare }),
            Self::Decide(_) | Self::Resolve(_) => self.clone(),
            Self::Finish(locks) => Self::Finish(locks.iter().filter(|(lock, _)| has(lock.position)).copied().collect()),
            Self::Forget(locks) => Self::Forget(locks.iter().filter(|(primary, _)| has(*primary)).copied().collect()),
        }
    }

    /// The requirements, reads and writes that it names.
    #[must_use]
    pub fn transaction(&self) -> Option<&Transaction> {
        match self {
            Self::Prepare(Prepare { part: transaction, .. }) | Self::Decide(Decide { transaction, .. }) => {
                Some(transaction)
            }
            Self::Resolve(_) | Self::Finish(_) | Self::Forget(_) => None,
        }
    }

    /// Its place in a session, if it may leave an outcome there.
    #[must_use]
    pub fn stamp(&self) -> Option<SessionStamp> {
        match self {
            Self::Decide(decide) => Some(decide.stamp),
            Self::Resolve(resolve) => Some(resolve.stamp()),
            Self::Prepare(_) | Self::Finish(_) | Self::Forget(_) => None,
        }
    }

    /// The level that it needs.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::Prepare(Prepare { is_read_only: true, .. }) => Level::READ_ONLY_PREPARES,
            step => step.transaction().map_or(Level::MEMBERS, Transaction::level),
        }
    }

    /// Whether it may give a key a time to live. The sender of a `Finish` does not know what the lock holds.
    #[must_use]
    pub fn needs_time(&self) -> bool {
        match self {
            Self::Decide(decide) => decide.transaction.needs_time(),
            Self::Finish(locks) => locks.iter().any(|(_, resolution)| *resolution == Resolution::Commit),
            Self::Prepare(_) | Self::Resolve(_) | Self::Forget(_) => false,
        }
    }

    /// An estimate of its encoded bytes. It is never too low.
    #[must_use]
    pub fn estimated_bytes(&self) -> usize {
        let keys = self.transaction().map_or(0, |transaction| 16 * transaction.keys().count() + transaction.bytes());
        let locks = match self {
            Self::Prepare(_) => 0,
            Self::Decide(decide) => decide.granted.iter().map(|granted| 32 + granted.bytes()).sum(),
            Self::Resolve(resolve) => 18 * resolve.locks.len(),
            Self::Finish(locks) => 19 * locks.len(),
            Self::Forget(locks) => 26 * locks.len(),
        };
        112 + keys + locks
    }
}
