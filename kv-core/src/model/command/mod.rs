//! The commands in log entries, and their outcomes.
//!
//! An entry has a batch of commands: all that one turn proposed for the shard. Nothing here depends on a clock, on
//! randomness or on the order of a map, so that every replica decodes the same.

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

/// One command of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Changes one key.
    Write(Write),
    /// Compares, reads and changes several keys at one moment.
    Transact(Box<Transaction>),
    /// A step of a transaction over shards.
    Step(Box<Step>),
    /// Sets the shard's clock, unless it is further already. Times to live in later commands count from here.
    Time(LogTime),
    /// Deletes each of these keys if it still has this deadline, and the shard's clock has reached it.
    Expire(Vec<(LogTime, Key)>),
    /// Opens a session that belongs to this user. The outcome has its number.
    OpenSession(UserId),
    /// Records a node's addresses, zone and weight. Only in the meta shard.
    DescribeNode(NodeDescription),
    /// Makes every replica freeze its state right after this command's entry, so that all can compare their digests.
    Mark,
    /// Raises the level of the shard's state. Not in the meta shard, whose level [`ClusterCommand::RaiseLevel`] raises.
    RaiseLevel(Level),
    /// Begins a generation, and raises the state to the level that has them. Not in the meta shard.
    BeginGeneration(Generation),
    /// Drops the least recently used sessions until all take at most so many bytes of memory.
    TrimSessions(u64),
    /// The first command after a recovery from the loss of a majority: raises the level, and lets revisions count on
    /// from far above all that the lost replicas may have given. Not in the meta shard.
    Recover {
        /// The level.
        level: Level,
        /// The last position of the shard's arc from now on. It differs from the present one only around a split.
        last: Position,
        /// The leap, from level 3 on. Below, revisions and sessions leap by a constant.
        bump: Option<Leap>,
    },
    /// Gives a part of the shard's arc to a new shard. Does nothing if that is done already. Not in the meta shard.
    Split(Box<Split>),
    /// A split child serves by itself: nothing is kept for it any more.
    Settle(ShardId),
    /// Removes records that are left of a split child, by their keys in the state.
    Discard(Vec<Bytes>),
    /// No such records are left of splits that were settled up to this index.
    Swept(LogIndex),
    /// Changes the members of the cluster, or the plans for replicas. Only in the meta shard.
    Cluster(Box<ClusterCommand>),
    /// Settles a split child, and takes all its records out of the state at once.
    Drop(Box<DroppedChild>),
    /// Notes a backup, or the progress of a restore.
    Note(Box<NotesUpdate>),
    /// Writes entries for the restore with this number. Nothing else writes while that runs.
    Restore(u64, Box<Transaction>),
}

impl Command {
    /// The level that a build needs to read it.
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

    /// Its place in a session, if it has one.
    #[must_use]
    pub fn stamp(&self) -> Option<SessionStamp> {
        match self {
            Self::Write(write) => write.session,
            Self::Transact(transaction) | Self::Restore(_, transaction) => transaction.session,
            Self::Step(step) => step.stamp(),
            _ => None,
        }
    }

    /// Its command on a topic, if it has one.
    #[must_use]
    pub fn topic_command(&self) -> Option<&TopicCommand> {
        match self {
            Self::Transact(transaction) => transaction.topic.as_deref(),
            Self::Step(step) => step.transaction()?.topic.as_deref(),
            _ => None,
        }
    }

    /// Whether it needs the shard's clock to be set.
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

    /// Most bytes of stored values that it returns or writes again. A command of a few bytes may hold that much memory.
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

    /// Whether every replica freezes its state right after this command's entry.
    #[must_use]
    pub fn is_mark(&self) -> bool {
        matches!(self, Self::Mark | Self::Split(_) | Self::Drop(_))
    }
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The key.
    pub key: Key,
    /// The change.
    pub action: Action,
    /// The write is done only if this condition holds.
    pub condition: Condition,
    /// Whether the outcome includes the key's previous entry.
    pub return_previous: bool,
    /// The write's place in a session. A write without one is not remembered: if it is sent twice, it runs twice.
    pub session: Option<SessionStamp>,
}

impl Write {
    /// The user in whose session it runs, if it has both.
    fn owner(&self) -> Option<UserId> {
        self.session.map(|stamp| stamp.user).filter(|user| *user != UserId::NOBODY)
    }
}

/// The change that a write makes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sets the value, for ever.
    Put(Value),
    /// Removes the key.
    Delete,
    /// Sets the value for a time.
    PutWithTtl(Value, Ttl),
    /// Gives the key a new deadline. Its value and its revision stay. An absent key is a conflict.
    Renew(Ttl),
    /// Sets the value, and keeps the key's deadline. A key that has none, or is new, lives for ever.
    PutKeepingTtl(Value),
    /// Removes the key's deadline. Its value and its revision stay. An absent key is a conflict.
    Persist,
    /// Adds to the key's number. The key keeps its deadline; a new key gets this time to live.
    Increment(i64, Option<Ttl>),
}

impl Action {
    /// The value that it sets, if the action has it.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match self {
            Self::Put(value) | Self::PutWithTtl(value, _) | Self::PutKeepingTtl(value) => Some(value),
            Self::Delete | Self::Renew(_) | Self::Persist | Self::Increment(..) => None,
        }
    }

    /// The time to live that it names.
    #[must_use]
    pub fn ttl(&self) -> Option<Ttl> {
        match self {
            Self::PutWithTtl(_, ttl) | Self::Renew(ttl) => Some(*ttl),
            Self::Increment(_, ttl) => *ttl,
            Self::Put(_) | Self::Delete | Self::PutKeepingTtl(_) | Self::Persist => None,
        }
    }

    /// Whether its outcome depends on the key's entry, so that it can't be async.
    #[must_use]
    pub fn has_result(&self) -> bool {
        match self {
            Self::Renew(_) | Self::Persist | Self::Increment(..) => true,
            Self::Put(_) | Self::Delete | Self::PutWithTtl(..) | Self::PutKeepingTtl(_) => false,
        }
    }

    /// Whether it writes the stored value again, which may be far longer than the action itself.
    #[inline]
    fn rewrites_value(&self) -> bool {
        match self {
            Self::Renew(_) | Self::Persist => true,
            Self::Put(_) | Self::Delete | Self::PutWithTtl(..) | Self::PutKeepingTtl(_) | Self::Increment(..) => false,
        }
    }

    /// The level that a build needs to read it.
    #[must_use]
    #[inline]
    pub fn level(&self) -> Level {
        match self {
            Self::Put(_) | Self::Delete => Level::FIRST,
            Self::PutWithTtl(..) | Self::Renew(_) | Self::Increment(..) => Level::MEMBERS,
            Self::PutKeepingTtl(_) | Self::Persist => Level::KEPT_DEADLINES,
        }
    }

    /// Whether it is more than a plain put or delete.
    #[must_use]
    pub fn is_extended(&self) -> bool {
        !matches!(self, Self::Put(_) | Self::Delete)
    }
}

/// Rewords the refusal by which an older node answers a correct request for something new. Such a request is encoded so
/// that it looks wrong to that node, which would otherwise ignore the new field.
#[must_use]
pub fn explain_older_refusal(error: Error) -> Error {
    let says = |text| error.kind() == ErrorKind::Invalid && error.message().starts_with(text);
    let lacks = if says("a time to live is between") || says("the key is empty") {
        "keep or remove a deadline"
    } else if says("the command on a topic has no action that this version knows") {
        "do this with a topic"
    } else {
        return error;
    };
    Error::invalid(format!("a node runs an older version that can't {lacks}; upgrade all nodes first"))
        .with_outcome(error.outcome())
}

/// The condition of a write, which is checked when it is applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// There is no condition.
    #[default]
    Always,
    /// The key is absent.
    Absent,
    /// The key's revision is this one.
    RevisionIs(Revision),
}

/// The outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The write was done, either now or when it was first sent.
    Written {
        /// The revision of the write; 0 if it changed nothing (the delete of an absent key).
        revision: Revision,
        /// The state of the key before the write.
        previous: Previous,
    },
    /// The condition did not hold.
    Conflict {
        /// The key's revision; 0 if it is absent.
        current: Revision,
    },
    /// The increment was done, either now or when it was first sent.
    Incremented {
        /// The revision of the write.
        revision: Revision,
        /// The new number.
        number: i64,
    },
    /// The increment changed nothing.
    IncrementFailed(IncrementError),
    /// The outcome of a transaction.
    Transacted(Box<Transacted>),
    /// Not done: the transaction would read too much.
    TooLarge,
    /// The outcome of a step of a transaction over shards.
    Stepped(Box<StepOutcome>),
    /// Not done, and not remembered: a transaction over shards has locked a key.
    Locked,
    /// The shard's clock was set.
    ClockSet,
    /// The revision at which each key of an expiry was deleted; 0 for those that stay.
    Expired(Vec<Revision>),
    /// The session was opened.
    SessionOpened(SessionId),
    /// The node's description was recorded, or was recorded already.
    NodeDescribed,
    /// The mark was applied. It changes nothing.
    Marked,
    /// The shard's state has the level, or had it already.
    LevelRaised,
    /// The sessions take no more memory than was asked for.
    Trimmed,
    /// The shard goes on after a recovery.
    Recovered,
    /// The shard is split, or what it has left of a split is gone. That may have been so before.
    Divided,
    /// The note was taken, as far as it was news.
    Noted(Box<Noted>),
    /// Not done, and not remembered: a restore has closed the shard.
    Closed,
    /// Not done: the restore of these entries is over.
    RestoreOver,
    /// The outcome of a change of the cluster.
    Cluster(ClusterOutcome),
    /// Not done: the shard does not know the session. If the write was sent before, it may have been done then.
    SessionExpired,
    /// Not done: the sequence is below the floor, so the client already has its answer.
    BelowSessionFloor,
    /// Not done: the session has 1,024 open writes.
    SessionFull,
    /// Not done: the key is not in this shard's arc.
    NotInArc,
    /// Not done: this kind of shard does not accept the command.
    WrongShardKind,
}

impl CommandOutcome {
    /// Drops the values that only an answer needs. The changes stay, for watches.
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
    /// The write did not ask for it.
    NotAsked,
    /// The key was absent.
    Absent,
    /// The key held this entry.
    Entry(Entry),
    /// The write asked for it, but the session no longer remembers it.
    Unavailable,
}
