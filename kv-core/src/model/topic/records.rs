//! The records of a partition's head and of its groups. Anybody who may write the topic can put other bytes there, so
//! decoding checks all that the rules rely on.

use super::{
    keys::Name,
    offsets::{Offsets, number},
};
use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_list, put_u8, put_u32, put_u64, put_varint},
    refusal::Refusal,
    types::{Entry, LogTime, Revision, Ttl},
};

/// Most groups of a topic. The first claim of another one is refused, until one is removed.
pub const GROUPS_MAX: usize = 32;
/// Most deliveries of a group in one partition that are not settled. Further messages wait.
pub const PENDING_MAX: usize = 1_024;
/// Most dead messages of a group in one partition. Further ones are delivered again.
pub const DEAD_MAX: u64 = 1_024;

/// The first bytes of each record: its kind, and the version of its format.
const HEAD_FORMAT: u32 = u32::from_le_bytes(*b"\xffTH1");
const GROUP_FORMAT: u32 = u32::from_le_bytes(*b"\xffTG1");

pub(super) type Decoded<T> = Result<T, CodecError>;

/// The limits of one partition. 0 stands for no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Most messages.
    pub messages_max: u64,
    /// Most bytes of them.
    pub bytes_max: u64,
    /// The time to live of a message.
    pub age_max: Option<Ttl>,
    /// A message is dead for a group after so many deliveries.
    pub attempts_max: u32,
    /// Whether new messages push the oldest out at a limit. Otherwise they are refused.
    pub drops_oldest: bool,
    /// Whether a message is deleted once all groups have settled it.
    pub is_queue: bool,
}

impl Limits {
    /// Whether so many messages of so many bytes are within them.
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

/// The head of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The topic's random id, which tells it from an earlier one of its name.
    pub topic_id: u64,
    /// The limits.
    pub limits: Limits,
    /// The offset of the next message; the first has 0.
    pub next: u64,
    /// Bytes of the stored messages.
    pub bytes: u64,
    /// The number of messages that were dropped by age or limit.
    pub dropped: u64,
    /// Whether a queue may store messages that all groups have settled, as after the removal of a group.
    pub needs_sweep: bool,
    /// The offsets of the stored messages, except those that [`Extra::parked`](super::Extra::parked) counts.
    pub stored: Offsets,
    /// The groups.
    pub groups: Vec<Name>,
}

impl Head {
    /// Its record.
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

    /// Reads a record.
    ///
    /// # Errors
    /// If it is none.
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

/// The progress of a group in one partition. It has *settled* each offset below `next` that is neither pending nor dead.
///
/// A retry that waits in a timer counts as settled here. Its [pin](super::Pin) keeps the message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// No offset from here on was delivered.
    pub next: u64,
    /// The deliveries that are not settled, ascending by offset.
    pub pending: Vec<PendingDelivery>,
    /// The offsets that have used up their attempts.
    pub dead: Offsets,
}

/// A delivery that is not settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingDelivery {
    /// The message.
    pub offset: u64,
    /// The token of the claim that holds it; 0 if none does.
    pub token: u64,
    /// The next claim may take it from then on.
    pub due: LogTime,
    /// The number of its deliveries.
    pub attempts: u32,
}

impl PendingDelivery {
    /// Whether a consumer has it, and its visibility time lasts.
    pub(crate) fn is_running(&self, now: LogTime) -> bool {
        self.token != 0 && self.due > now
    }

    /// Whether it only keeps an ordered partition waiting for a delivery that has begun before a rewind. It has that
    /// delivery's token and time.
    pub(crate) fn is_placeholder(&self) -> bool {
        self.token != 0 && self.attempts == 0
    }

    /// Whether it is due through no fault of its own: it was released, revived by an operator, or voided by a restore.
    pub(crate) fn is_untried(&self) -> bool {
        self.due == LogTime(0)
    }
}

impl Group {
    /// Whether the group is done with this offset.
    #[must_use]
    pub fn has_settled(&self, offset: u64) -> bool {
        offset < self.next && self.find(offset).is_err() && !self.dead.contains(offset)
    }

    /// The place of an offset among the pending ones.
    pub(crate) fn find(&self, offset: u64) -> Result<usize, usize> {
        self.pending.binary_search_by_key(&offset, |pending| pending.offset)
    }

    /// Adds a pending delivery, or replaces the one of its offset.
    pub(crate) fn set(&mut self, pending: PendingDelivery) {
        match self.find(pending.offset) {
            Ok(at) => self.pending[at] = pending,
            Err(at) => self.pending.insert(at, pending),
        }
    }

    /// The place of the delivery that this token holds.
    pub(crate) fn find_held(&self, offset: u64, token: u64) -> Result<usize, Refusal> {
        let at = self.find(offset).map_err(|_| Refusal::Late)?;
        let pending = &self.pending[at];
        if token == 0 || pending.token != token { Err(Refusal::Late) } else { Ok(at) }
    }

    /// The number of pending deliveries that a claim may take.
    pub(crate) fn count_due(&self, now: LogTime) -> usize {
        self.pending.iter().filter(|pending| pending.due <= now).count()
    }

    /// A bound on the pending deliveries of a record, which costs no decoding.
    pub(crate) fn pending_at_most(entry: &Entry) -> usize {
        entry.value.as_bytes().len() / PENDING_BYTES
    }

    /// Its record, which will be written at this revision. Pending deliveries have a fixed width, because each command
    /// of a consumer reads and writes them all.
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

    /// Reads a record. One that was written at another revision than it says was restored or imported: its times are
    /// those of another clock, so all its deliveries are void and due.
    ///
    /// # Errors
    /// If it is no record.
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
