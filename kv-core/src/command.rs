//! The commands in log entries, and their outcomes.
//!
//! An entry has a batch of commands: all that one turn proposed for the shard. Its encoding begins with a version byte,
//! which is also the level that a build needs to read it.
//! [`decode_batch`] accepts any bytes without a panic. Nothing here depends on a clock, on randomness or on the order
//! of a map, so that every replica decodes the same.

pub mod cluster;

use bytes::Bytes;

pub use self::cluster::{ClusterCommand, ClusterOutcome, Newcomer, NotChanged};
use crate::{
    codec::{CodecError, Reader, put_bytes, put_u8, put_u64, put_varint},
    level::Level,
    shard_map::{NodeDescription, Split},
    types::{Entry, Key, LogIndex, Position, Revision, Sequence, SessionId, ShardId, UserId, Value},
};

/// One command of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Changes one key.
    Write(Write),
    /// Opens a session that belongs to this user. The outcome has its number.
    OpenSession(UserId),
    /// Records a node's addresses, zone and weight. Only in the meta shard.
    DescribeNode(NodeDescription),
    /// Makes every replica freeze its state right after this command's entry, so that all can compare their digests.
    Mark,
    /// Raises the level of the shard's state. Not in the meta shard, whose level [`ClusterCommand::Raise`] raises.
    Raise(Level),
    /// The first command after a recovery from the loss of a majority: raises the level, and lets revisions and sessions
    /// count on from far above all that the lost replicas may have given. Not in the meta shard.
    Recover {
        /// The level.
        level: Level,
        /// The last position of the shard's arc from now on. It differs from the present one only around a split.
        last: Position,
    },
    /// Gives a part of the shard's arc to a new shard. Does nothing if that is done already. Not in the meta shard.
    Split(Box<Split>),
    /// A shard that was split off goes on by itself: nothing is kept for it any more.
    Settle(ShardId),
    /// Removes records that are left of a shard that was split off, by their keys in the state.
    Discard(Vec<Bytes>),
    /// No such records are left of splits that were settled up to this index.
    Swept(LogIndex),
    /// Changes the members of the cluster, or the plans for replicas. Only in the meta shard.
    Cluster(Box<ClusterCommand>),
}

impl Command {
    /// Whether a build needs [`Level::MEMBERS`] to read it.
    fn needs_members(&self) -> bool {
        match self {
            Self::Write(write) => write.owner().is_some(),
            Self::OpenSession(user) => *user != UserId::NOBODY,
            Self::DescribeNode(_) | Self::Mark => false,
            Self::Raise(_)
            | Self::Recover { .. }
            | Self::Split(_)
            | Self::Settle(_)
            | Self::Discard(_)
            | Self::Swept(_)
            | Self::Cluster(_) => true,
        }
    }

    /// Whether every replica freezes its state right after this command's entry.
    #[must_use]
    pub fn is_mark(&self) -> bool {
        matches!(self, Self::Mark | Self::Split(_))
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
    /// Sets the value.
    Put(Value),
    /// Removes the key.
    Delete,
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

/// A write's place in a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionStamp {
    /// The session, assigned by the shard.
    pub session: SessionId,
    /// The write's number, assigned by the client.
    pub sequence: Sequence,
    /// The lowest sequence of this session that the client still waits for. Outcomes below it are forgotten.
    pub floor: Sequence,
    /// The user who writes. For every other user than its owner, a session does not exist.
    pub user: UserId,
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
    /// The session was opened.
    SessionOpened(SessionId),
    /// The node's description was recorded, or was recorded already.
    NodeDescribed,
    /// The mark was applied. It changes nothing.
    Marked,
    /// The shard's state has the level, or had it already.
    Raised,
    /// The shard goes on after a recovery.
    Recovered,
    /// The shard is split, or what it has left of a split is gone. That may have been so before.
    Divided,
    /// The outcome of a change of the cluster.
    Cluster(ClusterOutcome),
    /// Not done: the shard does not know the session. If the write was sent before, it may have been done then.
    SessionExpired,
    /// Not done: the sequence is below the floor, so the client already has its answer.
    Finished,
    /// Not done: the session has 1,024 open writes.
    SessionFull,
    /// Not done: the key is not in this shard's arc.
    NotInArc,
    /// Not done: this kind of shard does not accept the command.
    Misplaced,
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

/// Most commands in one batch. A batch with more does not decode, because the smallest command takes one byte in it and
/// over a hundred in memory. A leader's batches are far smaller: see [`encoded_bytes_about`].
pub const BATCH_COMMANDS_MAX: usize = 16_384;

const FORMAT: u8 = 1;
/// The format of a batch with a command that needs level 2.
const FORMAT_MEMBERS: u8 = 2;

const TAG_WRITE: u8 = 1;
const TAG_OPEN_SESSION: u8 = 2;
const TAG_DESCRIBE_NODE: u8 = 3;
const TAG_MARK: u8 = 4;
const TAG_RAISE: u8 = 5;
const TAG_CLUSTER: u8 = 6;
const TAG_RECOVER: u8 = 7;
const TAG_SPLIT: u8 = 8;
const TAG_SETTLE: u8 = 9;
const TAG_DISCARD: u8 = 10;
const TAG_SWEPT: u8 = 11;
const TAG_OPEN_OWNED: u8 = 12;

const FLAG_DELETE: u8 = 1;
const FLAG_ABSENT: u8 = 2;
const FLAG_REVISION: u8 = 4;
const FLAG_PREVIOUS: u8 = 8;
const FLAG_SESSION: u8 = 16;
const FLAG_USER: u8 = 32;

/// Encodes commands as the data of one log entry.
#[must_use]
pub fn encode_batch(commands: &[Command]) -> Bytes {
    encode_commands(commands.iter())
}

/// The same, for commands that are not in one slice.
pub(crate) fn encode_commands<'a>(commands: impl ExactSizeIterator<Item = &'a Command> + Clone) -> Bytes {
    let mut out = Vec::with_capacity(16 + commands.clone().map(encoded_bytes_about).sum::<usize>());
    let needs_members = commands.clone().any(Command::needs_members);
    put_u8(&mut out, if needs_members { FORMAT_MEMBERS } else { FORMAT });
    put_varint(&mut out, commands.len() as u64);
    for command in commands {
        encode(command, &mut out);
    }
    out.into()
}

/// The level that a build needs to read the data of a log entry.
#[must_use]
pub fn level_of(data: &[u8]) -> Level {
    data.first().map_or(Level::FIRST, |format| Level(u32::from(*format)))
}

/// Decodes the data of one log entry. An entry without data (a leader's first) has no commands.
///
/// # Errors
/// If the bytes are not exactly one encoded batch.
pub fn decode_batch(data: &Bytes) -> Result<Vec<Command>, CodecError> {
    if data.is_empty() {
        return Ok(Vec::new());
    }
    let mut reader = Reader::new(data.clone());
    let format = reader.u8()?;
    if !matches!(format, FORMAT | FORMAT_MEMBERS) {
        return Err(CodecError("a command batch of a known format"));
    }
    let count = reader.count(1)?;
    if count > BATCH_COMMANDS_MAX {
        return Err(CodecError("a batch of at most 16,384 commands"));
    }
    // The smallest write of a client takes more than 16 bytes. If commands are smaller than that, the vector grows as
    // they are decoded.
    let mut commands = Vec::with_capacity(count.min(1 + reader.remaining() / 16));
    for _ in 0..count {
        commands.push(decode(&mut reader)?);
    }
    reader.finish()?;
    let needs_members = commands.iter().any(Command::needs_members);
    if needs_members != (format == FORMAT_MEMBERS) {
        return Err(CodecError("the format that the commands of a batch need"));
    }
    Ok(commands)
}

/// An estimate of a command's bytes in an entry. It is never too low, and at least 64, so that an entry of 1 MiB has at
/// most [`BATCH_COMMANDS_MAX`] commands.
#[must_use]
pub fn encoded_bytes_about(command: &Command) -> usize {
    match command {
        Command::Write(write) => {
            let value = match &write.action {
                Action::Put(value) => value.as_bytes().len(),
                Action::Delete => 0,
            };
            64 + write.key.as_bytes().len() + value
        }
        Command::OpenSession(_)
        | Command::Mark
        | Command::Raise(_)
        | Command::Recover { .. }
        | Command::Settle(_)
        | Command::Swept(_) => 64,
        Command::Split(split) => 64 + split.bytes_about(),
        Command::Discard(keys) => 64 + keys.iter().map(|key| 10 + key.len()).sum::<usize>(),
        Command::Cluster(command) => command.encoded_bytes_about(),
        Command::DescribeNode(node) => 64 + node.text_bytes(),
    }
}

fn encode(command: &Command, out: &mut Vec<u8>) {
    match command {
        Command::Write(write) => {
            put_u8(out, TAG_WRITE);
            encode_write(write, out);
        }
        Command::OpenSession(UserId::NOBODY) => put_u8(out, TAG_OPEN_SESSION),
        Command::OpenSession(user) => {
            put_u8(out, TAG_OPEN_OWNED);
            put_u64(out, user.0);
        }
        Command::Mark => put_u8(out, TAG_MARK),
        Command::Raise(level) => {
            put_u8(out, TAG_RAISE);
            put_varint(out, u64::from(level.0));
        }
        Command::Recover { level, last } => {
            put_u8(out, TAG_RECOVER);
            put_varint(out, u64::from(level.0));
            put_varint(out, last.0);
        }
        Command::Split(split) => {
            put_u8(out, TAG_SPLIT);
            split.encode(out);
        }
        Command::Settle(shard) => {
            put_u8(out, TAG_SETTLE);
            put_varint(out, shard.0);
        }
        Command::Discard(keys) => {
            put_u8(out, TAG_DISCARD);
            put_varint(out, keys.len() as u64);
            keys.iter().for_each(|key| put_bytes(out, key));
        }
        Command::Swept(since) => {
            put_u8(out, TAG_SWEPT);
            put_varint(out, since.0);
        }
        Command::Cluster(command) => {
            put_u8(out, TAG_CLUSTER);
            command.encode(out);
        }
        Command::DescribeNode(node) => {
            put_u8(out, TAG_DESCRIBE_NODE);
            node.encode(out);
        }
    }
}

fn encode_write(write: &Write, out: &mut Vec<u8>) {
    let mut flags = match write.condition {
        Condition::Always => 0,
        Condition::Absent => FLAG_ABSENT,
        Condition::RevisionIs(_) => FLAG_REVISION,
    };
    if write.action == Action::Delete {
        flags |= FLAG_DELETE;
    }
    if write.return_previous {
        flags |= FLAG_PREVIOUS;
    }
    if write.session.is_some() {
        flags |= FLAG_SESSION;
    }
    if write.owner().is_some() {
        flags |= FLAG_USER;
    }
    put_u8(out, flags);
    put_bytes(out, write.key.as_bytes());
    if let Action::Put(value) = &write.action {
        put_bytes(out, value.as_bytes());
    }
    if let Condition::RevisionIs(revision) = write.condition {
        put_varint(out, revision.0);
    }
    if let Some(stamp) = write.session {
        put_varint(out, stamp.session.0);
        put_varint(out, stamp.sequence.0);
        put_varint(out, stamp.floor.0);
    }
    if let Some(user) = write.owner() {
        put_u64(out, user.0);
    }
}

fn decode(reader: &mut Reader) -> Result<Command, CodecError> {
    match reader.u8()? {
        TAG_WRITE => Ok(Command::Write(decode_write(reader)?)),
        TAG_OPEN_SESSION => Ok(Command::OpenSession(UserId::NOBODY)),
        TAG_OPEN_OWNED => Ok(Command::OpenSession(UserId::decode(reader)?)),
        TAG_MARK => Ok(Command::Mark),
        TAG_DESCRIBE_NODE => Ok(Command::DescribeNode(NodeDescription::decode(reader)?)),
        TAG_RAISE => Ok(Command::Raise(Level::decode(reader)?)),
        TAG_RECOVER => Ok(Command::Recover { level: Level::decode(reader)?, last: Position(reader.varint()?) }),
        TAG_SPLIT => Ok(Command::Split(Box::new(Split::decode(reader)?))),
        TAG_SETTLE => Ok(Command::Settle(ShardId(reader.varint()?))),
        TAG_DISCARD => {
            let count = reader.count(1)?;
            // A key takes far more memory than the byte that it needs here at least.
            let mut keys = Vec::with_capacity(count.min(1 + reader.remaining() / 16));
            for _ in 0..count {
                keys.push(reader.bytes()?);
            }
            Ok(Command::Discard(keys))
        }
        TAG_SWEPT => Ok(Command::Swept(LogIndex(reader.varint()?))),
        TAG_CLUSTER => Ok(Command::Cluster(Box::new(ClusterCommand::decode(reader)?))),
        _ => Err(CodecError("a known command")),
    }
}

fn decode_write(reader: &mut Reader) -> Result<Write, CodecError> {
    let flags = reader.u8()?;
    if flags > 63
        || flags & (FLAG_SESSION | FLAG_USER) == FLAG_USER
        || (flags & FLAG_ABSENT != 0 && flags & FLAG_REVISION != 0)
    {
        return Err(CodecError("the flags of a write"));
    }
    let key = Key::new(reader.bytes()?).map_err(|_| CodecError("a key within bounds"))?;
    let action = if flags & FLAG_DELETE != 0 {
        Action::Delete
    } else {
        Action::Put(Value::new(reader.bytes()?).map_err(|_| CodecError("a value within bounds"))?)
    };
    let condition = if flags & FLAG_ABSENT != 0 {
        Condition::Absent
    } else if flags & FLAG_REVISION != 0 {
        Condition::RevisionIs(Revision(reader.varint()?))
    } else {
        Condition::Always
    };
    let session = if flags & FLAG_SESSION != 0 {
        Some(SessionStamp {
            session: SessionId(reader.varint()?),
            sequence: Sequence(reader.varint()?),
            floor: Sequence(reader.varint()?),
            user: if flags & FLAG_USER != 0 { UserId::decode(reader)? } else { UserId::NOBODY },
        })
    } else {
        None
    };
    Ok(Write { key, action, condition, return_previous: flags & FLAG_PREVIOUS != 0, session })
}
