//! Two-phase commit for cross-shard transactions. Each step is a command in the Raft log of one shard.
//!
//! A transaction's *primary key* is the head key of its topic partition if it has one. Otherwise it is the key of its
//! first increment, write, requirement or read, in that order of preference. The shard that owns that key is the
//! *primary shard*. It takes the role of the coordinator's log in textbook two-phase commit, and stores the decision in
//! the client's session. The node that sends the steps holds no state that a crash could lose.
//!
//! | step | shard | effect |
//! |---|---|---|
//! | [`Prepare`] | each other shard | Checks the requirements, performs the reads, and locks the keys. A lock holds the pending write without applying it. |
//! | [`Decide`] | primary | **The commit point.** Applies the primary shard's own part, and adds the locks with writes to its *commit list*. |
//! | [`Resolve`] | primary | Aborts the transaction unless it is already decided. Sent after a failed `Prepare`, or when a lock has been held for too long. |
//! | [`Step::Finish`] | each other shard | Releases locks. Applies the write of each lock that is on the commit list, and discards the other writes. |
//! | [`Step::Forget`] | primary | Removes finished locks from the commit list. |
//!
//! From level 6, transactions that only read a key share it. Each takes its own lock, and `Decide` ignores read locks on
//! the keys that it only reads. A put, delete or increment conflicts with every lock, even if it would change nothing.
//!
//! A `Prepare` may [wait](OnConflict::Wait) at its shard's leader before it is proposed, and [`AwaitTurn`] does the same
//! for the keys in the primary shard. To the shards' states, such a wait is just a delayed message. A `Prepare` that may
//! wait also shares the locks on its counters with other increments, in *counter groups*.
//!
//! From level 7, a read or write lock can carry a *range lock*, which extends from its key up to a bound. A range lock
//! conflicts with other transactions' writes, so the range is frozen. Comparing it with a
//! [requirement](super::RangeRequirement) can't be part of applying the `Prepare`, because tombstones make that work
//! unbounded. The leader instead scans the range afterwards, and only then responds. `Decide` doesn't check ranges, so a
//! range in the primary shard is prepared too.
//!
//! `Decide` and `Resolve` go through the same Raft log, so whichever is applied first wins, and the other returns the
//! winner's outcome. A transaction is *undecided* while the primary shard knows its session, its sequence number is not
//! below the session's floor, and the session has no outcome for it.
//!
//! The decision is stored twice because the two copies have different lifetimes. The copy in the session serves the
//! client, and may be dropped as soon as the client has received it. The commit list serves the other shards, and keeps
//! each lock until it is finished. Aborts need no list: a lock that is not listed once the transaction is decided is
//! aborted.
//!
//! Invariant: the locks of an undecided transaction are never released. Once the transaction is decided, the commit
//! list alone determines the fate of each lock. So any node may send any step, at any time and any number of times.

mod encoding;

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64;

pub use self::encoding::{decode_step_result, encode_step_result};
use super::{RejectedWrite, SessionStamp, Transacted, Transaction};
use crate::model::{
    counter::IncrementError,
    error::ErrorKind,
    level::Level,
    refusal::Refusal,
    ring,
    topic::TopicResult,
    transaction::Access,
    types::{Entry, Key, NodeId, Position, Revision, Sequence, SessionId, UserId, Value},
};

/// A step in the two-phase commit of a cross-shard transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Locks the transaction's keys in a shard other than the primary shard.
    Prepare(Prepare),
    /// Waits in the primary shard's lock queue. Unlike the other steps, the leader answers it without a log entry.
    AwaitTurn(AwaitTurn),
    /// Commits the transaction in its primary shard.
    Decide(Decide),
    /// Aborts the transaction in its primary shard, unless it is already decided.
    Resolve(Resolve),
    /// Releases the given locks, and commits or discards each lock's pending write.
    Finish(Vec<(LockId, Resolution)>),
    /// Cleans up after a commit: removes locks that were already released from the primary shard's list of committed
    /// locks. Each lock id comes with the hash ring position that identifies its transaction's primary shard.
    Forget(Vec<(Position, LockId)>),
}

/// Whether the pending write held by a transaction lock is committed or discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The lock's pending write is applied, because the transaction's primary shard lists the lock as committed.
    Commit,
    /// The pending write is discarded.
    Abort,
}

impl Resolution {
    /// Returns what to do with a lock once its transaction is decided. `is_listed` is whether the primary shard lists
    /// the lock as committed. An unlisted lock is aborted.
    #[must_use]
    pub fn of(is_listed: bool) -> Self {
        if is_listed { Self::Commit } else { Self::Abort }
    }
}

/// The unique id of a transaction lock: its key's hash ring position, and the revision at which it was granted. The
/// revisions for a position only increase, so an id is never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockId {
    /// The hash ring position of the locked key.
    pub position: Position,
    /// The revision allocated when the lock was granted. The lock's write gets this revision if it commits.
    pub revision: Revision,
}

/// The unique id of a cross-shard transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionId {
    /// The hash ring position of the transaction's primary key, which determines its primary shard.
    pub primary: Position,
    /// The client session in the primary shard in which the transaction runs.
    pub session: SessionId,
    /// The transaction's sequence number within its session.
    pub sequence: Sequence,
    /// The user who owns the transaction's session.
    pub user: UserId,
    /// A hash of the transaction request. If a client reuses a sequence number for a different request, the hash keeps
    /// the two requests from sharing locks.
    pub digest: u64,
}

/// The arguments of [`Step::Prepare`], the two-phase commit step that locks a transaction's keys in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepare {
    /// The id of the transaction that will own the locks.
    pub owner: TransactionId,
    /// The transaction's requirements, reads and writes that fall in this shard.
    pub part: Transaction,
    /// Maximum total size of the values that the transaction may read in this shard, in bytes.
    pub read_bytes_max: usize,
    /// What the leader does if a key is locked, or if other requests are waiting for it. Only a step that may wait
    /// begins or joins counter groups, so an uncontended increment takes a plain write lock.
    pub on_conflict: OnConflict,
}

/// What a shard's leader does with a [`Prepare`] that conflicts with a lock or with a waiting request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnConflict {
    /// The step fails with [`StepAnswer::Contended`].
    Refuse,
    /// Treated like `Refuse`. Release 0.1.8 sends and logs this flag, and it affects the format of a log entry.
    Yield,
    /// The step waits in the shard's lock queue. To rule out deadlocks, its transaction must hold nothing in this shard
    /// or in one at a higher ring position. Requires cluster feature level 7.
    Wait,
}

/// The arguments of [`Step::AwaitTurn`], the step that asks for a transaction's *turn* in its primary shard.
///
/// A turn is granted once no conflicting lock is held or queued ahead of it. The leader then keeps other transactions
/// from locking the keys until the `Decide` or `Resolve` arrives. Turns don't conflict with each other, because each
/// `Decide` is atomic. A turn exists only in the leader's memory, so `Decide` still checks for locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AwaitTurn {
    /// The id of the transaction that waits.
    pub owner: TransactionId,
    /// The transaction's keys in the primary shard, each listed once.
    pub keys: Vec<(Key, Access)>,
}

/// The arguments of [`Step::Decide`], the two-phase commit step that commits a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decide {
    /// The transaction's idempotency key: a sequence number within a client session on the primary shard.
    pub stamp: SessionStamp,
    /// The whole transaction, except for the values that the `Prepare` steps already stored in locks on other shards.
    pub transaction: Transaction,
    /// The size of the whole transaction in bytes, including the values that the `Prepare` steps stored in locks on
    /// other shards.
    pub bytes: usize,
    /// The locks granted for all of the transaction's keys outside the primary shard, sorted by key.
    pub granted: Vec<GrantedLock>,
}

/// The arguments of [`Step::Resolve`], the two-phase commit step that aborts a transaction unless it is already
/// decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolve {
    /// The id of the transaction to resolve.
    pub owner: TransactionId,
    /// The lowest sequence number that the client still has outstanding in its session, or 0 if the node that sends
    /// this step doesn't know it.
    pub floor: Sequence,
    /// The abort reason to record if the transaction is still undecided.
    pub reason: AbortReason,
    /// The transaction locks for which the sender needs to know whether to commit or abort. The response lists those
    /// that are committed.
    pub locks: Vec<LockId>,
}

/// A lock that a shard granted in response to a `Prepare` step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrantedLock {
    /// The locked key.
    pub key: Key,
    /// The revision allocated when the lock was granted.
    pub revision: Revision,
    /// Whether committing the transaction modifies the key. Deleting a key that doesn't exist is not a modification.
    pub is_written: bool,
    /// The key's current value and revision, if the key exists and the transaction reads it.
    pub entry: Option<Entry>,
}

/// The reason why a cross-shard transaction was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AbortReason {
    /// One of the transaction's requirements (preconditions) did not hold.
    Unmet {
        /// The index of the requirement that did not hold.
        requirement: usize,
        /// The current revision of the requirement's key, or 0 if the key doesn't exist.
        current: Revision,
    },
    /// A shard rejected one of the transaction's writes.
    Rejected(RejectedWrite),
    /// The shard rejected the transaction's topic command. Below feature level 6, this also reports a failed increment.
    Refused(Refusal),
    /// The transaction would read too much data.
    TooLarge,
    /// The transaction ran into a locked key, reached a limit, or took too long. A retry with a new sequence number may
    /// succeed.
    Aborted,
}

/// The primary shard's final decision on a cross-shard transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The transaction committed.
    Committed {
        /// The revision assigned to each of the transaction's mutations.
        revisions: Vec<Revision>,
        /// The result of each of the transaction's reads, or `None` if the session no longer has them cached.
        reads: Option<Vec<Option<Entry>>>,
        /// The result of the transaction's topic command, if it had one.
        topic: Option<TopicResult>,
    },
    /// The transaction was aborted, and will never be applied.
    NotDone(AbortReason),
    /// The client's session no longer stores the transaction's outcome. Whether or not the transaction committed
    /// earlier, it can't commit from now on.
    Forgotten,
}

/// The response to a two-phase commit step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepAnswer {
    /// The `Prepare` step of a two-phase commit locked all of its keys. Contains the locks, sorted by key.
    Granted(Vec<GrantedLock>),
    /// A `Prepare` step locked all of its keys, but the range with the given index in the step didn't meet its
    /// requirement. Contains the locks, which must be released. Only a leader creates this response.
    RangeChanged(usize, Vec<GrantedLock>),
    /// The `Prepare` step of a two-phase commit failed and locked nothing. If a precondition failed, the reason gives
    /// its index among the preconditions that were sent to this shard.
    NotGranted(AbortReason),
    /// A `Prepare` or `AwaitTurn` step got nothing, because other requests hold the given key or are waiting for it. Only
    /// a leader creates this response.
    Contended(Key),
    /// A waiting step is still in the lock queue, and keeps its place if it is resent immediately. Only a leader creates
    /// this response.
    Queued,
    /// A waiting `Prepare` has left the lock queue, so its transaction may now wait in the next shard. Only a leader
    /// creates this response, and the final response follows it.
    Admitted,
    /// The transaction's final decision, in response to a commit (`Decide`) or abort (`Resolve`) step. Also lists which
    /// of the request's locks are committed.
    Decided(Decision, Vec<LockId>),
    /// Grants a turn, or acknowledges a cleanup step of a two-phase commit (`Finish` or `Forget`).
    Done,
}

/// The outcome of applying a two-phase commit step to a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepOutcome {
    /// The response for the node that sent the two-phase commit step.
    pub answer: StepAnswer,
    /// The key changes that the step made in this shard, to be delivered to watches.
    pub changes: Vec<Change>,
}

/// A change to one key, reported to watches. It comes from a two-phase commit step, or from a write whose value the
/// shard computed, such as an increment in a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key that changed.
    pub key: Key,
    /// The key's new value, or `None` if the key was deleted.
    pub value: Option<Value>,
    /// The revision of the write that changed the key.
    pub revision: Revision,
    /// The change's position in the watch stream: the shard's revision after the change. A cross-shard transaction's
    /// write only gets its position when its lock is released. That way, watches that are already past the write's own
    /// revision still receive it.
    pub place: Revision,
}

/// The reason why a node got no response to a two-phase commit step. The step may still have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepFailure {
    /// The kind of error with which the two-phase commit step failed.
    pub kind: ErrorKind,
    /// The shard's current leader, if the node knows it.
    pub leader: Option<NodeId>,
}

impl TransactionId {
    /// Computes the id of a transaction that runs with the given session and sequence number.
    #[must_use]
    pub fn of(transaction: &Transaction, stamp: SessionStamp) -> Self {
        let mut bytes = Vec::with_capacity(64 + transaction.bytes());
        transaction.encode_steps(&mut bytes);
        let SessionStamp { session, sequence, user, .. } = stamp;
        Self { primary: transaction.position(), session, sequence, user, digest: xxh3_64(&bytes) }
    }

    /// Returns the transaction's idempotency key: its session and sequence number. The result's `floor` is 0, so it
    /// acknowledges no earlier responses, and the session keeps them all cached.
    #[must_use]
    pub fn stamp(&self) -> SessionStamp {
        SessionStamp { session: self.session, sequence: self.sequence, floor: Sequence(0), user: self.user }
    }
}

impl Resolve {
    /// Returns the idempotency key (session and sequence number) of the transaction being resolved. The result's
    /// `floor`, the lowest sequence number whose outcome the session must keep, is never above the transaction's own.
    #[must_use]
    pub fn stamp(&self) -> SessionStamp {
        SessionStamp { floor: self.floor.min(self.owner.sequence), ..self.owner.stamp() }
    }
}

impl GrantedLock {
    /// Returns the lock's unique id.
    #[must_use]
    pub fn id(&self) -> LockId {
        LockId { position: ring::position(self.key.as_bytes()), revision: self.revision }
    }

    /// Returns the combined size in bytes of the locked key and of the value that was read, if any.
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
            Transacted::Rejected(write) => Self::NotDone(AbortReason::Rejected(write)),
            Transacted::Refused(refusal) => Self::NotDone(AbortReason::Refused(refusal)),
            Transacted::Aborted => Self::NotDone(AbortReason::Aborted),
        }
    }
}

impl AbortReason {
    /// Returns the reason to report for a rejected write in a shard at feature level `level`. Below level 6, only an
    /// increment without bounds can be rejected, and the reason doesn't identify it.
    #[must_use]
    pub fn of_write(write: RejectedWrite, level: Level) -> Self {
        match write {
            RejectedWrite::Increment(_, IncrementError::NoNumber) if level < RejectedWrite::LEVEL => {
                Self::Refused(Refusal::NoNumber)
            }
            RejectedWrite::Increment(_, IncrementError::Overflow) if level < RejectedWrite::LEVEL => {
                Self::Refused(Refusal::Overflow)
            }
            write => Self::Rejected(write),
        }
    }
}

impl StepAnswer {
    /// Returns the approximate size of the response in bytes.
    #[must_use]
    pub fn estimated_bytes(&self) -> usize {
        match self {
            Self::Granted(granted) | Self::RangeChanged(_, granted) => {
                granted.iter().map(|granted| 32 + granted.bytes()).sum()
            }
            Self::Decided(Decision::Committed { revisions, reads, topic }, listed) => {
                let read = |read: &Option<Entry>| 16 + read.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
                topic.as_ref().map_or(0, TopicResult::bytes)
                    + 10 * revisions.len()
                    + reads.iter().flatten().map(read).sum::<usize>()
                    + 18 * listed.len()
            }
            Self::Decided(_, listed) => 18 * listed.len(),
            Self::Contended(key) => 16 + key.as_bytes().len(),
            Self::NotGranted(_) | Self::Queued | Self::Admitted | Self::Done => 0,
        }
    }
}

impl Step {
    /// Returns the hash ring positions that a shard must own in order to apply this step.
    #[must_use]
    pub fn positions(&self) -> BTreeSet<Position> {
        match self {
            Self::Prepare(prepare) => prepare.part.keys().map(|key| ring::position(key.as_bytes())).collect(),
            Self::Decide(decide) => [decide.transaction.position()].into(),
            Self::AwaitTurn(AwaitTurn { owner, .. }) | Self::Resolve(Resolve { owner, .. }) => [owner.primary].into(),
            Self::Finish(locks) => locks.iter().map(|(lock, _)| lock.position).collect(),
            Self::Forget(locks) => locks.iter().map(|(primary, _)| *primary).collect(),
        }
    }

    /// Splits a two-phase commit step into several, each covering some of the original's hash ring positions. Positions
    /// for which `group_of` returns the same value go into the same step.
    #[must_use]
    pub fn divide<G: Ord + Copy>(self, group_of: impl Fn(Position) -> G) -> BTreeMap<G, Self> {
        let groups: BTreeSet<G> = self.positions().into_iter().map(&group_of).collect();
        // Most steps go to a single group, in which case their keys and values don't need to be copied.
        if groups.len() <= 1 {
            return groups.into_iter().zip([self]).collect();
        }
        groups.into_iter().map(|group| (group, self.part(|position| group_of(position) == group))).collect()
    }

    fn part(&self, has: impl Fn(Position) -> bool) -> Self {
        match self {
            // The parts are sent concurrently, so one that waited could do so while a higher one holds its locks.
            Self::Prepare(prepare) => {
                Self::Prepare(Prepare { part: prepare.part.part(has), on_conflict: OnConflict::Refuse, ..*prepare })
            }
            Self::AwaitTurn(_) | Self::Decide(_) | Self::Resolve(_) => self.clone(),
            Self::Finish(locks) => Self::Finish(locks.iter().filter(|(lock, _)| has(lock.position)).copied().collect()),
            Self::Forget(locks) => Self::Forget(locks.iter().filter(|(primary, _)| has(*primary)).copied().collect()),
        }
    }

    /// Returns the transaction, or the part of it, that a `Prepare` or `Decide` step carries. Returns `None` for the
    /// other steps.
    #[must_use]
    pub fn transaction(&self) -> Option<&Transaction> {
        match self {
            Self::Prepare(Prepare { part: transaction, .. }) | Self::Decide(Decide { transaction, .. }) => {
                Some(transaction)
            }
            Self::AwaitTurn(_) | Self::Resolve(_) | Self::Finish(_) | Self::Forget(_) => None,
        }
    }

    /// Returns the client session and sequence number under which this two-phase commit step records the transaction's
    /// outcome. Only `Decide` and `Resolve` have them.
    #[must_use]
    pub fn stamp(&self) -> Option<SessionStamp> {
        match self {
            Self::Decide(decide) => Some(decide.stamp),
            Self::Resolve(resolve) => Some(resolve.stamp()),
            Self::Prepare(_) | Self::AwaitTurn(_) | Self::Finish(_) | Self::Forget(_) => None,
        }
    }

    /// Returns whether this step may wait in its shard's lock queue.
    #[must_use]
    pub fn may_wait(&self) -> bool {
        matches!(self, Self::AwaitTurn(_) | Self::Prepare(Prepare { on_conflict: OnConflict::Wait, .. }))
    }

    /// Returns the feature level that this step requires.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::Prepare(Prepare { on_conflict: OnConflict::Wait, part, .. }) => part.level().max(Level::LOCK_QUEUES),
            Self::AwaitTurn(_) => Level::LOCK_QUEUES,
            Self::Prepare(Prepare { on_conflict: OnConflict::Yield, part, .. }) => {
                part.level().max(Level::READ_ONLY_PREPARES)
            }
            Self::Resolve(Resolve { reason: AbortReason::Rejected(_), .. }) => RejectedWrite::LEVEL,
            step => step.transaction().map_or(Level::MEMBERS, Transaction::level),
        }
    }

    /// Returns whether this two-phase commit step may set a TTL on a key, and so needs the shard's clock. This is true
    /// for every `Finish`, because the sending node doesn't know whether the lock's write has a TTL. Even an abort writes
    /// if it ends a counter group.
    #[must_use]
    pub fn needs_time(&self) -> bool {
        match self {
            Self::Decide(decide) => decide.transaction.needs_time(),
            Self::Finish(_) => true,
            Self::Prepare(_) | Self::AwaitTurn(_) | Self::Resolve(_) | Self::Forget(_) => false,
        }
    }

    /// Returns an upper bound on the step's encoded size in bytes.
    #[must_use]
    pub fn estimated_bytes(&self) -> usize {
        let keys = self.transaction().map_or(0, Transaction::estimated_encoded_bytes);
        let locks = match self {
            Self::Prepare(_) => 0,
            Self::AwaitTurn(turn) => turn.keys.iter().map(|(key, _)| 48 + key.as_bytes().len()).sum(),
            Self::Decide(decide) => decide.granted.iter().map(|granted| 32 + granted.bytes()).sum(),
            Self::Resolve(resolve) => 18 * resolve.locks.len(),
            Self::Finish(locks) => 19 * locks.len(),
            Self::Forget(locks) => 26 * locks.len(),
        };
        112 + keys + locks
    }
}
