//! The commands on a partition and their results, with their encodings.

use super::{
    keys::{Name, Partition},
    records::{Limits, name, put_name, small},
};
use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_list, put_u8, put_u32, put_u64, put_varint},
    error::Error,
    types::{Revision, Ttl, Value},
};

/// Most offsets that a command names or hands out; more are refused. It also deletes at most so many old messages.
pub const OFFSETS_MAX: usize = 128;

/// A command on one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicCommand {
    /// The partition.
    pub partition: Partition,
    /// The id that the topic must have; 0 for any.
    pub topic_id: u64,
    /// The action.
    pub action: TopicAction,
}

/// The action of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicAction {
    /// Stores all these messages at the next offsets, or none.
    Append(Vec<Value>),
    /// Hands out messages: first those that are due again, then new ones. It adds the group if that is new.
    Claim {
        /// The group.
        group: Name,
        /// Most messages; 0 only adds the group.
        count: u32,
        /// No other claim gets them for so long.
        visibility: Ttl,
    },
    /// Ends or extends all these deliveries of a group, or none.
    Ack(Name, Vec<Settlement>),
    /// Gives those of these offsets that are dead for a group new attempts, as far as it has room for pending ones.
    RetryDead(Name, Vec<u64>),
    /// Settles those of these offsets that are dead for a group.
    DiscardDead(Name, Vec<u64>),
    /// Removes a group, if it is there. A queue then deletes the messages that only this group has kept.
    RemoveGroup(Name),
    /// Sets the limits. Stored messages keep their time to live.
    Configure(Limits),
    /// Only goes on deleting settled messages, as every command does first.
    Sweep,
    /// Deletes the head, after which every command is refused. The client deletes the other keys.
    Close,
}

/// A consumer's word on one delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settlement {
    /// The message.
    pub offset: u64,
    /// The token of the claim that delivered it.
    pub token: u64,
    /// The fate of the delivery.
    pub verdict: Verdict,
}

/// The fate of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The group has settled the message.
    Done,
    /// The delivery has failed. The next one may begin after this time.
    RetryAfter(Ttl),
    /// The consumer keeps it for this time from now.
    Extend(Ttl),
    /// The consumer has not tried. The message is due at once, and the delivery counts as no attempt.
    Release,
}

/// The result of a command that was done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicResult {
    /// The offset of the first message.
    Appended(u64),
    /// The deliveries, perhaps none.
    Claimed(Box<Claimed>),
    /// Of all other actions.
    Done {
        /// The number of deliveries, dead messages or groups that it has changed.
        count: u32,
        /// Whether the queue has more settled messages to delete. Any further command goes on with that.
        needs_sweep: bool,
    },
}

/// The deliveries of one claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claimed {
    /// Names them in an `Ack`. It is never 0.
    pub token: u64,
    /// The messages were written before this revision. A later one is of another topic with the same name.
    pub revision: Revision,
    /// Each offset, with the number of its deliveries including this one.
    pub deliveries: Vec<(u64, u32)>,
    /// Whether another claim would get something.
    pub has_more: bool,
}

impl TopicAction {
    /// The group that it is about.
    #[must_use]
    pub fn group(&self) -> Option<&Name> {
        match self {
            Self::Claim { group, .. }
            | Self::Ack(group, _)
            | Self::RetryDead(group, _)
            | Self::DiscardDead(group, _)
            | Self::RemoveGroup(group) => Some(group),
            Self::Append(_) | Self::Configure(_) | Self::Sweep | Self::Close => None,
        }
    }

    /// The number of messages that it brings, names or asks for.
    #[must_use]
    pub fn count(&self) -> usize {
        match self {
            Self::Append(messages) => messages.len(),
            Self::Claim { count, .. } => *count as usize,
            Self::Ack(_, settlements) => settlements.len(),
            Self::RetryDead(_, offsets) | Self::DiscardDead(_, offsets) => offsets.len(),
            Self::RemoveGroup(_) | Self::Configure(_) | Self::Sweep | Self::Close => 0,
        }
    }

    /// Bytes of the messages that it brings.
    #[must_use]
    pub fn message_bytes(&self) -> usize {
        if let Self::Append(messages) = self { messages.iter().map(|one| one.as_bytes().len()).sum() } else { 0 }
    }
}

impl TopicCommand {
    /// An estimate of its encoded bytes beside the key of the head. It is never too low.
    #[must_use]
    pub fn bytes_about(&self) -> usize {
        let group = self.action.group().map_or(0, |group| group.as_str().len());
        64 + group + 32 * self.action.count() + self.action.message_bytes()
    }

    /// Checks everything that does not depend on the state.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.action.count() > OFFSETS_MAX {
            return Err(Error::invalid(format!("a command on a topic has at most {OFFSETS_MAX} messages; divide it")));
        }
        Ok(())
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.partition.head().as_bytes());
        put_u64(out, self.topic_id);
        put_u8(
            out,
            match self.action {
                TopicAction::Append(_) => 1,
                TopicAction::Claim { .. } => 2,
                TopicAction::Ack(..) => 3,
                TopicAction::RetryDead(..) => 4,
                TopicAction::DiscardDead(..) => 5,
                TopicAction::RemoveGroup(_) => 6,
                TopicAction::Configure(_) => 7,
                TopicAction::Close => 8,
                TopicAction::Sweep => 9,
            },
        );
        self.action.group().into_iter().for_each(|group| put_name(out, group));
        match &self.action {
            TopicAction::Append(messages) => put_list(out, messages, |out, message| put_bytes(out, message.as_bytes())),
            TopicAction::Claim { count, visibility, .. } => {
                put_varint(out, (*count).into());
                put_varint(out, visibility.millis());
            }
            TopicAction::Ack(_, settlements) => put_list(out, settlements, put_settlement),
            TopicAction::RetryDead(_, offsets) | TopicAction::DiscardDead(_, offsets) => {
                put_list(out, offsets, |out, offset| put_varint(out, *offset));
            }
            TopicAction::Configure(limits) => limits.encode(out),
            TopicAction::RemoveGroup(_) | TopicAction::Sweep | TopicAction::Close => {}
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let partition = Partition::of_head(reader.bytes()?).ok_or(CodecError("the head of a partition"))?;
        let message =
            |reader: &mut Reader| Value::new(reader.bytes()?).map_err(|_| CodecError("a message within bounds"));
        let topic_id = reader.u64()?;
        let action = match reader.u8()? {
            1 => TopicAction::Append(reader.list(OFFSETS_MAX, message)?),
            2 => TopicAction::Claim { group: name(reader)?, count: small(reader)?, visibility: time(reader)? },
            3 => TopicAction::Ack(name(reader)?, reader.list(OFFSETS_MAX, settlement)?),
            4 => TopicAction::RetryDead(name(reader)?, reader.list(OFFSETS_MAX, Reader::varint)?),
            5 => TopicAction::DiscardDead(name(reader)?, reader.list(OFFSETS_MAX, Reader::varint)?),
            6 => TopicAction::RemoveGroup(name(reader)?),
            7 => TopicAction::Configure(Limits::decode(reader)?),
            8 => TopicAction::Close,
            9 => TopicAction::Sweep,
            _ => return Err(CodecError("a known command on a topic")),
        };
        let command = Self { partition, topic_id, action };
        command.check().map(|()| command).map_err(|_| CodecError("at most 128 offsets"))
    }
}

fn time(reader: &mut Reader) -> Result<Ttl, CodecError> {
    Ttl::decode(reader)?.ok_or(CodecError("a time above 0"))
}

fn put_settlement(out: &mut Vec<u8>, settlement: &Settlement) {
    put_varint(out, settlement.offset);
    put_u64(out, settlement.token);
    let (tag, time) = match settlement.verdict {
        Verdict::Done => (1, None),
        Verdict::Release => (4, None),
        Verdict::RetryAfter(time) => (2, Some(time)),
        Verdict::Extend(time) => (3, Some(time)),
    };
    put_u8(out, tag);
    time.into_iter().for_each(|time| put_varint(out, time.millis()));
}

fn settlement(reader: &mut Reader) -> Result<Settlement, CodecError> {
    let (offset, token) = (reader.varint()?, reader.u64()?);
    let verdict = match reader.u8()? {
        1 => Verdict::Done,
        2 => Verdict::RetryAfter(time(reader)?),
        3 => Verdict::Extend(time(reader)?),
        4 => Verdict::Release,
        _ => return Err(CodecError("a known verdict")),
    };
    Ok(Settlement { offset, token, verdict })
}

impl TopicResult {
    /// Its encoded bytes. All numbers have fixed widths, as in every outcome that a session remembers.
    #[must_use]
    pub fn bytes(&self) -> usize {
        1 + match self {
            Self::Appended(_) => 8,
            Self::Claimed(claimed) => 8 + 8 + 1 + 1 + 12 * claimed.deliveries.len(),
            Self::Done { .. } => 4 + 1,
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Appended(first) => {
                put_u8(out, 1);
                put_u64(out, *first);
            }
            Self::Claimed(claimed) => {
                put_u8(out, 2);
                put_u64(out, claimed.token);
                put_u64(out, claimed.revision.0);
                put_u8(out, claimed.has_more.into());
                put_u8(out, u8::try_from(claimed.deliveries.len()).expect("a claim has at most 128 deliveries"));
                for (offset, attempts) in &claimed.deliveries {
                    put_u64(out, *offset);
                    put_u32(out, *attempts);
                }
            }
            Self::Done { count, needs_sweep } => {
                put_u8(out, 3);
                put_u32(out, *count);
                put_u8(out, (*needs_sweep).into());
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        Ok(match reader.u8()? {
            1 => Self::Appended(reader.u64()?),
            2 => Self::Claimed(Box::new(Claimed {
                token: reader.u64()?,
                revision: Revision(reader.u64()?),
                has_more: reader.bool()?,
                deliveries: (0..reader.u8()?).map(|_| Ok((reader.u64()?, reader.u32()?))).collect::<Result<_, _>>()?,
            })),
            3 => Self::Done { count: reader.u32()?, needs_sweep: reader.bool()? },
            _ => return Err(CodecError("a known result of a command on a topic")),
        })
    }
}
