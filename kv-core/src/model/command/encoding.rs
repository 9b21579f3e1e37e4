//! The encoding of a command batch, which is the payload of a Raft log entry.
//!
//! A batch starts with a version byte, which is also the feature level that a build needs in order to decode it.
//! [`decode_batch`] never panics, whatever the input.

use bytes::Bytes;

use super::{Action, ClusterCommand, Command, Condition, Transaction, Write, counter::Bounds, two_phase::Step};
use crate::model::{
    backup::{BackupNotes, NotesUpdate},
    codec::{CodecError, Reader, put_bytes, put_list, put_u8, put_u64, put_varint},
    leap::Leap,
    level::Level,
    shard_map::{DroppedChild, NodeDescription, Split},
    transaction::fields::{decode_key, decode_stamp, decode_value, encode_stamp},
    types::{Generation, LogIndex, LogTime, Position, Revision, ShardId, Ttl, UserId},
};

/// Maximum number of commands in a batch. Decoding rejects a larger batch to limit memory use, since the smallest
/// command takes one byte when encoded but over a hundred in memory. The batches that a leader builds are far smaller:
/// see [`estimated_encoded_bytes`].
pub const BATCH_COMMANDS_MAX: usize = 16_384;

const TAG_WRITE: u8 = 1;
const TAG_OPEN_SESSION: u8 = 2;
const TAG_DESCRIBE_NODE: u8 = 3;
const TAG_MARK: u8 = 4;
const TAG_RAISE_LEVEL: u8 = 5;
const TAG_CLUSTER: u8 = 6;
const TAG_RECOVER: u8 = 7;
const TAG_SPLIT: u8 = 8;
const TAG_SETTLE: u8 = 9;
const TAG_DISCARD: u8 = 10;
const TAG_SWEPT: u8 = 11;
const TAG_OPEN_OWNED: u8 = 12;
const TAG_TRANSACT: u8 = 13;
const TAG_TIME: u8 = 14;
const TAG_EXPIRE: u8 = 15;
const TAG_STEP: u8 = 16;
const TAG_GENERATION: u8 = 17;
const TAG_TRIM_SESSIONS: u8 = 18;
const TAG_DROP: u8 = 19;
const TAG_NOTE: u8 = 20;
const TAG_RESTORE: u8 = 21;
const TAG_TRIM_DELETIONS: u8 = 22;

const FLAG_DELETE: u8 = 1;
const FLAG_ABSENT: u8 = 2;
const FLAG_REVISION: u8 = 4;
const FLAG_PREVIOUS: u8 = 8;
const FLAG_SESSION: u8 = 16;
const FLAG_USER: u8 = 32;
/// Flag in an encoded write, set if its action is neither a plain put nor a delete. A byte after the key then
/// identifies the action. Such actions didn't exist in release 0.1.0.
const FLAG_EXTENDED: u8 = 64;

const ACTION_PUT_WITH_TTL: u8 = 1;
const ACTION_RENEW: u8 = 2;
const ACTION_INCREMENT: u8 = 3;
const ACTION_PUT_KEEPING_TTL: u8 = 4;
const ACTION_PERSIST: u8 = 5;
const ACTION_BOUNDED_INCREMENT: u8 = 6;

/// Encodes a batch of commands as the payload of one Raft log entry.
#[must_use]
pub fn encode_batch(commands: &[Command]) -> Bytes {
    encode_commands(commands.iter())
}

/// Encodes the commands from an iterator as the payload of one Raft log entry. Like `encode_batch`, but for commands
/// that are not in a single slice.
pub(crate) fn encode_commands<'a>(commands: impl ExactSizeIterator<Item = &'a Command> + Clone) -> Bytes {
    let mut out = Vec::with_capacity(16 + commands.clone().map(estimated_encoded_bytes).sum::<usize>());
    // Use the lowest format version that these commands allow, so that older builds can read any batch that uses no new
    // features.
    put_u8(&mut out, u8::try_from(level_for(commands.clone()).0).unwrap_or(u8::MAX));
    put_varint(&mut out, commands.len() as u64);
    for command in commands {
        encode(command, &mut out);
    }
    out.into()
}

fn level_for<'a>(commands: impl Iterator<Item = &'a Command>) -> Level {
    commands.map(Command::level).fold(Level::FIRST, Level::max)
}

/// Returns the feature level that a build needs in order to decode a log entry's payload.
#[must_use]
pub fn level_of(data: &[u8]) -> Level {
    data.first().map_or(Level::FIRST, |format| Level(u32::from(*format)))
}

/// Returns whether a log entry's payload starts with a `Time` command, which sets the shard's clock. If a batch has a
/// `Time` command, the leader always puts it first.
#[cfg(feature = "node")]
pub(crate) fn begins_with_time(data: &Bytes) -> bool {
    let mut reader = Reader::new(data.clone());
    reader.u8().and_then(|_format| reader.varint()).and_then(|_count| reader.u8()).is_ok_and(|tag| tag == TAG_TIME)
}

/// Decodes the command batch in a log entry's payload. An empty payload, as in a new leader's first entry, contains no
/// commands.
///
/// # Errors
/// Fails if the bytes are not exactly one encoded batch.
pub fn decode_batch(data: &Bytes) -> Result<Vec<Command>, CodecError> {
    if data.is_empty() {
        return Ok(Vec::new());
    }

    let mut reader = Reader::new(data.clone());
    let level = Level(reader.u8()?.into());
    if !(Level::FIRST..=Level::NEWEST).contains(&level) {
        return Err(CodecError("a command batch of a known format"));
    }

    let count = reader.count_at_most(1, BATCH_COMMANDS_MAX, CodecError("a batch of at most 16,384 commands"))?;

    // The smallest client write takes more than 16 bytes. If the commands are smaller than that, the vector grows as
    // they are decoded.
    let mut commands = Vec::with_capacity(count.min(1 + reader.remaining() / 16));
    for _ in 0..count {
        commands.push(decode(&mut reader)?);
    }
    reader.finish()?;

    if level_for(commands.iter()) != level {
        return Err(CodecError("the format that the commands of a batch need"));
    }
    Ok(commands)
}

/// Returns an upper bound on a command's encoded size in a log entry, in bytes. The result is at least 64, so that a 1
/// MiB entry holds at most [`BATCH_COMMANDS_MAX`] commands.
#[must_use]
pub fn estimated_encoded_bytes(command: &Command) -> usize {
    match command {
        Command::Write(write) => {
            let action = match write.action {
                Action::Put(_) | Action::Delete => 0,
                Action::Increment(.., bounds) if bounds.is_set() => 24 + Bounds::BYTES,
                _ => 24,
            };
            64 + action + write.key.as_bytes().len() + write.action.value().map_or(0, |value| value.as_bytes().len())
        }
        Command::Transact(transaction) | Command::Restore(_, transaction) => 64 + transaction.estimated_encoded_bytes(),
        Command::Step(step) => step.estimated_bytes(),
        Command::Expire(due) => 64 + due.iter().map(|(_, key)| 12 + key.as_bytes().len()).sum::<usize>(),
        Command::OpenSession(_)
        | Command::Mark
        | Command::Time(_)
        | Command::RaiseLevel(_)
        | Command::BeginGeneration(_)
        | Command::TrimSessions(_)
        | Command::TrimDeletions { .. }
        | Command::Recover { .. }
        | Command::Note(_)
        | Command::Settle(_)
        | Command::Swept(_) => 64,
        Command::Drop(_) => 80,
        Command::Split(split) => 64 + split.bytes_about(),
        Command::Discard(keys) => 64 + keys.iter().map(|key| 10 + key.len()).sum::<usize>(),
        Command::Cluster(command) => command.estimated_encoded_bytes(),
        Command::DescribeNode(node) => 64 + node.text_bytes(),
    }
}

fn encode(command: &Command, out: &mut Vec<u8>) {
    match command {
        Command::Write(write) => {
            put_u8(out, TAG_WRITE);
            encode_write(write, out);
        }
        Command::Transact(transaction) => {
            put_u8(out, TAG_TRANSACT);
            transaction.encode(out);
        }
        Command::Step(step) => {
            put_u8(out, TAG_STEP);
            step.encode(out);
        }

        Command::Time(time) => {
            put_u8(out, TAG_TIME);
            put_varint(out, time.0);
        }
        Command::Expire(due) => {
            put_u8(out, TAG_EXPIRE);
            put_list(out, due, |out, (deadline, key)| {
                put_varint(out, deadline.0);
                put_bytes(out, key.as_bytes());
            });
        }

        Command::OpenSession(UserId::NOBODY) => put_u8(out, TAG_OPEN_SESSION),
        Command::OpenSession(user) => {
            put_u8(out, TAG_OPEN_OWNED);
            put_u64(out, user.0);
        }
        Command::Mark => put_u8(out, TAG_MARK),
        Command::RaiseLevel(level) => {
            put_u8(out, TAG_RAISE_LEVEL);
            put_varint(out, u64::from(level.0));
        }
        Command::BeginGeneration(generation) => {
            put_u8(out, TAG_GENERATION);
            put_varint(out, generation.0);
        }
        Command::TrimSessions(bytes) => {
            put_u8(out, TAG_TRIM_SESSIONS);
            put_varint(out, *bytes);
        }
        Command::TrimDeletions { horizon, is_off } => {
            put_u8(out, TAG_TRIM_DELETIONS);
            put_varint(out, horizon.0);
            put_u8(out, u8::from(*is_off));
        }
        Command::Recover { level, last, bump } => {
            put_u8(out, TAG_RECOVER);
            put_varint(out, u64::from(level.0));
            put_varint(out, last.0);
            bump.iter().flat_map(|bump| [bump.floor, bump.step]).for_each(|number| put_varint(out, number));
        }

        Command::Split(split) => {
            put_u8(out, TAG_SPLIT);
            split.encode(out);
        }
        Command::Settle(shard) => {
            put_u8(out, TAG_SETTLE);
            put_varint(out, shard.0);
        }
        Command::Drop(child) => {
            put_u8(out, TAG_DROP);
            child.encode(out);
        }

        Command::Note(note) => {
            put_u8(out, TAG_NOTE);
            note.notes.encode(out);
            put_varint(out, note.floor.0);
        }
        Command::Restore(number, puts) => {
            put_u8(out, TAG_RESTORE);
            put_varint(out, *number);
            puts.encode(out);
        }

        Command::Discard(keys) => {
            put_u8(out, TAG_DISCARD);
            put_list(out, keys, |out, key| put_bytes(out, key));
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
    flags |= match write.action {
        Action::Put(_) => 0,
        Action::Delete => FLAG_DELETE,
        _ => FLAG_EXTENDED,
    };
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
    match &write.action {
        Action::Put(value) => put_bytes(out, value.as_bytes()),
        Action::Delete => {}
        Action::PutWithTtl(value, _) => {
            put_u8(out, ACTION_PUT_WITH_TTL);
            put_bytes(out, value.as_bytes());
        }
        Action::PutKeepingTtl(value) => {
            put_u8(out, ACTION_PUT_KEEPING_TTL);
            put_bytes(out, value.as_bytes());
        }
        Action::Renew(_) => put_u8(out, ACTION_RENEW),
        Action::Persist => put_u8(out, ACTION_PERSIST),
        Action::Increment(by, _, bounds) if bounds.is_set() => {
            put_u8(out, ACTION_BOUNDED_INCREMENT);
            put_u64(out, by.cast_unsigned());
            bounds.encode(out);
        }
        Action::Increment(by, ..) => {
            put_u8(out, ACTION_INCREMENT);
            put_u64(out, by.cast_unsigned());
        }
    }

    if write.action.is_extended() {
        put_varint(out, write.action.ttl().map_or(0, Ttl::millis));
    }
    if let Condition::RevisionIs(revision) = write.condition {
        put_varint(out, revision.0);
    }
    if let Some(stamp) = write.session {
        encode_stamp(stamp, out);
    }
}

fn decode(reader: &mut Reader) -> Result<Command, CodecError> {
    match reader.u8()? {
        TAG_WRITE => Ok(Command::Write(decode_write(reader)?)),
        TAG_TRANSACT => Ok(Command::Transact(Box::new(Transaction::decode(reader)?))),
        TAG_STEP => Ok(Command::Step(Box::new(Step::decode(reader)?))),

        TAG_TIME => Ok(Command::Time(LogTime(reader.varint()?))),
        TAG_EXPIRE => {
            let due = reader.unbounded_list(3, |reader| Ok((LogTime(reader.varint()?), decode_key(reader)?)))?;
            Ok(Command::Expire(due))
        }

        TAG_OPEN_SESSION => Ok(Command::OpenSession(UserId::NOBODY)),
        TAG_OPEN_OWNED => Ok(Command::OpenSession(UserId::decode(reader)?)),
        TAG_MARK => Ok(Command::Mark),
        TAG_DESCRIBE_NODE => Ok(Command::DescribeNode(NodeDescription::decode(reader)?)),
        TAG_RAISE_LEVEL => Ok(Command::RaiseLevel(Level::decode(reader)?)),
        TAG_GENERATION => {
            Generation::of(reader.varint()?).map(Command::BeginGeneration).ok_or(CodecError("a generation above 0"))
        }
        TAG_TRIM_SESSIONS => Ok(Command::TrimSessions(reader.varint()?)),
        TAG_TRIM_DELETIONS => {
            Ok(Command::TrimDeletions { horizon: Revision(reader.varint()?), is_off: reader.bool()? })
        }
        TAG_RECOVER => {
            let level = Level::decode(reader)?;
            let last = Position(reader.varint()?);
            let has_bump = level >= Level::RECOVERY_LEAPS;
            let bump = if has_bump { Some(Leap { floor: reader.varint()?, step: reader.varint()? }) } else { None };
            Ok(Command::Recover { level, last, bump })
        }

        TAG_SPLIT => Ok(Command::Split(Box::new(Split::decode(reader)?))),
        TAG_SETTLE => Ok(Command::Settle(ShardId(reader.varint()?))),
        TAG_DROP => Ok(Command::Drop(Box::new(DroppedChild::decode(reader)?))),

        TAG_NOTE => Ok(Command::Note(Box::new(NotesUpdate {
            notes: BackupNotes::decode(reader)?,
            floor: Revision(reader.varint()?),
        }))),
        TAG_RESTORE => Ok(Command::Restore(reader.varint()?, Box::new(Transaction::decode(reader)?))),

        TAG_DISCARD => {
            let count = reader.count(1)?;
            // Limit the preallocation: an encoded key can be a single byte, but takes far more in memory.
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

    // Reject flag combinations that `encode_write` never produces, so that each write has a single encoding.
    if flags > 127
        || flags & (FLAG_DELETE | FLAG_EXTENDED) == FLAG_DELETE | FLAG_EXTENDED
        || flags & (FLAG_SESSION | FLAG_USER) == FLAG_USER
        || (flags & FLAG_ABSENT != 0 && flags & FLAG_REVISION != 0)
    {
        return Err(CodecError("the flags of a write"));
    }

    let key = decode_key(reader)?;
    let action = match flags & (FLAG_DELETE | FLAG_EXTENDED) {
        0 => Action::Put(decode_value(reader)?),
        FLAG_DELETE => Action::Delete,
        _ => decode_extended(reader)?,
    };

    let condition = if flags & FLAG_ABSENT != 0 {
        Condition::Absent
    } else if flags & FLAG_REVISION != 0 {
        Condition::RevisionIs(Revision(reader.varint()?))
    } else {
        Condition::Always
    };
    let session = if flags & FLAG_SESSION != 0 { Some(decode_stamp(reader, flags & FLAG_USER != 0)?) } else { None };
    Ok(Write { key, action, condition, return_previous: flags & FLAG_PREVIOUS != 0, session })
}

fn decode_extended(reader: &mut Reader) -> Result<Action, CodecError> {
    let ttl = |reader: &mut Reader| Ttl::decode(reader)?.ok_or(CodecError("a time to live"));
    let no_ttl = |reader: &mut Reader, action| match Ttl::decode(reader)? {
        None => Ok(action),
        Some(_) => Err(CodecError("no time to live")),
    };
    match reader.u8()? {
        ACTION_PUT_KEEPING_TTL => decode_value(reader).and_then(|value| no_ttl(reader, Action::PutKeepingTtl(value))),
        ACTION_PERSIST => no_ttl(reader, Action::Persist),
        ACTION_PUT_WITH_TTL => Ok(Action::PutWithTtl(decode_value(reader)?, ttl(reader)?)),
        ACTION_RENEW => Ok(Action::Renew(ttl(reader)?)),
        ACTION_INCREMENT => Ok(Action::Increment(reader.u64()?.cast_signed(), Ttl::decode(reader)?, Bounds::NONE)),
        ACTION_BOUNDED_INCREMENT => {
            let by = reader.u64()?.cast_signed();
            let bounds = Some(Bounds::decode(reader)?).filter(|bounds| bounds.is_set());
            Ok(Action::Increment(by, Ttl::decode(reader)?, bounds.ok_or(CodecError("an increment with bounds"))?))
        }
        _ => Err(CodecError("a known action")),
    }
}
