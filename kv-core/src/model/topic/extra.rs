//! The `extra` record, which supplements a partition's head. It holds the options introduced in level 4, and counts the
//! messages and retries that wait in separate keys. The record is only created once a partition needs it.

use std::ops::Range;

use super::{
    keys::{Name, Slot},
    offsets::{NUMBER_MAX, number},
    records::{GROUPS_MAX, name, open, put_name},
};
use crate::model::{
    codec::{CodecError, Decoded, Reader, put_list, put_u8, put_u32, put_u64, put_varint},
    error::Error,
    types::{Entry, Ttl},
};

const EXTRA_FORMAT: u32 = u32::from_le_bytes(*b"\xffTX1");
/// Maximum deduplication window, in milliseconds. Longer windows are rejected.
const DEDUP_MILLIS_MAX: u64 = 24 * 3_600 * 1_000;
/// Maximum number of retry queues that removed consumer groups can leave behind in a partition. Every topic command
/// deletes entries from the newest such queue, faster than the remaining groups can fill their own.
const RETIRED_MAX: usize = 1_024;

/// The retry backoff and deduplication options of a topic. Like the topic's limits, they can be changed after creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// The retry delay after the first failed delivery attempt. The delay doubles with each subsequent failure.
    pub backoff_min: Ttl,
    /// The upper bound on the retry delay.
    pub backoff_max: Ttl,
    /// How long a partition retains a deduplication id.
    pub dedup_window: Ttl,
}

impl Default for Tuning {
    fn default() -> Self {
        let backoff = Ttl::clamped(10_000);
        Self { backoff_min: backoff, backoff_max: backoff, dedup_window: Ttl::clamped(5 * 60_000) }
    }
}

impl Tuning {
    /// Validates the options.
    ///
    /// # Errors
    /// Returns `Invalid` if `backoff_min` exceeds `backoff_max`, or if the deduplication window is longer than one day.
    pub fn check(&self) -> Result<(), Error> {
        if self.backoff_min.millis() > self.backoff_max.millis() {
            return Err(Error::invalid("the first pause of a backoff must not be longer than its longest"));
        }
        if self.dedup_window.millis() > DEDUP_MILLIS_MAX {
            return Err(Error::invalid("the deduplication window must be at most one day"));
        }
        Ok(())
    }

    /// Returns the retry delay after `attempts` failed deliveries, using capped exponential backoff.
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

/// The count and total size of a set of messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageTotals {
    /// Number of messages.
    pub count: u64,
    /// Total size of the messages, in bytes.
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

/// A consumer group's queue of retries that are due. Retries wait here until the group has capacity for more pending
/// deliveries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReturnQueue {
    /// The id of the consumer group that owns the queue. A group that is removed and re-added gets a new id.
    pub group_id: u64,
    /// The range of sequence numbers that the queued retries occupy. Purging the topic may leave gaps in the range.
    pub positions: Range<u64>,
}

impl ReturnQueue {
    /// Returns the number of positions in the queue, including any gaps left by a purge.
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

/// Additional state of a consumer group, mainly about its retries. It is stored separately because the format of the
/// `Group` record can't change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupExtra {
    /// The consumer group's name.
    pub name: Name,
    /// Whether to deliver a new message rather than a retry, the next time that both are ready.
    pub new_goes_first: bool,
    /// Number of the group's retries that are waiting in timers or in its return queue.
    pub retries: u64,
    /// The group's queue of retries that are due.
    pub returns: ReturnQueue,
}

/// The options and counters of a topic partition that are not part of its head record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extra {
    /// The topic's id, which must match the id in the partition's head.
    pub topic_id: u64,
    /// The topic's retry backoff and deduplication options.
    pub tuning: Tuning,
    /// Whether each consumer group receives one message at a time, in offset order.
    pub is_ordered: bool,
    /// The next unused number. Timer numbers and group ids are both allocated from this counter.
    pub counter: u64,
    /// Count and total size of the delayed messages that are not due yet.
    pub delayed: MessageTotals,
    /// Totals for the stored messages whose offsets are not listed in the partition's head record. There are two kinds:
    ///
    /// - Messages that are listed in [overflow pages](super::Page) instead. These are included in `count` but not in
    ///   `bytes`, because the head record already counts their size.
    /// - *Parked* messages, which are not listed anywhere. At feature level 4, a message is removed from the list while
    ///   it waits for a retry. These are included in both `count` and `bytes`.
    pub parked: MessageTotals,
    /// Total number of retries in timers and return queues, including those of removed groups.
    pub retries: u64,
    /// Additional per-group state. A consumer group only gets an entry once it needs one.
    pub groups: Vec<GroupExtra>,
    /// The queues of due retries that removed consumer groups left behind. Later topic commands drain them gradually.
    pub retired: Vec<ReturnQueue>,
}

impl Extra {
    /// Returns the additional state of the consumer group `name`, if there is any.
    #[must_use]
    pub fn group(&self, name: &Name) -> Option<&GroupExtra> {
        self.groups.iter().find(|group| group.name == *name)
    }

    /// Returns the additional state of the consumer group `name`, creating it if necessary.
    pub(crate) fn group_mut(&mut self, name: &Name) -> &mut GroupExtra {
        let at = self.groups.iter().position(|group| group.name == *name).unwrap_or_else(|| {
            let returns = ReturnQueue { group_id: self.next_number(), positions: 0..0 };
            self.groups.push(GroupExtra { name: name.clone(), new_goes_first: false, retries: 0, returns });
            self.groups.len() - 1
        });
        &mut self.groups[at]
    }

    /// Returns the state of the consumer group with the given id, or `None` if the group was removed.
    pub(crate) fn group_with_id(&mut self, group_id: u64) -> Option<&mut GroupExtra> {
        self.groups.iter_mut().find(|group| group.returns.group_id == group_id)
    }

    /// Removes a consumer group. If its queue of due retries isn't empty, the queue moves to `retired`. The group's
    /// retry timers remain until they fire, and then no longer match any group's id.
    pub(crate) fn retire(&mut self, name: &Name) {
        let Some(at) = self.groups.iter().position(|group| group.name == *name) else { return };
        let returns = self.groups.remove(at).returns;
        self.retired.extend((returns.count() > 0).then_some(returns));
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter - 1
    }

    /// Returns an upper bound on the number of timers (for delayed messages and retries) ever created in the partition.
    #[must_use]
    pub fn timers_created_max(&self) -> u64 {
        self.counter.saturating_sub(self.groups.len() as u64)
    }

    /// Returns the count and size of the messages that are not listed in the partition's head record, such as delayed
    /// messages. These messages still count towards the partition's limits.
    #[must_use]
    pub fn outside_head(&self) -> MessageTotals {
        self.delayed.plus(self.parked)
    }

    /// Checks whether the record is within the size limits that decoding enforces.
    pub(crate) fn is_within_bounds(&self) -> bool {
        self.groups.len() <= GROUPS_MAX && self.retired.len() <= RETIRED_MAX
    }

    /// Encodes the value to store under the partition's `extra` key.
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

    /// Decodes the `extra` record of the topic `topic_id`. Returns the defaults if `entry` is `None` or belongs to
    /// another topic.
    ///
    /// # Errors
    /// Fails if the entry is not a valid `extra` record.
    pub fn of_topic(topic_id: u64, entry: Option<Entry>) -> Decoded<Self> {
        let stored = entry.map(Self::decode).transpose()?;
        Ok(stored.filter(|extra| extra.topic_id == topic_id).unwrap_or_else(|| Self { topic_id, ..Self::default() }))
    }

    /// Decodes a topic partition's `extra` record, which holds additional options and counters.
    ///
    /// # Errors
    /// Fails if the entry is not a valid `extra` record.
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

/// Writes `number` as a varint, clamped to `NUMBER_MAX` so that the record can still be decoded. A number can only
/// reach that bound if a user wrote a fabricated record directly to the topic's keys.
pub(super) fn put_number(out: &mut Vec<u8>, number: u64) {
    put_varint(out, number.min(NUMBER_MAX));
}
