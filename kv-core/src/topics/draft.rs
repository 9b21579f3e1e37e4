//! A partition while a command or an expiry changes it. A draft reads records, and collects writes. It changes nothing
//! itself, so a refusal only has to drop it.
//!
//! Invariant: a queue deletes a message only when all its groups have settled it and no retry waits for it, unless
//! age, a limit or a purge drops it.
//!
//! The head may name a message whose key is gone, because somebody has deleted it. A consumer settles such an offset
//! unread, and the head forgets it when it is the oldest and room is needed.

use std::collections::BTreeMap;

use super::listing::Pages;
use crate::model::{
    level::Level,
    refusal::Refusal,
    topic::{Extra, Group, Head, NUMBER_MAX, Name, OFFSETS_MAX, PENDING_MAX, Partition, Pin, Record},
    types::{Entry, Key, LogTime, Revision, Ttl, Value},
};

/// The key `clock` lasts at least so long, so that a busy partition seldom writes it.
const CLOCK_MILLIS_MIN: u64 = 60_000;

/// A group with more pending deliveries forgets those whose messages are gone. One command can't fill the other places.
pub const PENDING_PRUNE_THRESHOLD: usize = PENDING_MAX - 2 * OFFSETS_MAX;

/// Reads the entry of a key.
pub type Lookup<'a> = &'a mut dyn FnMut(&Key) -> Option<Entry>;

pub(super) type PlanResult<T> = Result<T, Refusal>;

/// The moment at which a command runs.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// The shard's time.
    pub time: LogTime,
    /// The revision that the first of its writes will get.
    pub revision: Revision,
    /// The shard's level, whose rules apply.
    pub level: Level,
}

impl Moment {
    /// Whether the rules of level 4 apply.
    pub(super) fn has_timers(self) -> bool {
        self.level >= Level::TOPIC_TIMERS
    }

    /// Whether the rules of level 5 apply.
    pub(super) fn lists_retries(self) -> bool {
        self.level >= Level::LISTED_RETRIES
    }

    pub(super) fn after(self, span: Ttl) -> LogTime {
        LogTime(self.time.0.saturating_add(span.millis() * 1_000))
    }

    /// The time to live of a key that must not expire before this time.
    pub(super) fn until(self, time: LogTime) -> Ttl {
        Ttl::clamped(time.0.saturating_sub(self.time.0).div_ceil(1_000))
    }
}

/// One write of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlannedWrite {
    /// Sets a key.
    Put(Key, Value, Option<Ttl>),
    /// Sets a group. Watches get the change without the value, which is long and would push others out of the history.
    PutGroup(Key, Value),
    /// Deletes a key, if it is there.
    Delete(Key),
}

/// A partition, as a command has changed it so far.
pub(super) struct Draft<'a> {
    pub(super) partition: &'a Partition,
    pub(super) lookup: Lookup<'a>,
    pub(super) context: Moment,
    pub(super) head: Head,
    pub(super) is_head_changed: bool,
    pub(super) extra: Extra,
    /// As it is stored.
    old_extra: Extra,
    pub(super) pages: Pages,
    /// The offsets whose retries it has dropped, until [`Self::free_unpinned`] has looked at them.
    pub(super) unpinned: Vec<u64>,
    /// The groups and the pins that it has changed.
    groups: Vec<(Name, Group)>,
    pins: BTreeMap<u64, Pin>,
    /// The writes of all other keys.
    pub(super) writes: Vec<PlannedWrite>,
    /// The number of old messages that it may still delete.
    pub(super) deletions_left: usize,
}

impl<'a> Draft<'a> {
    pub(super) fn open(
        partition: &'a Partition,
        topic_id: u64,
        context: Moment,
        lookup: Lookup<'a>,
    ) -> PlanResult<Self> {
        let head = Head::decode(lookup(partition.head()).ok_or(Refusal::NoTopic)?).map_err(|_| Refusal::Damaged)?;
        if topic_id != 0 && topic_id != head.topic_id {
            return Err(Refusal::NoTopic);
        }

        let stored = context.has_timers().then(|| lookup(&partition.extra())).flatten();
        let extra = Extra::of_topic(head.topic_id, stored).map_err(|_| Refusal::Damaged)?;
        let mut draft = Self::new(partition, head, extra, context, lookup);
        draft.open_pages()?;
        Ok(draft)
    }

    /// A copy with another extra record, on which a step can be tried for its lookups.
    pub(super) fn trial(&mut self, extra: Extra) -> Draft<'_> {
        let mut trial = Draft::new(self.partition, self.head.clone(), extra, self.context, self.lookup);
        trial.pages = self.pages.clone();
        trial.groups = self.groups.clone();
        trial
    }

    fn new(partition: &'a Partition, head: Head, extra: Extra, context: Moment, lookup: Lookup<'a>) -> Self {
        Self {
            partition,
            lookup,
            context,
            head,
            is_head_changed: false,
            old_extra: extra.clone(),
            extra,
            pages: Pages::default(),
            unpinned: Vec::new(),
            groups: Vec::new(),
            pins: BTreeMap::new(),
            writes: Vec::new(),
            deletions_left: OFFSETS_MAX,
        }
    }

    /// Reads a record of this topic.
    pub(super) fn read<R: Record>(&mut self, key: &Key) -> PlanResult<Option<R>> {
        let found = (self.lookup)(key).map(R::of_entry).transpose().map_err(|_| Refusal::Damaged)?;
        Ok(found.filter(|(topic_id, _)| *topic_id == self.head.topic_id).map(|(_, record)| record))
    }

    pub(super) fn put(&mut self, key: Key, record: &impl Record, ttl: Option<Ttl>) {
        self.writes.push(PlannedWrite::Put(key, record.to_value(self.head.topic_id), ttl));
    }

    /// A group without its offsets that were dropped. A running delivery stays, so that its consumer can end it,
    /// unless other messages may need its place.
    ///
    /// The caller gives a changed group back by [`Self::put_group`].
    pub(super) fn group(&mut self, name: &Name) -> PlanResult<Group> {
        if let Some(at) = self.groups.iter().position(|(changed, _)| changed == name) {
            return Ok(self.groups.remove(at).1);
        }
        if !self.head.groups.contains(name) {
            return Err(Refusal::NoGroup);
        }

        // Limits, age and purges drop messages without touching the groups. A group catches up with that here, when it
        // is next read.
        let mut group = read_group(self.partition, &self.head, name, self.lookup)?;
        let stored = &self.head.stored;
        group.pending.retain(|pending| pending.is_running(self.context.time) || stored.contains(pending.offset));
        if self.context.lists_retries() && !self.extra.is_ordered && group.pending.len() > PENDING_PRUNE_THRESHOLD {
            group.pending.retain(|pending| stored.contains(pending.offset));
        }
        for dropped in group.dead.from(0).filter(|offset| !stored.contains(*offset)).collect::<Vec<_>>() {
            group.dead.remove(dropped);
        }
        Ok(group)
    }

    pub(super) fn put_group(&mut self, name: &Name, group: Group) {
        self.groups.push((name.clone(), group));
    }

    /// The groups, with the changes that [`Self::put_group`] has brought. Below level 5 they are as they are stored.
    pub(super) fn groups_except(&mut self, own: Option<&Name>) -> PlanResult<Vec<Group>> {
        let mut groups = Vec::new();
        for name in self.head.groups.iter().filter(|name| Some(*name) != own) {
            groups.push(match self.groups.iter().find(|(changed, _)| changed == name) {
                Some((_, group)) if self.context.lists_retries() => group.clone(),
                _ => read_group(self.partition, &self.head, name, self.lookup)?,
            });
        }
        Ok(groups)
    }

    /// The pin of a message. Most partitions have no retry outside their groups, and so need no lookup.
    pub(super) fn pin(&mut self, offset: u64) -> PlanResult<Pin> {
        match self.pins.get(&offset) {
            Some(pin) => Ok(*pin),
            None if self.old_extra.retries == 0 => Ok(Pin::default()),
            None => Ok(self.read(&self.partition.pin(offset))?.unwrap_or_default()),
        }
    }

    pub(super) fn put_pin(&mut self, offset: u64, pin: Pin) {
        self.pins.insert(offset, pin);
    }

    /// In a queue: frees those of the offsets that this group has just settled which no other group needs.
    pub(super) fn free_settled(&mut self, name: &Name, settled: &[u64]) -> PlanResult<()> {
        settled.iter().for_each(|offset| self.record_scattered(*offset));
        if self.head.limits.is_queue && !settled.is_empty() {
            let others = self.groups_except(Some(name))?;
            for offset in settled.iter().filter(|offset| others.iter().all(|other| other.has_settled(**offset))) {
                self.free(*offset)?;
            }
        }
        Ok(())
    }

    /// In a queue: frees the messages of dropped retries that no group needs. Returns the number of deleted ones.
    pub(super) fn free_unpinned(&mut self) -> PlanResult<usize> {
        let unpinned = std::mem::take(&mut self.unpinned);
        if unpinned.is_empty() || !self.head.limits.is_queue || self.head.groups.is_empty() {
            return Ok(0);
        }

        // A damaged group must not hold up the timers of an expiry. The sweep after its removal frees the messages.
        let Ok(groups) = self.groups_except(None) else { return Ok(0) };
        let before = self.count_listed();
        for offset in unpinned {
            if groups.iter().all(|group| group.has_settled(offset)) {
                self.free(offset)?;
            }
        }
        Ok(before.saturating_sub(self.count_listed()) as usize)
    }

    /// Deletes a message that all groups have settled, unless a retry waits for it.
    pub(super) fn free(&mut self, offset: u64) -> PlanResult<()> {
        self.record_scattered(offset);
        let pin = self.pin(offset)?;
        if pin.retries == 0 {
            self.delete(offset);
        } else if !self.context.lists_retries() {
            self.park(offset, pin);
        }
        Ok(())
    }

    /// Deletes a listed message. Its retries will find it gone.
    pub(super) fn delete(&mut self, offset: u64) {
        let key = self.partition.message(offset);
        let bytes = self.bytes_of(&key);
        if self.forget(offset, bytes) {
            self.writes.push(PlannedWrite::Delete(key));
        }
    }

    pub(super) fn bytes_of(&mut self, key: &Key) -> Option<u64> {
        (self.lookup)(key).map(|entry| entry.value.as_bytes().len() as u64)
    }

    /// Takes a message off the list, and returns whether it was there. If its key is gone, its bytes are
    /// estimated by the average.
    pub(super) fn forget(&mut self, offset: u64, bytes: Option<u64>) -> bool {
        if !self.unlist(offset) {
            return false;
        }
        let bytes = bytes.unwrap_or_else(|| self.head.bytes / (self.count_listed() + 1));

        // An empty partition has 0 bytes, which also clears the error of earlier estimates.
        let is_empty = self.head.stored.first().is_none() && self.pages.index.pages.is_empty();
        self.head.bytes = if is_empty { 0 } else { self.head.bytes.saturating_sub(bytes) };
        self.is_head_changed = true;
        true
    }

    /// Makes the shard's time outlast restarts until the deliveries of these groups are due. Replicas note and exchange
    /// that time only while a key has a deadline.
    pub(super) fn clock_for<'g>(&mut self, groups: impl Iterator<Item = &'g Group>) -> Option<PlannedWrite> {
        let last = groups.flat_map(|group| &group.pending).map(|pending| pending.due).max()?;
        if last <= self.context.time {
            return None;
        }

        // A key that exists is left alone. When it expires, `take_expired` sets it again if a delivery is still to come
        // due.
        let key = self.partition.clock();
        let ttl = Ttl::clamped(self.context.until(last).millis().max(CLOCK_MILLIS_MIN));
        (self.lookup)(&key).is_none().then(|| PlannedWrite::Put(key, Value::default(), Some(ttl)))
    }

    /// All its writes, in their order.
    pub(super) fn finish(mut self) -> PlanResult<Vec<PlannedWrite>> {
        self.free_unpinned()?;
        self.write_pages()?;

        let groups = std::mem::take(&mut self.groups);
        let mut writes = Vec::with_capacity(groups.len() + self.writes.len() + 1);

        // Groups come first, because each record names its own revision.
        for (revision, (name, group)) in (self.context.revision.0..).zip(&groups) {
            writes
                .push(PlannedWrite::PutGroup(self.partition.group(name), value_of(group.encode(Revision(revision)))?));
        }
        writes.append(&mut self.writes);

        if self.context.has_timers() {
            writes.extend(self.clock_for(groups.iter().map(|(_, group)| group)));
        }
        for (offset, pin) in &self.pins {
            let key = self.partition.pin(*offset);
            writes.push(match pin.retries {
                0 => PlannedWrite::Delete(key),
                _ => PlannedWrite::Put(key, pin.to_value(self.head.topic_id), None),
            });
        }

        // A record beyond its bounds would not decode again, and the partition would refuse all later commands. Only
        // this command is refused instead.
        if self.extra != self.old_extra {
            let record = self.extra.is_within_bounds().then(|| self.extra.encode()).ok_or(Refusal::Damaged)?;
            writes.push(PlannedWrite::Put(self.partition.extra(), value_of(record)?, None));
        }
        if self.is_head_changed {
            let is_within = self.head.next.max(self.head.bytes).max(self.head.dropped) <= NUMBER_MAX;
            let record = is_within.then(|| self.head.encode()).ok_or(Refusal::Damaged)?;
            writes.push(PlannedWrite::Put(self.partition.head().clone(), value_of(record)?, None));
        }
        Ok(writes)
    }
}

fn value_of(record: Vec<u8>) -> PlanResult<Value> {
    Value::new(record).map_err(|_| Refusal::Damaged)
}

/// A group without a record has had no delivery. One that is ahead of its head would skip messages to come.
fn read_group(partition: &Partition, head: &Head, name: &Name, lookup: Lookup<'_>) -> PlanResult<Group> {
    let group = lookup(&partition.group(name)).map_or(Ok(Group::default()), Group::decode);
    group.ok().filter(|group| group.next <= head.next).ok_or(Refusal::Damaged)
}
