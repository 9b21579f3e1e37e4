//! The effect of each command on a partition. A command is *planned* first: it reads records, and returns its writes.
//! So a transaction knows of a refusal before its first write, and a shard and a store in memory share the rules.
//!
//! Invariant: a queue deletes a message only when all its groups have settled it, unless age or a limit drops it.
//!
//! The head may name a message whose key is gone, because somebody has deleted it or it expired during a restore. A
//! consumer settles such an offset unread, and the head forgets it when it is the oldest and room is needed.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    command::{Claimed, OFFSETS_MAX, Settlement, TopicAction, TopicCommand, TopicResult, Verdict},
    keys::{Name, Partition},
    offsets::NUMBER_MAX,
    records::{DEAD_MAX, GROUPS_MAX, Group, Head, PENDING_MAX, Pending},
};
use crate::model::{
    refusal::Refusal,
    types::{Entry, Key, LogTime, Revision, Ttl, Value},
};

/// Reads the entry of a key.
pub type Lookup<'a> = &'a mut dyn FnMut(&Key) -> Option<Entry>;

/// The moment at which a command runs.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// The shard's time.
    pub time: LogTime,
    /// The revision that the first of its writes will get.
    pub revision: Revision,
}

/// The writes of a command, to be done in this order, and its result. Of the refusals only `Again` has writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The writes.
    pub writes: Vec<PlannedWrite>,
    /// The result.
    pub result: Result<TopicResult, Refusal>,
}

/// One write of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlannedWrite {
    /// Sets a message or the head.
    Put(Key, Value, Option<Ttl>),
    /// Sets a group. Watches get the change without the value, which is long and would push others out of the history.
    PutGroup(Key, Value),
    /// Deletes a key, if it is there.
    Delete(Key),
}

type Planned<T> = Result<T, Refusal>;

impl TopicCommand {
    /// Plans the command.
    pub fn plan(&self, moment: Moment, lookup: Lookup<'_>) -> Plan {
        let planned = match (Draft::open(&self.partition, self.topic_id, lookup), &self.action) {
            // A damaged topic can be deleted too.
            (Ok(_) | Err(Refusal::Damaged), TopicAction::Close) => Ok(Plan {
                writes: vec![PlannedWrite::Delete(self.partition.head().clone())],
                result: Ok(TopicResult::Done { count: 0, needs_sweep: false }),
            }),
            (draft, action) => draft.and_then(|draft| draft.run(action, moment)),
        };
        planned.unwrap_or_else(|refusal| Plan { writes: Vec::new(), result: Err(refusal) })
    }
}

/// The write that takes expired messages out of their head. Each has its offset and its bytes, and is deleted already.
pub fn after_expiry(partition: &Partition, expired: &[(u64, usize)], lookup: Lookup<'_>) -> Option<PlannedWrite> {
    let mut draft = Draft::open(partition, 0, lookup).ok()?;
    for (offset, bytes) in expired {
        draft.head.dropped += u64::from(draft.forget(*offset, Some(*bytes)));
    }
    let first = expired.iter().map(|(offset, _)| *offset).min();
    while draft.deletions_left > 0 && draft.head.stored.first() < first && draft.drop_oldest(false) {}
    draft.head_write().ok()?
}

/// Looks up the keys that the commands of one entry may read in one partition, as far as the records that it gets tell
/// them. The entry also expires so many of its messages. This is far cheaper than planning each command, and does not
/// depend on which of them run.
pub fn foresee<'a>(
    partition: &Partition,
    actions: impl Iterator<Item = &'a TopicAction> + Clone,
    expired: usize,
    lookup: Lookup<'_>,
) {
    let Ok(mut draft) = Draft::open(partition, 0, lookup) else { return };
    let changes =
        actions.clone().filter(|action| matches!(action, TopicAction::RemoveGroup(_) | TopicAction::Configure(_)));
    let may_be_queue = draft.head.limits.is_queue || changes.clone().next().is_some();
    let (mut messages, mut bytes, mut deletions, mut settled, mut last_group) = (0, 0, 0, 0, None);
    for action in actions {
        deletions += OFFSETS_MAX;
        if let Some(group) = action.group().filter(|group| last_group.replace(*group) != Some(*group)) {
            (draft.lookup)(&partition.group(group));
        }
        let mut settle = |offset| {
            settled += 1;
            (draft.lookup)(&partition.message(offset));
        };
        match action {
            TopicAction::Append(new) => {
                (messages, bytes) = (messages + new.len() as u64, bytes + action.message_bytes() as u64)
            }
            TopicAction::Ack(_, settlements) if may_be_queue => settlements.iter().for_each(|one| settle(one.offset)),
            TopicAction::DiscardDead(_, offsets) if may_be_queue => offsets.iter().copied().for_each(settle),
            _ => {}
        }
    }
    if settled > 0 {
        draft.head.groups.iter().for_each(|group| drop((draft.lookup)(&partition.group(group))));
    }
    for change in [&TopicAction::Sweep].into_iter().chain(changes) {
        let _never_refused = draft.change_settings(change);
        let head = &draft.head;
        let may_be_full = messages > 0 && !head.limits.allow(head.stored.count() + messages, head.bytes + bytes);
        if !(may_be_full || head.needs_sweep || expired > 0) {
            continue;
        }
        // A new group ends a sweep, so room may be needed with and without one.
        for sweeps in [false, true].into_iter().filter(|sweeps| !sweeps || head.needs_sweep) {
            let mut trial = Draft {
                partition,
                lookup: draft.lookup,
                head: head.clone(),
                is_head_changed: false,
                writes: Vec::new(),
                deletions_left: deletions + settled + expired,
            };
            let _or_refused_later =
                (sweeps.then(|| trial.sweep()), may_be_full.then(|| trial.make_room(messages, bytes)));
            // Any of these may be the oldest when a command checks that its key is still there.
            let oldest = trial.head.stored.from(0).take(1 + settled + expired);
            oldest.for_each(|offset| drop((trial.lookup)(&partition.message(offset))));
        }
    }
}

/// A partition, as a command has changed it so far.
pub(super) struct Draft<'a> {
    partition: &'a Partition,
    lookup: Lookup<'a>,
    pub(super) head: Head,
    is_head_changed: bool,
    writes: Vec<PlannedWrite>,
    /// The number of old messages that it may still delete.
    deletions_left: usize,
}

impl<'a> Draft<'a> {
    pub(super) fn open(partition: &'a Partition, topic_id: u64, lookup: Lookup<'a>) -> Planned<Self> {
        let head = Head::decode(lookup(partition.head()).ok_or(Refusal::NoTopic)?).map_err(|_| Refusal::Damaged)?;
        if topic_id != 0 && topic_id != head.topic_id {
            return Err(Refusal::NoTopic);
        }
        Ok(Self { partition, lookup, head, is_head_changed: false, writes: Vec::new(), deletions_left: OFFSETS_MAX })
    }

    fn run(mut self, action: &TopicAction, moment: Moment) -> Planned<Plan> {
        let groups = self.head.groups.len();
        self.change_settings(action)?;
        self.sweep()?;
        let needs_sweep = self.head.needs_sweep;
        let done = |count: usize| TopicResult::Done { count: count as u32, needs_sweep };
        let result = match action {
            TopicAction::Append(messages) => self.append(messages, action.message_bytes() as u64),
            TopicAction::Claim { group, count, visibility } => self.claim(group, *count as usize, *visibility, moment),
            TopicAction::Ack(group, settlements) => self.ack(group, settlements, moment).map(done),
            TopicAction::RetryDead(group, offsets) => self.retry_dead(group, offsets, moment).map(done),
            TopicAction::DiscardDead(group, offsets) => self.discard_dead(group, offsets, moment).map(done),
            TopicAction::RemoveGroup(_) | TopicAction::Configure(_) | TopicAction::Sweep | TopicAction::Close => {
                Ok(done(groups - self.head.groups.len()))
            }
        };
        match result {
            Err(refusal) if refusal != Refusal::Again => Err(refusal),
            result => {
                self.writes.extend(self.head_write()?);
                Ok(Plan { writes: self.writes, result })
            }
        }
    }

    /// Changes the groups and the limits, on which a sweep depends.
    fn change_settings(&mut self, action: &TopicAction) -> Planned<()> {
        match action {
            TopicAction::Claim { group, .. } if !self.head.groups.contains(group) => {
                if self.head.groups.len() >= GROUPS_MAX {
                    return Err(Refusal::TooManyGroups);
                }
                self.head.groups.push(group.clone());
            }
            TopicAction::RemoveGroup(group) if self.head.groups.contains(group) => {
                self.head.groups.retain(|other| other != group);
                self.writes.push(PlannedWrite::Delete(self.partition.group(group)));
                self.head.needs_sweep = true;
            }
            TopicAction::Configure(limits) => (self.head.limits, self.head.needs_sweep) = (*limits, true),
            _ => return Ok(()),
        }
        self.is_head_changed = true;
        Ok(())
    }

    fn append(&mut self, messages: &[Value], bytes: u64) -> Planned<TopicResult> {
        if !self.head.limits.allow(messages.len() as u64, bytes) {
            return Err(Refusal::NeverFits);
        }
        self.make_room(messages.len() as u64, bytes)?;
        let first = self.head.next;
        for (offset, message) in (first..).zip(messages) {
            self.writes.push(PlannedWrite::Put(
                self.partition.message(offset),
                message.clone(),
                self.head.limits.age_max,
            ));
            self.head.stored.insert(offset);
        }
        self.head.next += messages.len() as u64;
        self.head.bytes += bytes;
        self.is_head_changed = true;
        Ok(TopicResult::Appended(first))
    }

    fn make_room(&mut self, messages: u64, bytes: u64) -> Planned<()> {
        while !self.head.limits.allow(self.head.stored.count() + messages, self.head.bytes + bytes) {
            if self.deletions_left == 0 {
                return Err(Refusal::Again);
            }
            if !self.drop_oldest(self.head.limits.drops_oldest) {
                return Err(Refusal::Full);
            }
        }
        Ok(())
    }

    /// Drops the oldest message, and returns whether it did. Without `may_delete` only if its key is gone already.
    fn drop_oldest(&mut self, may_delete: bool) -> bool {
        let Some(oldest) = self.head.stored.first() else { return false };
        if !may_delete && (self.lookup)(&self.partition.message(oldest)).is_some() {
            return false;
        }
        self.delete(oldest);
        self.head.dropped += 1;
        self.deletions_left -= 1;
        true
    }

    fn claim(&mut self, name: &Name, count: usize, visibility: Ttl, moment: Moment) -> Planned<TopicResult> {
        let mut group = self.group(name, moment.time)?;
        // The time is in it because a cluster that was restored from copied disks gives revisions again.
        let token = xxh3_64_with_seed(&moment.time.0.to_le_bytes(), moment.revision.0).max(1);
        let (due, mut deliveries) = (after(moment.time, visibility), Vec::new());
        group.pending.retain_mut(|pending| {
            if pending.due > moment.time {
                return true;
            }
            if self.is_exhausted(pending) && group.dead.count() < DEAD_MAX {
                group.dead.insert(pending.offset);
                return false;
            }
            if deliveries.len() < count {
                *pending = Pending { offset: pending.offset, token, due, attempts: pending.attempts.saturating_add(1) };
                deliveries.push((pending.offset, pending.attempts));
            }
            true
        });
        let room = (count - deliveries.len()).min(PENDING_MAX - group.pending.len());
        for offset in self.head.stored.from(group.next).take(room) {
            group.pending.push(Pending { offset, token, due, attempts: 1 });
            deliveries.push((offset, 1));
            group.next = offset + 1;
        }
        let has_more = self.claimable(&group, moment.time) > 0;
        self.put_group(name, &group, moment)?;
        Ok(TopicResult::Claimed(Box::new(Claimed { token, revision: moment.revision, deliveries, has_more })))
    }

    /// The number of offsets that claims would take now, or declare dead.
    pub(super) fn claimable(&self, group: &Group, now: LogTime) -> u64 {
        let new = self.head.stored.count_from(group.next).min((PENDING_MAX - group.pending.len()) as u64);
        new + group.pending.iter().filter(|pending| pending.due <= now).count() as u64
    }

    fn is_exhausted(&self, pending: &Pending) -> bool {
        (1..=pending.attempts).contains(&self.head.limits.attempts_max)
    }

    /// A delivery is good beyond its time, until a claim takes the offset.
    fn ack(&mut self, name: &Name, settlements: &[Settlement], moment: Moment) -> Planned<usize> {
        let (mut group, mut settled) = (self.group(name, moment.time)?, Vec::new());
        for &Settlement { offset, token, verdict } in settlements {
            let at = group.find(offset).map_err(|_| Refusal::Late)?;
            let pending = &mut group.pending[at];
            if token == 0 || pending.token != token {
                return Err(Refusal::Late);
            }
            match verdict {
                Verdict::Done => settled.push(group.pending.remove(at).offset),
                Verdict::RetryAfter(_) if self.is_exhausted(pending) && group.dead.count() < DEAD_MAX => {
                    group.dead.insert(group.pending.remove(at).offset);
                }
                Verdict::RetryAfter(pause) => (pending.token, pending.due) = (0, after(moment.time, pause)),
                Verdict::Release => {
                    *pending =
                        Pending { offset, token: 0, due: LogTime(0), attempts: pending.attempts.saturating_sub(1) }
                }
                Verdict::Extend(time) => pending.due = after(moment.time, time),
            }
        }
        self.put_group(name, &group, moment)?;
        self.delete_settled(name, &settled).map(|()| settlements.len())
    }

    fn retry_dead(&mut self, name: &Name, offsets: &[u64], moment: Moment) -> Planned<usize> {
        let mut group = self.group(name, moment.time)?;
        let before = group.pending.len();
        for &offset in offsets {
            if group.pending.len() < PENDING_MAX && group.dead.remove(offset) {
                let (Ok(at) | Err(at)) = group.find(offset);
                group.pending.insert(at, Pending { offset, token: 0, due: LogTime(0), attempts: 0 });
            }
        }
        self.put_group(name, &group, moment).map(|()| group.pending.len() - before)
    }

    fn discard_dead(&mut self, name: &Name, offsets: &[u64], moment: Moment) -> Planned<usize> {
        let mut group = self.group(name, moment.time)?;
        let settled: Vec<_> = offsets.iter().copied().filter(|offset| group.dead.remove(*offset)).collect();
        self.put_group(name, &group, moment)?;
        self.delete_settled(name, &settled).map(|()| settled.len())
    }

    /// In a queue: deletes those of the offsets that this group has just settled which no other group needs.
    fn delete_settled(&mut self, name: &Name, settled: &[u64]) -> Planned<()> {
        if self.head.limits.is_queue && !settled.is_empty() {
            let others = self.groups_but(Some(name))?;
            for offset in settled.iter().filter(|offset| others.iter().all(|other| other.has_settled(**offset))) {
                self.delete(*offset);
            }
        }
        Ok(())
    }

    /// Deletes messages that all groups had settled before a change of the settings. A queue without groups keeps all.
    fn sweep(&mut self) -> Planned<()> {
        if !self.head.needs_sweep {
            return Ok(());
        }
        let groups = if self.head.limits.is_queue { self.groups_but(None)? } else { Vec::new() };
        let end = groups.iter().map(|group| group.next).min().unwrap_or(0);
        let delivered = self.head.stored.from(0).take_while(|offset| *offset < end);
        let settled = delivered.filter(|offset| groups.iter().all(|group| group.has_settled(*offset)));
        for offset in settled.take(self.deletions_left).collect::<Vec<_>>() {
            self.delete(offset);
            self.deletions_left -= 1;
        }
        (self.head.needs_sweep, self.is_head_changed) = (self.deletions_left == 0, true);
        Ok(())
    }

    fn delete(&mut self, offset: u64) {
        let key = self.partition.message(offset);
        let bytes = (self.lookup)(&key).map(|entry| entry.value.as_bytes().len());
        if self.forget(offset, bytes) {
            self.writes.push(PlannedWrite::Delete(key));
        }
    }

    /// Takes a message out of the head, and returns whether it was there. One whose key is gone has average bytes.
    fn forget(&mut self, offset: u64, bytes: Option<usize>) -> bool {
        let head = &mut self.head;
        if !head.stored.remove(offset) {
            return false;
        }
        let bytes = bytes.map_or_else(|| head.bytes / (head.stored.count() + 1), |bytes| bytes as u64);
        head.bytes = head.stored.first().map_or(0, |_| head.bytes.saturating_sub(bytes));
        self.is_head_changed = true;
        true
    }

    /// A group without its offsets that were dropped. A running delivery stays, so that its consumer can end it.
    pub(super) fn group(&mut self, name: &Name, now: LogTime) -> Planned<Group> {
        if !self.head.groups.contains(name) {
            return Err(Refusal::NoGroup);
        }
        let (mut group, stored) = (read_group(self.partition, &self.head, name, self.lookup)?, &self.head.stored);
        group.pending.retain(|pending| (pending.token != 0 && pending.due > now) || stored.contains(pending.offset));
        for dropped in group.dead.from(0).filter(|offset| !stored.contains(*offset)).collect::<Vec<_>>() {
            group.dead.remove(dropped);
        }
        Ok(group)
    }

    fn groups_but(&mut self, own: Option<&Name>) -> Planned<Vec<Group>> {
        let others = self.head.groups.iter().filter(|name| Some(*name) != own);
        others.map(|name| read_group(self.partition, &self.head, name, self.lookup)).collect()
    }

    /// It is the first write, because the record names its own revision.
    fn put_group(&mut self, name: &Name, group: &Group, moment: Moment) -> Planned<()> {
        let record = Value::new(group.encode(moment.revision)).map_err(|_| Refusal::Damaged)?;
        self.writes.insert(0, PlannedWrite::PutGroup(self.partition.group(name), record));
        Ok(())
    }

    fn head_write(&self) -> Planned<Option<PlannedWrite>> {
        if !self.is_head_changed {
            return Ok(None);
        }
        let is_within = self.head.next.max(self.head.bytes).max(self.head.dropped) <= NUMBER_MAX;
        let record = Value::new(self.head.encode()).ok().filter(|_| is_within).ok_or(Refusal::Damaged)?;
        Ok(Some(PlannedWrite::Put(self.partition.head().clone(), record, None)))
    }
}

/// A group without a record has had no delivery. One that is ahead of its head would skip messages to come.
fn read_group(partition: &Partition, head: &Head, name: &Name, lookup: Lookup<'_>) -> Planned<Group> {
    let group = lookup(&partition.group(name)).map_or(Ok(Group::default()), Group::decode);
    group.ok().filter(|group| group.next <= head.next).ok_or(Refusal::Damaged)
}

fn after(time: LogTime, span: Ttl) -> LogTime {
    LogTime(time.0.saturating_add(span.millis() * 1_000))
}
