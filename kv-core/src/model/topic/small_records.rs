//! The topic records for timers, retries, pins, deduplication ids and dead-letter reasons.
//!
//! Each record starts with its format and its topic's id. An import may leave behind records from an earlier topic with
//! the same name, and these are treated as absent.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    command::{Publication, REASON_BYTES_MAX},
    extra::put_number,
    offsets::number,
    records::{DEAD_MAX, open, read_u32_varint},
};
use crate::model::{
    codec::{CodecError, Decoded, Reader, put_bytes, put_map, put_u8, put_u32, put_u64},
    types::{Entry, Value},
};

/// A record whose encoding starts with a format tag and the id of its topic.
pub(crate) trait Record: Sized {
    /// The magic bytes at the start of the record, which identify its type and format version.
    const FORMAT: [u8; 4];

    fn encode_fields(&self, out: &mut Vec<u8>);

    fn decode_fields(reader: &mut Reader) -> Decoded<Self>;

    fn to_value(&self, topic_id: u64) -> Value {
        let mut out = Vec::with_capacity(32);
        put_u32(&mut out, u32::from_le_bytes(Self::FORMAT));
        put_u64(&mut out, topic_id);
        self.encode_fields(&mut out);
        Value::new(out).expect("the bounds of delayed messages and of reasons leave room for their records")
    }

    /// Decodes `entry`, and returns the topic id and the record.
    fn of_entry(entry: Entry) -> Decoded<(u64, Self)> {
        let mut reader = open(entry, u32::from_le_bytes(Self::FORMAT))?;
        let topic_id = reader.u64()?;
        let record = Self::decode_fields(&mut reader)?;
        reader.finish().map(|()| (topic_id, record))
    }
}

/// A scheduled redelivery of a message. It is stored in a timer or return queue instead of the consumer group's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retry {
    /// The id of the consumer group that the message will be redelivered to.
    pub group_id: u64,
    /// The offset of the message to redeliver.
    pub offset: u64,
    /// Number of times the message has been delivered so far.
    pub attempts: u32,
}

/// The payload of a topic timer: a delayed message or a retry. When a retry becomes due and moves to its consumer
/// group's queue, the queue entry stores the same payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Timer {
    /// A delayed message, which is published when the timer fires.
    Message(Value),
    /// A redelivery that becomes due when the timer fires.
    Retry(Retry),
}

impl Timer {
    /// Decodes a timer record, and returns the topic id and the timer.
    ///
    /// # Errors
    /// Fails if the entry is not a valid timer record.
    pub fn decode(entry: Entry) -> Decoded<(u64, Self)> {
        Self::of_entry(entry)
    }
}

impl Record for Timer {
    const FORMAT: [u8; 4] = *b"\xffTT1";

    fn encode_fields(&self, out: &mut Vec<u8>) {
        match self {
            Self::Message(message) => {
                put_u8(out, 1);
                out.extend_from_slice(message.as_bytes());
            }
            Self::Retry(retry) => {
                put_u8(out, 2);
                [retry.group_id, retry.offset, retry.attempts.into()].into_iter().for_each(|one| put_number(out, one));
            }
        }
    }

    fn decode_fields(reader: &mut Reader) -> Decoded<Self> {
        match reader.u8()? {
            1 => Ok(Self::Message(Value(reader.take(reader.remaining())?))),
            2 => Ok(Self::Retry(Retry {
                group_id: number(reader)?,
                offset: number(reader)?,
                attempts: read_u32_varint(reader)?,
            })),
            _ => Err(CodecError("a message or a retry")),
        }
    }
}

/// A reference count that keeps a message stored while retries of it are waiting in timers or return queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pin {
    /// Number of scheduled redeliveries of the message that are still waiting.
    pub retries: u64,
    /// The size of the message in bytes if it is parked, and otherwise `None`. At cluster feature level 4, a message
    /// that waits for a retry is *parked*: it stays stored, but is removed from the partition's list of offsets.
    pub parked_bytes: Option<u64>,
}

impl Pin {
    /// Decodes a message's retry reference count, and returns it along with the topic id.
    ///
    /// # Errors
    /// Fails if the entry is not a valid record of this type.
    pub fn decode(entry: Entry) -> Decoded<(u64, Self)> {
        Self::of_entry(entry)
    }
}

impl Record for Pin {
    const FORMAT: [u8; 4] = *b"\xffTP1";

    fn encode_fields(&self, out: &mut Vec<u8>) {
        put_number(out, self.retries);
        put_number(out, self.parked_bytes.map_or(0, |bytes| bytes + 1));
    }

    fn decode_fields(reader: &mut Reader) -> Decoded<Self> {
        Ok(Self { retries: number(reader)?, parked_bytes: number(reader)?.checked_sub(1) })
    }
}

/// Stores the result of a publish under its deduplication id, so that a duplicate publish can return the same result.
impl Record for Publication {
    const FORMAT: [u8; 4] = *b"\xffTI1";

    fn encode_fields(&self, out: &mut Vec<u8>) {
        put_number(out, self.offset);
        put_u8(out, self.is_delayed.into());
    }

    fn decode_fields(reader: &mut Reader) -> Decoded<Self> {
        Ok(Self { offset: number(reader)?, is_delayed: reader.bool()?, is_duplicate: true })
    }
}

/// The failure reasons of a consumer group's dead-lettered messages, by offset. No reason is recorded for a message
/// whose consumer crashed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterReasons(pub BTreeMap<u64, Bytes>);

impl DeadLetterReasons {
    /// Decodes a record of dead-letter reasons, and returns the topic id and the reasons.
    ///
    /// # Errors
    /// Fails if the entry is not a valid record of this type.
    pub fn decode(entry: Entry) -> Decoded<(u64, Self)> {
        Self::of_entry(entry)
    }
}

impl Record for DeadLetterReasons {
    const FORMAT: [u8; 4] = *b"\xffTF1";

    fn encode_fields(&self, out: &mut Vec<u8>) {
        put_map(out, &self.0, |out, offset, reason| {
            put_number(out, *offset);
            put_bytes(out, reason);
        });
    }

    fn decode_fields(reader: &mut Reader) -> Decoded<Self> {
        let reasons = reader.list(DEAD_MAX as usize, |reader| Ok((number(reader)?, reader.bytes()?)))?;
        if reasons.iter().any(|(_, reason)| reason.len() > REASON_BYTES_MAX) {
            return Err(CodecError("reasons within bounds"));
        }
        Ok(Self(reasons.into_iter().collect()))
    }
}
