//! The record beside a partition's head: the options that level 4 adds, and the counts of all that waits in keys of
//! its own. A partition that has never needed it has none.

use std::ops::Range;

use super::{
    keys::{Name, Slot},
    offsets::{NUMBER_MAX, number},
    records::{Decoded, GROUPS_MAX, name, open, put_name},
};
use crate::model::{
    codec::{CodecError, Reader, put_list, put_u8, put_u32, put_u64, put_varint},
    error::Error,
    types::{Entry, Ttl},
};

const EXTRA_FORMAT: u32 = u32::from_le_bytes(*b"\xffTX1");
/// The longest window of deduplication; a longer one is refused.
const DEDUP_MILLIS_MAX: u64 = 24 * 3_600 * 1_000;
/// Most return queues of removed groups. Each command drains the newest, faster than groups can fill others.
const RETIRED_MAX: usize = 1_024;

/// The options of a topic that can change, beside its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// The pause after the first failed attempt. It doubles with each further one.
    pub backoff_min: Ttl,
    /// The longest such pause.
    pub backoff_max: Ttl,
    /// The time for which a partition remembers a deduplication id.
    pub dedup_window: Ttl,
}

impl Default for Tuning {
    fn default() -> Self {
        let backoff = Ttl::clamped(10_000);
        Self { backoff_min: backoff, backoff_max: backoff, dedup_window: Ttl::clamped(5 * 60_000) }
    }
}

impl Tuning {
    /// Checks its bounds.
    ///
    /// # Errors
    /// `Invalid` if it is out of them.
    pub fn check(&self) -> Result<(), Error> {
        if self.backoff_min.millis() > self.backoff_max.millis() {
            return Err(Error::invalid("the first pause of a backoff must not be longer than its longest"));
        }
        if self.dedup_window.millis() > DEDUP_MILLIS_MAX {
            return Err(Error::invalid("the window of deduplication is at most one day"));
        }
        Ok(())
    }

    /// The pause after so many failed attempts.
    #[must_use]
    pub fn backoff(&self, attempts: u32) -> Ttl {
        let factor = 2_u64.saturating_pow(attempts.saturating_sub(1));
        Ttl::clamped(self.backoff_min.millis().saturating_mul(factor).min(self.backoff_max.millis()))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for time in [self.backoff_min, self.backoff_max, self.dedup_window] {
            put_varint(out, time.millis());
        }
    }

    pub(super) fn decode(reader: &mut Reader) -> Decoded<Self> {
        let mut time = || Ttl::decode(reader)?.ok_or(CodecError("a time above 0"));
        let tuning = Self { backoff_min: time()?, backoff_max: time()?, dedup_window: time()? };
        tuning.check().map(|()| tuning).map_err(|_| CodecError("options within bounds"))
    }
}

/// A number of messages, with their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageTotals {
    /// The messages.
    pub count: u64,
    /// Their bytes.
    pub bytes: u64,
}

impl MessageTotals {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self { count: self.count.saturating_add(other.count), bytes: self.bytes.saturating_add(other.bytes) }
    }

    pub(crate) fn add(&mut self, bytes: u64) {
        *self = self.plus(Self { count: 1, bytes });
    }

    pub(crate) fn remove(&mut self, bytes: u64) {
        self.count = self.count.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

/// The retries of one group that are due, and wait for a place among its pending deliveries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReturnQueue {
    /// The id of the group. A group that is removed and added again gets another.
    pub group_id: u64,
    /// The positions of its entries. A purge may leave gaps.
    pub positions: Range<u64>,
}

impl ReturnQueue {
    /// The number of its positions.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.positions.end - self.positions.start
    }

    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> + use<> {
        let group_id = self.group_id;
        self.positions.clone().map(move |position| Slot::Return { group_id, position })
    }

    pub(crate) fn pop(&mut self) -> Option<Slot> {
        self.positions.next().map(|position| Slot::Return { group_id: self.group_id, position })
    }

    pub(crate) fn push(&mut self) -> Slot {
        self.positions.end += 1;
        Slot::Return { group_id: self.group_id, position: self.positions.end - 1 }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        [self.group_id, self.positions.start, self.count()].into_iter().for_each(|number| put_number(out, number));
    }

    fn decode(reader: &mut Reader) -> Decoded<Self> {
        let group_id = number(reader)?;
        let start = number(reader)?;
        Ok(Self { group_id, positions: start..start + number(reader)? })
    }
}

/// The state of a group that its own record has no room for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupExtra {
    /// The group.
    pub name: Name,
    /// Whether a new message goes first the next time that it competes with a retry.
    pub new_goes_first: bool,
    /// The number of its retries in timers and in its return queue.
    pub retries: u64,
    /// Its return queue.
    pub returns: ReturnQueue,
}

/// The further options and counts of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extra {
    /// The id of the topic, as in its head.
    pub topic_id: u64,
    /// The options that can change.
    pub tuning: Tuning,
    /// Whether a group gets one message at a time, in their order.
    pub is_ordered: bool,
    /// The next number for a timer, or the next id for a group.
    pub counter: u64,
    /// The messages that wait in timers.
    pub delayed: MessageTotals,
    /// The stored messages that the head does not name: those in [pages](super::Page), and those that level 4 has parked.
    /// It has only the bytes of the latter, since the head counts the others.
    pub parked: MessageTotals,
    /// The number of all retries in timers and return queues, also of removed groups.
    pub retries: u64,
    /// The groups that have needed an entry.
    pub groups: Vec<GroupExtra>,
    /// The return queues of removed groups, which sweeps drain.
    pub retired: Vec<ReturnQueue>,
}

impl Extra {
    /// The entry of a group.
    #[must_use]
    pub fn group(&self, name: &Name) -> Option<&GroupExtra> {
        self.groups.iter().find(|group| group.name == *name)
    }

    /// The same, which it adds if the group has none.
    pub(crate) fn group_mut(&mut self, name: &Name) -> &mut GroupExtra {
        let at = self.groups.iter().position(|group| group.name == *name).unwrap_or_else(|| {
            let returns = ReturnQueue { group_id: self.next_number(), positions: 0..0 };
            self.groups.push(GroupExtra { name: name.clone(), new_goes_first: false, retries: 0, returns });
            self.groups.len() - 1
        });
        &mut self.groups[at]
    }

    /// The group with this id, unless it was removed.
    pub(crate) fn group_with_id(&mut self, group_id: u64) -> Option<&mut GroupExtra> {
        self.groups.iter_mut().find(|group| group.returns.group_id == group_id)
    }

    /// Forgets a group. Its timers stay until they fire, and then find no group with their id.
    pub(crate) fn retire(&mut self, name: &Name) {
        let Some(at) = self.groups.iter().position(|group| group.name == *name) else { return };
        let returns = self.groups.remove(at).returns;
        self.retired.extend((returns.count() > 0).then_some(returns));
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter - 1
    }

    /// An upper bound on the timers that the partition has ever had.
    #[must_use]
    pub fn timers_created_max(&self) -> u64 {
        self.counter.saturating_sub(self.groups.len() as u64)
    }

    /// The messages that count for the limits, although the head does not name them.
    #[must_use]
    pub fn outside_head(&self) -> MessageTotals {
        self.delayed.plus(self.parked)
    }

    /// Whether its record would decode again.
    pub(crate) fn is_within_bounds(&self) -> bool {
        self.groups.len() <= GROUPS_MAX && self.retired.len() <= RETIRED_MAX
    }

    /// Its record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(64);
        put_u32(&mut out, EXTRA_FORMAT);
        put_u64(&mut out, self.topic_id);
        self.tuning.encode(&mut out);
        put_u8(&mut out, self.is_ordered.into());

        let Self { delayed, parked, .. } = self;
        for number in [self.counter, delayed.count, delayed.bytes, parked.count, parked.bytes, self.retries] {
            put_number(&mut out, number);
        }

        put_list(&mut out, &self.groups, |out, group| {
            put_name(out, &group.name);
            put_u8(out, group.new_goes_first.into());
            put_number(out, group.retries);
            group.returns.encode(out);
        });
        put_list(&mut out, &self.retired, |out, returns| returns.encode(out));
        out
    }

    /// Reads the record of a topic. If there is none, or it is of another topic, all has its default.
    ///
    /// # Errors
    /// If the entry is no such record.
    pub fn of_topic(topic_id: u64, entry: Option<Entry>) -> Decoded<Self> {
        let stored = entry.map(Self::decode).transpose()?;
        Ok(stored.filter(|extra| extra.topic_id == topic_id).unwrap_or_else(|| Self { topic_id, ..Self::default() }))
    }

    /// Reads a record.
    ///
    /// # Errors
    /// If it is none.
    pub fn decode(entry: Entry) -> Decoded<Self> {
        let amount = |reader: &mut Reader| Ok(MessageTotals { count: number(reader)?, bytes: number(reader)? });
        let group = |reader: &mut Reader| {
            Ok(GroupExtra {
                name: name(reader)?,
                new_goes_first: reader.bool()?,
                retries: number(reader)?,
                returns: ReturnQueue::decode(reader)?,
            })
        };

        let mut reader = open(entry, EXTRA_FORMAT)?;
        let extra = Self {
            topic_id: reader.u64()?,
            tuning: Tuning::decode(&mut reader)?,
            is_ordered: reader.bool()?,
            counter: number(&mut reader)?,
            delayed: amount(&mut reader)?,
            parked: amount(&mut reader)?,
            retries: number(&mut reader)?,
            groups: reader.list(GROUPS_MAX, group)?,
            retired: reader.list(RETIRED_MAX, ReturnQueue::decode)?,
        };
        reader.finish().map(|()| extra)
    }
}

/// Only the numbers of a forged record can grow to the bound. They stop there, so that the record stays readable.
pub(super) fn put_number(out: &mut Vec<u8>, number: u64) {
    put_varint(out, number.min(NUMBER_MAX));
}
