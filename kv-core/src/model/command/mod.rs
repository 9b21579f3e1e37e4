//! The state machine commands stored in Raft log entries, and their outcomes.
//!
//! Each entry holds a batch with all the commands proposed for the shard in one event loop turn. Nothing in this module
//! depends on a clock, randomness or map iteration order, so every replica decodes the same commands.

pub mod cluster;
mod encoding;
pub mod two_phase;

use bytes::Bytes;

#[cfg(feature = "node")]
pub(crate) use self::encoding::{begins_with_time, encode_commands};
pub use self::{
    cluster::{ClusterCommand, ClusterOutcome, JoiningNode, NoChangeReason},
    encoding::{BATCH_COMMANDS_MAX, decode_batch, encode_batch, estimated_encoded_bytes, level_of},
};
use self::{
    counter::IncrementError,
    two_phase::{Step, StepAnswer, StepOutcome},
};
pub use super::counter;
pub use super::transaction::{self, Lifetime, Mutation, SessionStamp, Transacted, Transaction};
use crate::model::{
    backup::{Noted, NotesUpdate},
    error::{Error, ErrorKind},
    leap::Leap,
    level::Level,
    shard_map::{DroppedChild, NodeDescription, Split},
    topic::TopicCommand,
    transaction::TRANSACTION_BYTES_MAX,
    types::{
        Entry, Generation, Key, LogIndex, LogTime, Position, Revision, SessionId, ShardId, Ttl, UserId,
        VALUE_BYTES_MAX, Value,
    },
};

/// A state machine command in a Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Modifies a single key.
    Write(Write),
    /// Atomically compares, reads and modifies several keys in this shard.
    Transact(Box<Transaction>),
    /// Runs a two-phase commit step of a cross-shard transaction.
    Step(Box<Step>),
    /// Advances the shard's clock to the given time, unless it is already later. TTLs in subsequent commands are
    /// relative to this clock.
    Time(LogTime),
    /// Deletes expired keys. Each key is only deleted if it still has the given deadline, and the shard's clock has
    /// reached that deadline.
    Expire(Vec<(LogTime, Key)>),
    /// Opens a client session owned by the given user. The outcome contains the session id.
    OpenSession(UserId),
    /// Records a node's addresses, zone and weight. Only valid in the meta shard.
    DescribeNode(NodeDescription),
    /// A checkpoint mark. Every replica freezes its state immediately after this command's log entry, so that the
    /// replicas can compare their state digests.
    Mark,
    /// Raises the feature level of the shard's state. Not valid in the meta shard, which uses
    /// [`ClusterCommand::RaiseLevel`] instead.
    RaiseLevel(Level),
    /// Starts a new generation of sessions and watch tokens, and raises the shard's state to the feature level that
    /// supports generations. Not valid in the meta shard.
    BeginGeneration(Generation),
    /// Evicts the least recently used sessions until the remaining sessions use at most the given number of bytes of
    /// memory.
    TrimSessions(u64),
    /// The first command after a recovery from quorum loss. It raises the feature level, and bumps the revision counter
    /// far above any revision that the lost replicas may have issued. Not valid in the meta shard.
    Recover {
        /// The feature level to raise the shard's state to.
        level: Level,
        /// The last ring position of the shard's arc after the recovery. It only differs from the current one if a
        /// split was in progress.
        last: Position,
        /// How far to bump the revision counter, from level 3. At lower levels this is `None`, and revisions and
        /// session ids are bumped by a constant.
        bump: Option<Leap>,
    },
    /// Splits off part of the shard's arc into a child shard. Has no effect if the split was already applied. Not valid
    /// in the meta shard.
    Split(Box<Split>),
    /// Records that the given split child now serves requests independently, so the parent no longer has to retain
    /// anything for it.
    Settle(ShardId),
    /// Deletes records that a split left behind in the parent shard, identified by their internal storage keys.
    Discard(Vec<Bytes>),
    /// Records that no leftover records remain from the splits that were settled up to the given log index.
    Swept(LogIndex),
    /// Changes cluster membership or replica placement plans. Only valid in the meta shard.
    Cluster(Box<ClusterCommand>),
    /// Settles a split child, and removes all of the child's records from the parent's state in one step.
    Drop(Box<DroppedChild>),
    /// Records a completed backup, or the progress of a restore.
    Note(Box<NotesUpdate>),
    /// Writes entries on behalf of the restore with the given number. No other writes are accepted while the restore
    /// runs.
    Restore(u64, Box<Transaction>),
}

impl Command {
    /// Returns the feature level that a build needs in order to decode this command.
    #[inline]
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::Write(write) if write.owner().is_some() => write.action.level().max(Level::MEMBERS),
            Self::Write(write) => write.action.level(),
            Self::OpenSession(UserId::NOBODY) | Self::DescribeNode(_) | Self::Mark => Level::FIRST,
            Self::Transact(transaction) => transaction.level(),
            Self::Step(step) => step.level(),
            Self::OpenSession(_)
            | Self::Time(_)
            | Self::Expire(_)
            | Self::Split(_)
            | Self::Settle(_)
            | Self::Discard(_)
            | Self::Swept(_) => Level::MEMBERS,
            Self::RaiseLevel(level) | Self::Recover { level, .. } => (*level).max(Level::MEMBERS),
            Self::BeginGeneration(_) => Level::GENERATIONS,
            Self::TrimSessions(_) => Level::SESSION_TRIMMING,
            Self::Drop(_) => Level::DROPPED_CHILDREN,
            Self::Note(_) | Self::Restore(..) => Level::BACKUP_NOTES,
            Self::Cluster(command) => command.level(),
        }
    }

    /// Returns the command's idempotency key (its session and sequence number), if it runs in a session.
    #[must_use]
    pub fn stamp(&self) -> Option<SessionStamp> {
        match self {
            Self::Write(write) => write.session,
            Self::Transact(transaction) | Self::Restore(_, transaction) => transaction.session,
            Self::Step(step) => step.stamp(),
            _ => None,
        }
    }

    /// Returns the topic command that this command carries as part of a transaction, if any.
    #[must_use]
    pub fn topic_command(&self) -> Option<&TopicCommand> {
        match self {
            Self::Transact(transaction) => transaction.topic.as_deref(),
            Self::Step(step) => step.transaction()?.topic.as_deref(),
            _ => None,
        }
    }

    /// Returns whether the shard's clock must be set before this command is applied.
    #[must_use]
    pub fn needs_time(&self) -> bool {
        match self {
            Self::Write(write) => write.action.ttl().is_some(),
            Self::Transact(transaction) | Self::Restore(_, transaction) => transaction.needs_time(),
            Self::Step(step) => step.needs_time(),
            Self::Expire(_) => true,
            _ => false,
        }
    }

    /// Returns the maximum number of bytes of stored values that this command may return or rewrite. Even a command of
    /// a few bytes can hold on to this much memory.
    #[must_use]
    #[inline]
    pub fn held_bytes_max(&self) -> usize {
        let of_reads =
            |transaction: &Transaction| (transaction.reads.len() * VALUE_BYTES_MAX).min(TRANSACTION_BYTES_MAX);
        match self {
            Self::Write(write) if write.return_previous || write.action.rewrites_value() => VALUE_BYTES_MAX,
            Self::Transact(transaction) => of_reads(transaction),
            Self::Step(step) => step.transaction().map_or(0, of_reads),
            _ => 0,
        }
    }

    /// Returns whether this command acts as a checkpoint mark, so that every replica freezes its state immediately
    /// after the command's log entry.
    #[must_use]
    pub fn is_mark(&self) -> bool {
        matches!(self, Self::Mark | Self::Split(_) | Self::Drop(_))
    }
}

/// A write to a single key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The key to write.
    pub key: Key,
    /// The operation to perform on the key.
    pub action: Action,
    /// The condition that must hold for the write to be applied.
    pub condition: Condition,
    /// Whether the outcome should include the key's previous value and revision.
    pub return_previous: bool,
    /// The write's idempotency key within a client session. A write without one is not deduplicated, so it is applied
    /// twice if it is sent twice.
    pub session: Option<SessionStamp>,
}

impl Write {
    /// Returns the user who owns the write's session, or `None` if the write has no session or the session has no user.
    fn owner(&self) -> Option<UserId> {
        self.session.map(|stamp| stamp.user).filter(|user| *user != UserId::NOBODY)
    }
}

/// The operation that a write performs on its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sets the key's value, with no expiry.
    Put(Value),
    /// Deletes the key.
    Delete,
    /// Sets the key's value, and makes the key expire after the given TTL.
    PutWithTtl(Value, Ttl),
    /// Resets the key's expiry to the given TTL, without changing its value or revision. Fails with a conflict if the
    /// key doesn't exist.
    Renew(Ttl),
    /// Sets the key's value, and keeps its current expiry deadline. A new key, or a key without a deadline, never
    /// expires.
    PutKeepingTtl(Value),
    /// Removes the key's expiry deadline, without changing its value or revision. Fails with a conflict if the key
    /// doesn't exist.
    Persist,
    /// Adds the given amount to the counter stored at the key. An existing key keeps its expiry deadline, and a new key
    /// gets the given TTL.
    Increment(i64, Option<Ttl>),
}

impl Action {
    /// Returns the value that this action writes, if it carries one.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match self {
            Self::Put(value) | Self::PutWithTtl(value, _) | Self::PutKeepingTtl(value) => Some(value),
            Self::Delete | Self::Renew(_) | Self::Persist | Self::Increment(..) => None,
        }
    }

    /// Returns the TTL that this action carries, if any.
    #[must_use]
    pub fn ttl(&self) -> Option<Ttl> {
        match self {
            Self::PutWithTtl(_, ttl) | Self::Renew(ttl) => Some(*ttl),
            Self::Increment(_, ttl) => *ttl,
            Self::Put(_) | Self::Delete | Self::PutKeepingTtl(_) | Self::Persist => None,
        }
    }

    /// Returns whether the action's outcome depends on the key's current entry, in which case it can't be used in an
    /// async write.
    #[must_use]
    pub fn has_result(&self) -> bool {
        match self {
            Self::Renew(_) | Self::Persist | Self::Increment(..) => true,
            Self::Put(_) | Self::Delete | Self::PutWithTtl(..) | Self::PutKeepingTtl(_) => false,
        }
    }

    /// Returns whether the action rewrites the key's stored value, which may be far larger than the action itself.
    #[inline]
    fn rewrites_value(&self) -> bool {
        match self {
            Self::Renew(_) | Self::Persist => true,
            Self::Put(_) | Self::Delete | Self::PutWithTtl(..) | Self::PutKeepingTtl(_) | Self::Increment(..) => false,
        }
    }

    /// Returns the feature level that a build needs in order to decode this action.
    #[must_use]
    #[inline]
    pub fn level(&self) -> Level {
        match self {
            Self::Put(_) | Self::Delete => Level::FIRST,
            Self::PutWithTtl(..) | Self::Renew(_) | Self::Increment(..) => Level::MEMBERS,
            Self::PutKeepingTtl(_) | Self::Persist => Level::KEPT_DEADLINES,
        }
    }

    /// Returns whether the action is anything other than a plain put or delete.
    #[must_use]
    pub fn is_extended(&self) -> bool {
        !matches!(self, Self::Put(_) | Self::Delete)
    }
}

/// Rewrites the misleading error that an older node returns for a valid request that uses a newer feature. Other errors
/// are returned unchanged.
///
/// These requests are deliberately encoded to look invalid to an older node, which would otherwise silently ignore the
/// new field.
#[must_use]
pub fn explain_older_refusal(error: Error) -> Error {
    let has_message = |text| error.kind() == ErrorKind::Invalid && error.message().starts_with(text);
    let missing_feature = if has_message("a time to live is between") || has_message("the key is empty") {
        "keep or remove a deadline"
    } else if has_message("the command on a topic has no action that this version knows") {
        "do this with a topic"
    } else {
        return error;
    };
    Error::invalid(format!("a node runs an older version that can't {missing_feature}; upgrade all nodes first"))
        .with_outcome(error.outcome())
}

/// The precondition of a write, checked when the write is applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// The write is unconditional.
    #[default]
    Always,
    /// The key must not exist.
    Absent,
    /// The key's current revision must equal the given revision.
    RevisionIs(Revision),
}

/// The result of applying a command to a shard's state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The write was applied, either now or on an earlier attempt.
    Written {
        /// The revision of the write, or 0 if it changed nothing because it deleted a key that didn't exist.
        revision: Revision,
        /// The state of the key before the write.
        previous: Previous,
    },
    /// The write's condition did not hold, so nothing was changed.
    Conflict {
        /// The key's current revision, or 0 if the key doesn't exist.
        current: Revision,
    },
    /// The increment was applied, either now or on an earlier attempt.
    Incremented {
        /// The revision at which the counter was incremented.
        revision: Revision,
        /// The counter's value after the increment.
        number: i64,
    },
    /// The increment failed for the given reason, and changed nothing.
    IncrementFailed(IncrementError),
    /// The outcome of a single-shard transaction.
    Transacted(Box<Transacted>),
    /// The transaction was not applied, because it would read too much data.
    TooLarge,
    /// The outcome of a two-phase commit step.
    Stepped(Box<StepOutcome>),
    /// The command was not applied, because a cross-shard transaction holds a lock on one of its keys. This outcome is
    /// not cached in the session.
    Locked,
    /// The `Time` command was applied to the shard's clock.
    ClockSet,
    /// For each key in an `Expire` command, the revision at which the key was deleted, or 0 if it was not deleted.
    Expired(Vec<Revision>),
    /// A session was opened with the given id.
    SessionOpened(SessionId),
    /// The node's description was recorded, or was already up to date.
    NodeDescribed,
    /// The checkpoint mark was applied. A mark doesn't modify the state.
    Marked,
    /// The shard's state was raised to the requested feature level, or was already there.
    LevelRaised,
    /// The sessions now fit within the requested memory limit.
    Trimmed,
    /// The `Recover` command was applied, and the shard resumes operation.
    Recovered,
    /// A command that splits the shard or cleans up after a split was applied, or had no effect, for example because it
    /// was already applied earlier.
    Divided,
    /// The backup or restore update was merged into the shard's record. Any stale parts were ignored.
    Noted(Box<Noted>),
    /// The command was not applied, because a restore has closed the shard to clients. This outcome is not cached in
    /// the session.
    Closed,
    /// The restored entries were not written, because their restore is not in its writing phase, for example because it
    /// has finished or was cancelled.
    RestoreOver,
    /// The outcome of a [`ClusterCommand`].
    Cluster(ClusterOutcome),
    /// The write was not applied, because the shard doesn't know its session. An earlier attempt at the same write may
    /// have been applied.
    SessionExpired,
    /// The write was not applied, because its sequence number is below the session's floor, which means that the client
    /// already has its response.
    BelowSessionFloor,
    /// The write was not applied, because its session already has 1,024 outstanding writes.
    SessionFull,
    /// The command was not applied, because the key is outside this shard's arc of the hash ring.
    NotInArc,
    /// The command was not applied, because it is not valid for this kind of shard (meta or data).
    WrongShardKind,
}

impl CommandOutcome {
    /// Drops the values that are only needed for the client's response. The changes are kept, since watches need them.
    pub fn drop_values(&mut self) {
        match self {
            Self::Written { previous: previous @ Previous::Entry(_), .. } => *previous = Previous::Unavailable,
            Self::Transacted(transacted) => {
                if let Transacted::Committed { reads, .. } = &mut **transacted {
                    *reads = None;
                }
            }
            Self::Stepped(stepped) => stepped.answer = StepAnswer::Done,
            _ => {}
        }
    }
}

/// The state of a key before a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// The write did not request the previous entry.
    NotAsked,
    /// The key did not exist before the write.
    Absent,
    /// The key had this value and revision before the write.
    Entry(Entry),
    /// The write requested the previous entry, but the session no longer has it cached.
    Unavailable,
}
