//! The state machine commands stored in Raft log entries, and their outcomes.
//!
//! Each entry holds a batch with all the commands proposed for the shard in one event loop turn. Nothing in this module
//! depends on a clock, randomness or map iteration order, so every replica decodes the same commands.
//!
//! To add a write, follow the uses of `Action::Increment`:
//!
//! 1. Add a variant to `Action`, with a level that is not released yet. The compiler then asks for its value, its time
//!    to live, whether its outcome depends on the stored value, and whether it can write a large value.
//! 2. Encode it under a new `ACTION_` number in `encoding.rs`. The compiler doesn't require an arm in
//!    `decode_extended`, so add the write to the fuzzers' samples, and test a round trip.
//! 3. Apply it in `state/entries/writer.rs`. The result may depend only on the state and the command, and a failure is
//!    an outcome, never a panic.
//! 4. Give a new kind of outcome an encoding in `state/sessions/`, and its size in `session_bytes_added_max`. If it
//!    changes a key, it also needs an arm in the watch history.
//! 5. Teach the simulator to send it, and its model to predict it. Plant a bug that the model must find.
//!
//! By default, a new write is rejected on a nearly full disk, and waits under backpressure. `check_write` and
//! `is_paced` have the exceptions. In the protocol, prefer a new message to a new field of `PutRequest`: an older node
//! ignores an unknown field, and would overwrite the value.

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
    counter::{Bounds, IncrementError},
    two_phase::{Step, StepAnswer, StepOutcome},
};
pub use super::counter;
pub use super::transaction::{
    self, Increment, Lifetime, Mutation, RangeDigest, RangeRequirement, RejectedWrite, SessionStamp, Transacted,
    Transaction,
};
use crate::model::{
    backup::{Noted, NotesUpdate},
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
    /// Starts a new *generation*: a random id that is embedded in sessions and watch tokens. If the shard is later
    /// restored from an older disk copy, it doesn't know the id, and so rejects those sessions and tokens. Also raises
    /// the shard's feature level to the one that supports generations. Not valid in the meta shard.
    BeginGeneration(Generation),
    /// Evicts the least recently used client sessions until the rest fit within the given memory limit, in bytes.
    TrimSessions(u64),
    /// Closes the shard's open slice of deletion rows, and forgets old rows. Not valid in the meta shard.
    TrimDeletions {
        /// The place up to which deletes are forgotten. The shard's horizon never falls.
        horizon: Revision,
        /// Whether later deletes write no rows, because the retention is 0.
        is_off: bool,
    },
    /// The first command after a recovery from quorum loss. It raises the feature level, and bumps the revision counter
    /// far above any revision that the lost replicas may have issued. Not valid in the meta shard.
    Recover {
        /// The feature level to raise the shard's state to.
        level: Level,
        /// The last position of the shard's hash range after the recovery. It only differs from the current one if the
        /// recovery has to complete or undo a split.
        last: Position,
        /// How far to advance the shard's revision counter. `None` below feature level 3, where revisions and session
        /// ids advance by a constant instead.
        bump: Option<Leap>,
    },
    /// Splits off part of the shard's arc into a child shard. Has no effect if the split was already applied. Not valid
    /// in the meta shard.
    Split(Box<Split>),
    /// Records that the given shard, which was split off from this one, now serves requests independently. The parent
    /// no longer has to retain anything for it.
    Settle(ShardId),
    /// Deletes records that a split left behind in the parent shard. The records are given by their internal storage
    /// keys.
    Discard(Vec<Bytes>),
    /// Records that this shard has finished cleaning up after its splits: it deleted the records left behind by every
    /// split that had completed by the given log index.
    Swept(LogIndex),
    /// Changes cluster membership or replica placement plans. Only valid in the meta shard.
    Cluster(Box<ClusterCommand>),
    /// Finishes a shard split in one step. Records that the child shard now runs independently, like [`Self::Settle`],
    /// and removes all of the child's records from the parent.
    Drop(Box<DroppedChild>),
    /// Records a completed backup, or the progress of a restore.
    Note(Box<NotesUpdate>),
    /// Writes entries from a backup, on behalf of the restore with the given sequence number. No other writes are
    /// accepted while the restore runs.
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
            Self::TrimDeletions { .. } => Level::CATCH_UPS,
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
            Self::Expire(_) | Self::TrimDeletions { .. } => true,
            _ => false,
        }
    }

    /// Returns the maximum number of bytes of stored values that this command may return or rewrite. Applying the
    /// command can take this much memory, even if the command itself is only a few bytes.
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

    /// Returns whether this command triggers a checkpoint. Every replica takes that checkpoint immediately after
    /// applying the command's log entry.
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
    /// Sets the key's value, and keeps its current expiry deadline, if it has one. Fails with a conflict if the key
    /// doesn't exist. Below feature level 6, it instead creates a key that never expires.
    PutKeepingTtl(Value),
    /// Removes the key's expiry deadline, without changing its value or revision. Fails with a conflict if the key
    /// doesn't exist.
    Persist,
    /// Adds the given amount to the counter stored at the key, unless the sum would violate the bounds. The TTL applies
    /// only if this creates the key. An existing key keeps its expiry deadline.
    Increment(i64, Option<Ttl>, Bounds),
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
            Self::Increment(_, ttl, _) => *ttl,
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
            Self::Increment(.., bounds) if bounds.is_set() => Level::BOUNDED_INCREMENTS,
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
    /// A `Mark` command was applied. It triggers a checkpoint, and doesn't modify the shard's state.
    Marked,
    /// The shard's state was raised to the requested feature level, or was already there.
    LevelRaised,
    /// The sessions now fit within the requested memory limit.
    Trimmed,
    /// The `Recover` command was applied, and the shard resumes operation.
    Recovered,
    /// The outcome of any command that splits the shard or cleans up after a split. The command may have had no effect,
    /// for example because it was a duplicate.
    Divided,
    /// The shard recorded a completed backup or the progress of a restore. Any outdated information in the command was
    /// ignored.
    Noted(Box<Noted>),
    /// The command was not applied, because a restore from a backup is blocking client access to the shard. This
    /// outcome is not cached in the client's session.
    Closed,
    /// The entries from a backup were not written, because the restore that sent them is not in its writing phase. For
    /// example, it has finished or was cancelled.
    RestoreOver,
    /// The outcome of a [`ClusterCommand`].
    Cluster(ClusterOutcome),
    /// The write was not applied, because the shard doesn't know its session. An earlier attempt at the same write may
    /// have been applied.
    SessionExpired,
    /// The write was not applied, because it is a stale duplicate: the client already has the response. Its sequence
    /// number is below the session's floor, the lowest number that is still outstanding.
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
    /// The write did not request the key's previous value.
    NotAsked,
    /// The key did not exist before the write.
    Absent,
    /// The key had this value and revision before the write.
    Entry(Entry),
    /// The write requested the key's previous value, but the client's session no longer has that value cached.
    Unavailable,
}
