//! The records of timers, retries, pins, deduplication ids and reasons.
//!
//! Each begins with its format and the id of its topic. An import may leave records of an earlier topic of the same
//! name, and those count as absent.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    command::{Publication, REASON_BYTES_MAX},
    extra::put_number,
    offsets::number,
    records::{DEAD_MAX, Decoded, open, read_u32_varint},
};
use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_u8, put_u32, put_u64, put_varint},
    types::{Entry, Value},
};

/// A record that names its topic.
pub(crate) trait Record: Sized {
    /// The first bytes: its kind, and the version of its format.
    const FORMAT: [u8; 4];

    fn put(&self, out: &mut Vec<u8>);

    fn take(reader: &mut Reader) -> Decoded<Self>;

    fn to_value(&self, topic_id: u64) -> Value {
        let mut out = Vec::with_capacity(32);
        put_u32(&mut out, u32::from_le_bytes(Self::FORMAT));
        put_u64(&mut out, topic_id);
        self.put(&mut out);
        Value::new(out).expect("the bounds of delayed messages and of reasons leave room for their records")
    }

    /// The id of its topic, and the record.
    fn of_entry(entry: Entry) -> Decoded<(u64, Self)> {
        let mut reader = open(entry, u32::from_le_bytes(Self::FORMAT))?;
        let topic_id = reader.u64()?;
        let record = Self::take(&mut reader)?;
        reader.finish().map(|()| (topic_id, record))
    }
}

/// A further attempt that waits outside its group's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retry {
    /// The id of the group.
    pub group_id: u64,
    /// The message.
    pub offset: u64,
    /// The number of its deliveries so far.
    pub attempts: u32,
}

/// The value of a timer. An entry of a return queue has that of the timer which it was.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Timer {
    /// A delayed message.
    Message(Value),
    /// A retry.
    Retry(Retry),
}

impl Timer {
    /// Reads a record, with the id of its topic.
    ///
    /// # Errors
    /// If it is none.
    pub fn decode(entry: Entry) -> Decoded<(u64, Self)> {
        Self::of_entry(entry)
    }
}

impl Record for Timer {
    const FORMAT: [u8; 4] = *b"\xffTT1";

    fn put(&self, out: &mut Vec<u8>) {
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

    fn take(reader: &mut Reader) -> Decoded<Self> {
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

/// Keeps a message for the retries that wait outside their groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pin {
    /// The number of those retries.
    pub retries: u64,
    /// The bytes of the message, if it is *parked*: its key is there, but level 4 has taken it off the list.
    pub parked_bytes: Option<u64>,
}

impl Pin {
    /// Reads a record, with the id of its topic.
    ///
    /// # Errors
    /// If it is none.
    pub fn decode(entry: Entry) -> Decoded<(u64, Self)> {
        Self::of_entry(entry)
    }
}

impl Record for Pin {
    const FORMAT: [u8; 4] = *b"\xffTP1";

    fn put(&self, out: &mut Vec<u8>) {
        put_number(out, self.retries);
        put_number(out, self.parked_bytes.map_or(0, |bytes| bytes + 1));
    }

    fn take(reader: &mut Reader) -> Decoded<Self> {
        Ok(Self { retries: number(reader)?, parked_bytes: number(reader)?.checked_sub(1) })
    }
}

/// The record of a deduplication id is the result that a repetition gets.
impl Record for Publication {
    const FORMAT: [u8; 4] = *b"\xffTI1";

    fn put(&self, out: &mut Vec<u8>) {
        put_number(out, self.offset);
        put_u8(out, self.is_delayed.into());
    }

    fn take(reader: &mut Reader) -> Decoded<Self> {
        Ok(Self { offset: number(reader)?, is_delayed: reader.bool()?, is_duplicate: true })
    }
}

/// The reasons for which messages are dead for a group, by their offsets. A message whose consumer crashed has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterReasons(pub BTreeMap<u64, Bytes>);

impl DeadLetterReasons {
    /// Reads a record, with the id of its topic.
    ///
    /// # Errors
    /// If it is none.
    pub fn decode(entry: Entry) -> Decoded<(u64, Self)> {
        Self::of_entry(entry)
    }
}

impl Record for DeadLetterReasons {
    const FORMAT: [u8; 4] = *b"\xffTF1";

    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.len() as u64);
        for (offset, reason) in &self.0 {
            put_number(out, *offset);
            put_bytes(out, reason);
        }
    }

    fn take(reader: &mut Reader) -> Decoded<Self> {
        let reasons = reader.list(DEAD_MAX as usize, |reader| Ok((number(reader)?, reader.bytes()?)))?;
        if reasons.iter().any(|(_, reason)| reason.len() > REASON_BYTES_MAX) {
            return Err(CodecError("reasons within bounds"));
        }
        Ok(Self(reasons.into_iter().collect()))
    }
}
