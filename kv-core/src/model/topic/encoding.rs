//! The encoding of topic commands in the Raft log, and of their results as cached in sessions.

use super::{
    command::{
        Claimed, Failure, OFFSETS_MAX, Publication, Publishing, Settlement, TopicAction, TopicCommand, TopicResult,
        Verdict,
    },
    extra::Tuning,
    keys::{Partition, Slot},
    records::{Limits, name, put_name, read_u32_varint},
};
use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_list, put_u8, put_u32, put_u64, put_varint},
    types::{Revision, Ttl, Value},
};

impl TopicCommand {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.partition.head().as_bytes());
        put_u64(out, self.topic_id);
        put_u8(out, tag_of(&self.action));
        self.action.group().into_iter().for_each(|group| put_name(out, group));

        match &self.action {
            TopicAction::Append(messages) => put_messages(out, messages),
            TopicAction::Publish(Publishing { messages, delay, id }) => {
                put_messages(out, messages);
                put_varint(out, delay.map_or(0, Ttl::millis));
                put_bytes(out, id.as_deref().unwrap_or_default());
            }
            TopicAction::Claim { count, visibility, .. } => {
                put_varint(out, (*count).into());
                put_varint(out, visibility.millis());
            }
            TopicAction::Ack(_, settlements) => put_list(out, settlements, put_settlement),
            TopicAction::Fail(_, deliveries, failure) => {
                put_list(out, deliveries, |out, (offset, token)| {
                    put_varint(out, *offset);
                    put_u64(out, *token);
                });
                put_varint(out, failure.pause.map_or(0, Ttl::millis));
                put_u8(out, failure.is_final.into());
                put_bytes(out, &failure.reason);
            }
            TopicAction::RetryDead(_, offsets) | TopicAction::DiscardDead(_, offsets) => {
                put_list(out, offsets, |out, offset| put_varint(out, *offset));
            }
            TopicAction::Configure(limits) => limits.encode(out),
            TopicAction::Tune(tuning) => tuning.encode(out),
            TopicAction::Rewind(_, offset) | TopicAction::Skip(_, offset) | TopicAction::Purge(offset) => {
                put_varint(out, *offset)
            }
            TopicAction::Cancel { end, slots } => {
                put_varint(out, *end);
                put_list(out, slots, put_slot);
            }
            TopicAction::RemoveGroup(_) | TopicAction::Sweep | TopicAction::Close => {}
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let partition = Partition::of_head(reader.bytes()?).ok_or(CodecError("the head of a partition"))?;
        let topic_id = reader.u64()?;

        let action = match reader.u8()? {
            1 => TopicAction::Append(messages(reader)?),
            2 => {
                TopicAction::Claim { group: name(reader)?, count: read_u32_varint(reader)?, visibility: time(reader)? }
            }
            3 => TopicAction::Ack(name(reader)?, reader.list(OFFSETS_MAX, settlement)?),
            4 => TopicAction::RetryDead(name(reader)?, reader.list(OFFSETS_MAX, Reader::varint)?),
            5 => TopicAction::DiscardDead(name(reader)?, reader.list(OFFSETS_MAX, Reader::varint)?),
            6 => TopicAction::RemoveGroup(name(reader)?),
            7 => TopicAction::Configure(Limits::decode(reader)?),
            8 => TopicAction::Close,
            9 => TopicAction::Sweep,
            10 => TopicAction::Publish(Publishing {
                messages: messages(reader)?,
                delay: Ttl::decode(reader)?,
                id: Some(reader.bytes()?).filter(|id| !id.is_empty()),
            }),
            11 => TopicAction::Fail(
                name(reader)?,
                reader.list(OFFSETS_MAX, |reader| Ok((reader.varint()?, reader.u64()?)))?,
                Failure { pause: Ttl::decode(reader)?, is_final: reader.bool()?, reason: reader.bytes()? },
            ),
            12 => TopicAction::Tune(Tuning::decode(reader)?),
            13 => TopicAction::Rewind(name(reader)?, reader.varint()?),
            14 => TopicAction::Purge(reader.varint()?),
            15 => TopicAction::Cancel { end: reader.varint()?, slots: reader.list(OFFSETS_MAX, slot)? },
            16 => TopicAction::Skip(name(reader)?, reader.varint()?),
            _ => return Err(CodecError("a known command on a topic")),
        };

        let command = Self { partition, topic_id, action };
        command.check().map(|()| command).map_err(|_| CodecError("a command on a topic within bounds"))
    }
}

fn tag_of(action: &TopicAction) -> u8 {
    match action {
        TopicAction::Append(_) => 1,
        TopicAction::Claim { .. } => 2,
        TopicAction::Ack(..) => 3,
        TopicAction::RetryDead(..) => 4,
        TopicAction::DiscardDead(..) => 5,
        TopicAction::RemoveGroup(_) => 6,
        TopicAction::Configure(_) => 7,
        TopicAction::Close => 8,
        TopicAction::Sweep => 9,
        TopicAction::Publish(_) => 10,
        TopicAction::Fail(..) => 11,
        TopicAction::Tune(_) => 12,
        TopicAction::Rewind(..) => 13,
        TopicAction::Purge(_) => 14,
        TopicAction::Cancel { .. } => 15,
        TopicAction::Skip(..) => 16,
    }
}

fn put_messages(out: &mut Vec<u8>, messages: &[Value]) {
    put_list(out, messages, |out, message| put_bytes(out, message.as_bytes()));
}

fn messages(reader: &mut Reader) -> Result<Vec<Value>, CodecError> {
    reader.list(OFFSETS_MAX, |reader| Value::new(reader.bytes()?).map_err(|_| CodecError("a message within bounds")))
}

fn put_slot(out: &mut Vec<u8>, slot: &Slot) {
    let (tag, numbers) = match *slot {
        Slot::Timer { number, bytes } => (1, [number, bytes]),
        Slot::Return { group_id, position } => (2, [group_id, position]),
    };
    put_u8(out, tag);
    numbers.into_iter().for_each(|number| put_varint(out, number));
}

fn slot(reader: &mut Reader) -> Result<Slot, CodecError> {
    match reader.u8()? {
        1 => Ok(Slot::Timer { number: reader.varint()?, bytes: reader.varint()? }),
        2 => Ok(Slot::Return { group_id: reader.varint()?, position: reader.varint()? }),
        _ => Err(CodecError("a timer, or an entry of a return queue")),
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
    let offset = reader.varint()?;
    let token = reader.u64()?;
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
    /// Returns the result's encoded size in bytes. Its numbers are encoded at a fixed width, like those of all outcomes
    /// that are cached in client sessions.
    #[must_use]
    pub fn bytes(&self) -> usize {
        1 + match self {
            Self::Appended(_) => 8,
            Self::Published(_) => 8 + 1 + 1,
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
            Self::Published(publication) => {
                put_u8(out, 4);
                put_u64(out, publication.offset);
                out.extend([publication.is_delayed, publication.is_duplicate].map(u8::from));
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
            4 => Self::Published(Publication {
                offset: reader.u64()?,
                is_delayed: reader.bool()?,
                is_duplicate: reader.bool()?,
            }),
            _ => return Err(CodecError("a known result of a command on a topic")),
        })
    }
}
