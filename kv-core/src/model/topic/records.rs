//! The head and consumer group records of a topic partition. Anyone with write permission on the topic can store
//! arbitrary bytes under these keys, so decoding validates every invariant that the topic logic relies on.

use super::{
    keys::Name,
    offsets::{Offsets, number},
};
use crate::model::{
    codec::{CodecError, Decoded, Reader, put_bytes, put_list, put_u8, put_u32, put_u64, put_varint},
    refusal::Refusal,
    types::{Entry, LogTime, Revision, Ttl},
};

/// Maximum number of consumer groups per topic. At the limit, a new group's first claim is rejected until another group
/// is removed.
pub const GROUPS_MAX: usize = 32;
/// Maximum number of unsettled deliveries per consumer group and partition. At the limit, other messages wait to be
/// delivered.
pub const PENDING_MAX: usize = 1_024;
/// Maximum number of dead-lettered messages per consumer group and partition. At the limit, messages that run out of
/// attempts are redelivered instead.
pub const DEAD_MAX: u64 = 1_024;

/// The magic bytes at the start of a head record, which identify the record type and format version.
const HEAD_FORMAT: u32 = u32::from_le_bytes(*b"\xffTH1");
const GROUP_FORMAT: u32 = u32::from_le_bytes(*b"\xffTG1");

/// The retention and delivery limits of a topic partition. A value of 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of messages in the partition.
    pub messages_max: u64,
    /// Maximum total size of the partition's messages, in bytes.
    pub bytes_max: u64,
    /// How long a message is retained before it expires.
    pub age_max: Option<Ttl>,
    /// Maximum number of times a message is delivered to a consumer group before it is dead-lettered for that group.
    pub attempts_max: u32,
    /// Whether a full partition drops its oldest messages to accept new ones. If false, new messages are rejected.
    pub drops_oldest: bool,
    /// Whether a message is deleted once all consumer groups have settled it.
    pub is_queue: bool,
}

impl Limits {
    /// Checks whether `messages` messages with a total size of `bytes` are within the limits.
    #[must_use]
    pub fn allow(&self, messages: u64, bytes: u64) -> bool {
        (self.messages_max == 0 || messages <= self.messages_max) && (self.bytes_max == 0 || bytes <= self.bytes_max)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.messages_max, self.bytes_max, self.age_max.map_or(0, Ttl::millis), self.attempts_max.into()]
        {
            put_varint(out, number);
        }
        out.extend([self.drops_oldest, self.is_queue].map(u8::from));
    }

    pub(super) fn decode(reader: &mut Reader) -> Decoded<Self> {
        Ok(Self {
            messages_max: reader.varint()?,
            bytes_max: reader.varint()?,
            age_max: Ttl::decode(reader)?,
            attempts_max: read_u32_varint(reader)?,
            drops_oldest: reader.bool()?,
            is_queue: reader.bool()?,
        })
    }
}

/// The main metadata record of a topic partition: its limits, stored offsets and consumer groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The topic's random id, which distinguishes it from earlier topics with the same name.
    pub topic_id: u64,
    /// The partition's retention and delivery limits.
    pub limits: Limits,
    /// The offset that the next message will get. Offsets start at 0.
    pub next: u64,
    /// Total size of the stored messages, in bytes.
    pub bytes: u64,
    /// Number of messages that were dropped because they expired or the partition was full.
    pub dropped: u64,
    /// Whether a cleanup sweep of the partition is pending, for example after a consumer group was removed. If the
    /// topic is a queue, the partition may then still store messages that every group is done with, which the sweep
    /// deletes.
    pub needs_sweep: bool,
    /// The offsets of the partition's stored messages. This omits offsets that were moved to overflow pages, and those
    /// that were removed while their message waits for a retry. [`Extra::parked`](super::Extra::parked) counts both
    /// kinds.
    pub stored: Offsets,
    /// The names of the partition's consumer groups.
    pub groups: Vec<Name>,
}

impl Head {
    /// Encodes the value to store under the partition's `head` key.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(96);
        put_u32(&mut out, HEAD_FORMAT);
        put_u64(&mut out, self.topic_id);
        self.limits.encode(&mut out);
        [self.next, self.bytes, self.dropped].into_iter().for_each(|number| put_varint(&mut out, number));
        put_u8(&mut out, self.needs_sweep.into());
        self.stored.encode(&mut out);
        put_list(&mut out, &self.groups, put_name);
        out
    }

    /// Decodes a partition's head record.
    ///
    /// # Errors
    /// Fails if the entry is not a valid head record.
    pub fn decode(entry: Entry) -> Decoded<Self> {
        let mut reader = open(entry, HEAD_FORMAT)?;
        let topic_id = reader.u64()?;
        let limits = Limits::decode(&mut reader)?;
        let next = number(&mut reader)?;
        let bytes = number(&mut reader)?;
        let dropped = number(&mut reader)?;
        let needs_sweep = reader.bool()?;
        let stored = Offsets::decode(&mut reader, next)?;
        let groups = reader.list(GROUPS_MAX, name)?;
        reader.finish().map(|()| Self { topic_id, limits, next, bytes, dropped, needs_sweep, stored, groups })
    }
}

/// The progress of a consumer group in one partition. An offset below `next` is *settled* if it is neither pending nor
/// dead-lettered.
///
/// A message that is waiting for a retry timer counts as settled in this record. A separate [reference
/// count](super::Pin) keeps that message from being deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The group's read position. No message at or above this offset has been delivered.
    pub next: u64,
    /// The group's unsettled deliveries, sorted by offset.
    pub pending: Vec<PendingDelivery>,
    /// The offsets of the dead-lettered messages, which have exhausted their delivery attempts.
    pub dead: Offsets,
}

/// A message delivery that the consumer group has not settled yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingDelivery {
    /// The offset of the delivered message.
    pub offset: u64,
    /// The token of the consumer's claim on this message, or 0 if no consumer has claimed it.
    pub token: u64,
    /// The time at which the message can be claimed again.
    pub due: LogTime,
    /// Number of times the message has been delivered.
    pub attempts: u32,
}

impl PendingDelivery {
    /// Checks whether a consumer holds the delivery and its visibility timeout has not expired.
    pub(crate) fn is_running(&self, now: LogTime) -> bool {
        self.token != 0 && self.due > now
    }

    /// Checks whether this is a placeholder rather than a real delivery.
    ///
    /// If a consumer group on an ordered partition is rewound while a message is being processed, a placeholder takes
    /// over that delivery's claim token and deadline. It keeps the group from receiving another message in the
    /// meantime.
    pub(crate) fn is_placeholder(&self) -> bool {
        self.token != 0 && self.attempts == 0
    }

    /// Checks whether the message is due for redelivery for a reason other than a failed attempt: its consumer released
    /// it, an operator revived it, or a restore invalidated its claim.
    pub(crate) fn is_untried(&self) -> bool {
        self.due == LogTime(0)
    }
}

impl Group {
    /// Checks whether the group has settled `offset`, meaning that it is below `next` and neither pending nor
    /// dead-lettered.
    #[must_use]
    pub fn has_settled(&self, offset: u64) -> bool {
        offset < self.next && self.find(offset).is_err() && !self.dead.contains(offset)
    }

    /// Binary-searches the pending deliveries for `offset`. Returns its index, or the insertion point as an error.
    pub(crate) fn find(&self, offset: u64) -> Result<usize, usize> {
        self.pending.binary_search_by_key(&offset, |pending| pending.offset)
    }

    /// Inserts a pending delivery, replacing any existing one with the same offset.
    pub(crate) fn set(&mut self, pending: PendingDelivery) {
        match self.find(pending.offset) {
            Ok(at) => self.pending[at] = pending,
            Err(at) => self.pending.insert(at, pending),
        }
    }

    /// Returns the index of the pending delivery at `offset`. Fails with `Refusal::Late` unless that delivery is still
    /// claimed with `token`.
    pub(crate) fn find_held(&self, offset: u64, token: u64) -> Result<usize, Refusal> {
        let at = self.find(offset).map_err(|_| Refusal::Late)?;
        let pending = &self.pending[at];
        if token == 0 || pending.token != token { Err(Refusal::Late) } else { Ok(at) }
    }

    /// Returns the number of pending deliveries that can be claimed at `now`.
    pub(crate) fn count_due(&self, now: LogTime) -> usize {
        self.pending.iter().filter(|pending| pending.due <= now).count()
    }

    /// Returns an upper bound on the number of pending deliveries in an encoded group record, without decoding it.
    pub(crate) fn pending_at_most(entry: &Entry) -> usize {
        entry.value.as_bytes().len() / PENDING_BYTES
    }

    /// Encodes the group record, which will be written at `revision`. Pending deliveries use a fixed-width encoding,
    /// because every consumer command reads and rewrites all of them.
    pub(crate) fn encode(&self, revision: Revision) -> Vec<u8> {
        let mut out = Vec::with_capacity(48 + PENDING_BYTES * self.pending.len());
        put_u32(&mut out, GROUP_FORMAT);
        put_varint(&mut out, revision.0);
        put_varint(&mut out, self.next);
        self.dead.encode(&mut out);
        for pending in &self.pending {
            let numbers = [pending.offset, pending.token, pending.due.0, pending.attempts.into()];
            out.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        }
        out
    }

    /// Decodes a consumer group record.
    ///
    /// If the revision stored in the record differs from the entry's revision, the record was restored or imported, and
    /// its timestamps come from a different clock. In that case, all pending deliveries are decoded as unclaimed and
    /// immediately due.
    ///
    /// # Errors
    /// Fails if the entry is not a valid group record.
    pub fn decode(entry: Entry) -> Decoded<Self> {
        let revision = entry.revision;
        let mut reader = open(entry, GROUP_FORMAT)?;
        let is_copy = reader.varint()? != revision.0;
        let next = number(&mut reader)?;
        let dead = Offsets::decode(&mut reader, next)?;

        let rest = reader.rest();
        let delivery = |numbers: &[[u8; 8]; 4]| {
            let [offset, token, due, attempts] = numbers.map(u64::from_le_bytes);
            let (token, due) = if is_copy { (0, 0) } else { (token, due) };
            PendingDelivery { offset, token, due: LogTime(due), attempts: u32::try_from(attempts).unwrap_or(u32::MAX) }
        };
        let pending: Vec<_> = rest.as_chunks().0.as_chunks().0.iter().take(PENDING_MAX).map(delivery).collect();

        let is_sound = rest.len() == PENDING_BYTES * pending.len()
            && dead.count() <= DEAD_MAX
            && pending.is_sorted_by(|one, other| one.offset < other.offset)
            && pending.last().is_none_or(|last| last.offset < next)
            && (dead.first().is_none() || !pending.iter().any(|pending| dead.contains(pending.offset)));
        if is_sound { Ok(Self { next, pending, dead }) } else { Err(CodecError("a group within bounds")) }
    }
}

const PENDING_BYTES: usize = 32;

pub(super) fn open(entry: Entry, format: u32) -> Decoded<Reader> {
    let mut reader = Reader::new(entry.value.0);
    if reader.u32()? == format { Ok(reader) } else { Err(CodecError("a record of a topic")) }
}

pub(super) fn read_u32_varint(reader: &mut Reader) -> Decoded<u32> {
    u32::try_from(reader.varint()?).map_err(|_| CodecError("a number of 32 bits"))
}

pub(super) fn put_name(out: &mut Vec<u8>, name: &Name) {
    put_bytes(out, name.as_str().as_bytes());
}

pub(super) fn name(reader: &mut Reader) -> Decoded<Name> {
    Name::new(reader.bytes()?).map_err(|_| CodecError("the name of a group"))
}
