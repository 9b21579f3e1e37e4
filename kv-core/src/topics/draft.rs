//! The working state of a topic partition while a command or an expiry is being planned. A draft reads records and
//! collects writes without applying them, so rejecting a command only requires dropping the draft.
//!
//! Invariant: a queue only deletes a message once all of its groups have settled it and no retry is waiting for it,
//! unless the message is dropped by age, by a limit or by a purge.
//!
//! The head may list a message whose key no longer exists, because a client deleted it directly. A consumer settles
//! such an offset without reading it. The head unlists it once it is the oldest and space is needed.

use std::collections::BTreeMap;

use super::listing::Pages;
use crate::model::{
    level::Level,
    refusal::Refusal,
    topic::{Extra, Group, Head, NUMBER_MAX, Name, OFFSETS_MAX, PENDING_MAX, Partition, Pin, Record},
    types::{Entry, Key, LogTime, Revision, Ttl, Value},
};

/// Minimum time to live of a topic partition's `clock` key, in milliseconds. The key exists because the shard only
/// persists its clock while some key has a TTL. The minimum saves a busy partition from rewriting the key often.
const CLOCK_MILLIS_MIN: u64 = 60_000;

/// Number of pending deliveries above which a consumer group counts as nearly full. It then discards deliveries of
/// deleted messages, even if they are in flight. At this threshold, the group still has more free slots than one
/// command can fill.
pub const PENDING_PRUNE_THRESHOLD: usize = PENDING_MAX - 2 * OFFSETS_MAX;

/// A callback that reads a key's entry from the shard's state.
pub type Lookup<'a> = &'a mut dyn FnMut(&Key) -> Option<Entry>;

pub(super) type PlanResult<T> = Result<T, Refusal>;

/// The context in which a topic command runs: the shard's time, next revision and feature level.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// The current time on the shard's replicated clock.
    pub time: LogTime,
    /// The revision that the command's first write will get.
    pub revision: Revision,
    /// The shard's feature level, which determines the topic rules that apply.
    pub level: Level,
}

impl Moment {
    /// Returns whether the shard supports topic timers, which requires feature level 4 or higher.
    pub(super) fn has_timers(self) -> bool {
        self.level >= Level::TOPIC_TIMERS
    }

    /// Returns whether a topic message stays visible in its partition while it waits for a retry. From feature level 5
    /// on, its offset remains in the partition's list of stored messages.
    pub(super) fn lists_retries(self) -> bool {
        self.level >= Level::LISTED_RETRIES
    }

    pub(super) fn after(self, span: Ttl) -> LogTime {
        LogTime(self.time.0.saturating_add(span.millis() * 1_000))
    }

    /// Returns the time to live for a key that must not expire before `time`.
    pub(super) fn until(self, time: LogTime) -> Ttl {
        Ttl::clamped(time.0.saturating_sub(self.time.0).div_ceil(1_000))
    }
}

/// A write to be applied as part of a topic command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlannedWrite {
    /// Sets a key to a value, with an optional time to live.
    Put(Key, Value, Option<Ttl>),
    /// Writes a consumer group's record. Watches are notified of the change but don't receive the value, because it is
    /// large and would evict other changes from the watch history.
    PutGroup(Key, Value),
    /// Deletes a key if it exists.
    Delete(Key),
}

/// The working state of a topic partition while a command is being planned, including the writes collected so far.
pub(super) struct Draft<'a> {
    pub(super) partition: &'a Partition,
    pub(super) lookup: Lookup<'a>,
    pub(super) context: Moment,
    pub(super) head: Head,
    pub(super) is_head_changed: bool,
    pub(super) extra: Extra,
    /// The partition's `extra` record (the options and counters that are not in its head record), as it was before this
    /// command's changes.
    old_extra: Extra,
    pub(super) pages: Pages,
    /// The offsets of the messages whose retries this command discarded. [`Self::free_unpinned`] has yet to check
    /// whether these messages can be deleted.
    pub(super) unpinned: Vec<u64>,
    /// The consumer groups that this command has modified. Likewise, `pins` holds the per-message retry counts that it
    /// has modified.
    groups: Vec<(Name, Group)>,
    pins: BTreeMap<u64, Pin>,
    /// The writes collected so far. Writes of the partition's metadata and consumer group records are only added when
    /// the command finishes.
    pub(super) writes: Vec<PlannedWrite>,
    /// Number of old messages that this command may still delete. The limit bounds the work that a single command does.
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

    /// Returns a copy of the topic partition's working state for a dry run, which reveals the keys that an operation
    /// would read. The copy uses the partition options and counters in `extra`.
    pub(super) fn dry_run(&mut self, extra: Extra) -> Draft<'_> {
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

    /// Reads and decodes a record. Returns `None` if the key is absent or the record belongs to another topic with the
    /// same name.
    pub(super) fn read<R: Record>(&mut self, key: &Key) -> PlanResult<Option<R>> {
        let found = (self.lookup)(key).map(R::of_entry).transpose().map_err(|_| Refusal::Damaged)?;
        Ok(found.filter(|(topic_id, _)| *topic_id == self.head.topic_id).map(|(_, record)| record))
    }

    pub(super) fn put(&mut self, key: Key, record: &impl Record, ttl: Option<Ttl>) {
        self.writes.push(PlannedWrite::Put(key, record.to_value(self.head.topic_id), ttl));
    }

    /// Loads a consumer group, and removes its references to messages that the partition has dropped. In-flight
    /// deliveries of those messages are kept so that they can still be acknowledged, unless the group is close to its
    /// limit on pending deliveries.
    ///
    /// A caller that modifies the group must store it with [`Self::put_group`].
    pub(super) fn group(&mut self, name: &Name) -> PlanResult<Group> {
        if let Some(at) = self.groups.iter().position(|(changed, _)| changed == name) {
            return Ok(self.groups.remove(at).1);
        }
        if !self.head.groups.contains(name) {
            return Err(Refusal::NoGroup);
        }

        // Limits, expiry and purges drop messages without updating the groups. Each group catches up lazily here, when
        // it is next read.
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

    /// Loads all consumer groups except `own`. From feature level 5 on, the result includes the changes made with
    /// [`Self::put_group`]. At lower levels, the groups are returned as stored.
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

    /// Returns the `Pin` of the message at `offset`: the count of waiting retries that keep the message from being
    /// deleted. Most partitions have no retries in timers or return queues, and then no lookup is needed.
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

    /// Frees the messages at the offsets in `settled`, which consumer group `name` has just finished with, unless
    /// another group still needs them. Only queues delete consumed messages, so other topics keep them.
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

    /// Deletes the messages that were only kept for retries that this command discarded, and returns how many were
    /// deleted. Messages that a consumer group still needs are kept. Does nothing unless the topic is a queue.
    pub(super) fn free_unpinned(&mut self) -> PlanResult<usize> {
        let unpinned = std::mem::take(&mut self.unpinned);
        if unpinned.is_empty() || !self.head.limits.is_queue || self.head.groups.is_empty() {
            return Ok(0);
        }

        // A corrupt group must not block the timers of an expiry. The sweep that follows the group's removal frees the
        // messages.
        let Ok(groups) = self.groups_except(None) else { return Ok(0) };
        let before = self.count_listed();
        for offset in unpinned {
            if groups.iter().all(|group| group.has_settled(offset)) {
                self.free(offset)?;
            }
        }
        Ok(before.saturating_sub(self.count_listed()) as usize)
    }

    /// Deletes a message that all consumer groups have finished with, unless a retry of the message is still waiting.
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

    /// Removes a message from the partition's list of stored offsets, and deletes its key. Any waiting retries of the
    /// message will later find that it is gone.
    pub(super) fn delete(&mut self, offset: u64) {
        let key = self.partition.message(offset);
        let bytes = self.bytes_of(&key);
        if self.unlist_message(offset, bytes) {
            self.writes.push(PlannedWrite::Delete(key));
        }
    }

    pub(super) fn bytes_of(&mut self, key: &Key) -> Option<u64> {
        (self.lookup)(key).map(|entry| entry.value.as_bytes().len() as u64)
    }

    /// Removes an offset from the partition's list of stored messages, and subtracts `bytes` from the partition's size.
    /// If `bytes` is `None` because the message's key no longer exists, the average message size is subtracted instead.
    /// Returns whether the offset was in the list.
    pub(super) fn unlist_message(&mut self, offset: u64, bytes: Option<u64>) -> bool {
        if !self.unlist(offset) {
            return false;
        }
        let bytes = bytes.unwrap_or_else(|| self.head.bytes / (self.count_listed() + 1));

        // Reset an empty partition to 0 bytes, which also clears any error from earlier estimates.
        let is_empty = self.head.stored.first().is_none() && self.pages.index.pages.is_empty();
        self.head.bytes = if is_empty { 0 } else { self.head.bytes.saturating_sub(bytes) };
        self.is_head_changed = true;
        true
    }

    /// Returns a write that creates the partition's `clock` key, or `None` if no write is needed.
    ///
    /// Replicas only persist and exchange the shard's clock while some key has a TTL. The `clock` key provides that
    /// TTL, so that the clock survives restarts until the deliveries of `groups` are due.
    pub(super) fn clock_for<'g>(&mut self, groups: impl Iterator<Item = &'g Group>) -> Option<PlannedWrite> {
        let last = groups.flat_map(|group| &group.pending).map(|pending| pending.due).max()?;
        if last <= self.context.time {
            return None;
        }

        // Leave an existing key unchanged. When it expires, `handle_expired` recreates it if any delivery is still due
        // in the future.
        let key = self.partition.clock();
        let ttl = Ttl::clamped(self.context.until(last).millis().max(CLOCK_MILLIS_MIN));
        (self.lookup)(&key).is_none().then(|| PlannedWrite::Put(key, Value::default(), Some(ttl)))
    }

    /// Finishes planning the topic command, and returns all of its writes in the order in which they must be applied.
    pub(super) fn finish(mut self) -> PlanResult<Vec<PlannedWrite>> {
        self.free_unpinned()?;
        self.write_pages()?;

        let groups = std::mem::take(&mut self.groups);
        let mut writes = Vec::with_capacity(groups.len() + self.writes.len() + 1);

        // Group records come first, because each one embeds the revision that it will be written at.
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

        // A record that exceeds its limits could not be decoded again, so the partition would reject all later
        // commands. Reject just this command instead.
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

/// Reads a consumer group's record. A missing record means that the group has had no deliveries yet. A group whose
/// position is past the end of the partition is treated as corrupt, because it would skip future messages.
fn read_group(partition: &Partition, head: &Head, name: &Name, lookup: Lookup<'_>) -> PlanResult<Group> {
    let group = lookup(&partition.group(name)).map_or(Ok(Group::default()), Group::decode);
    group.ok().filter(|group| group.next <= head.next).ok_or(Refusal::Damaged)
}
