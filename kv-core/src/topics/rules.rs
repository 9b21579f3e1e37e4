//! The effect of each topic command on a partition. A command is first *planned*: it reads records and returns its
//! writes without applying them. This lets a transaction detect a rejection before its first write, and lets a shard
//! and an in-memory store share the same logic.
//!
//! This file implements the administrative commands. The client commands are in [`super::publishing`] and
//! [`super::claims`].

use super::draft::{Draft, Lookup, Moment, PlanResult, PlannedWrite};
use crate::model::{
    refusal::Refusal,
    topic::{
        DeadLetterReasons, GROUPS_MAX, Group, Name, PENDING_MAX, PendingDelivery, TopicAction, TopicCommand,
        TopicResult,
    },
    types::LogTime,
};

/// The planned effect of a topic command: its writes and its result.
///
/// A rejected command normally has no writes. The exception is `Refusal::Again`, where the command deleted old messages
/// but still needs more space. Those deletes are kept, so that a retry makes progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The writes to apply, in order.
    pub writes: Vec<PlannedWrite>,
    /// The command's result, or the reason why it was rejected.
    pub result: Result<TopicResult, Refusal>,
}

impl TopicCommand {
    /// Computes the command's writes and result, reading the partition through `lookup`. Nothing is modified.
    pub fn plan(&self, context: Moment, lookup: Lookup<'_>) -> Plan {
        let planned = match (Draft::open(&self.partition, self.topic_id, context, lookup), &self.action) {
            // A corrupt topic can still be deleted.
            (Ok(_) | Err(Refusal::Damaged), TopicAction::Close) => Ok(Plan {
                writes: vec![PlannedWrite::Delete(self.partition.head().clone())],
                result: Ok(TopicResult::Done { count: 0, needs_sweep: false }),
            }),
            (draft, action) => draft.and_then(|draft| draft.run(action)),
        };
        planned.unwrap_or_else(|refusal| Plan { writes: Vec::new(), result: Err(refusal) })
    }
}

impl Draft<'_> {
    fn run(mut self, action: &TopicAction) -> PlanResult<Plan> {
        // The sweep depends on the groups and limits, so update those first. Sweep before running the action, so that a
        // publish can use the space that the sweep frees.
        let groups = self.head.groups.len();
        self.change_settings(action)?;
        self.sweep()?;

        let needs_sweep = self.head.needs_sweep;
        let done = |count: usize| TopicResult::Done { count: count.try_into().unwrap_or(u32::MAX), needs_sweep };
        let result = match action {
            TopicAction::Append(messages) => self.append(messages).map(TopicResult::Appended),
            TopicAction::Publish(publishing) => self.publish(publishing).map(TopicResult::Published),
            TopicAction::Claim { group, count, visibility } => self.claim(group, *count as usize, *visibility),
            TopicAction::Ack(group, settlements) => self.ack(group, settlements).map(done),
            TopicAction::Fail(group, deliveries, failure) => self.fail(group, deliveries, failure).map(done),
            TopicAction::RetryDead(group, offsets) => self.retry_dead(group, offsets).map(done),
            TopicAction::DiscardDead(group, offsets) => self.discard_dead(group, offsets).map(done),
            TopicAction::Rewind(group, offset) => self.rewind(group, *offset).map(done),
            TopicAction::Skip(group, offset) => self.skip(group, *offset),
            TopicAction::Purge(end) => Ok(done(self.purge(*end))),
            TopicAction::Cancel { end, slots } => self.cancel(*end, slots).map(done),
            TopicAction::RemoveGroup(_) => Ok(done(groups - self.head.groups.len())),
            TopicAction::Configure(_) | TopicAction::Tune(_) | TopicAction::Sweep | TopicAction::Close => Ok(done(0)),
        };

        // `Again` keeps its deletions. Otherwise the retried command would be no closer to having enough space.
        match result {
            Err(refusal) if refusal != Refusal::Again => Err(refusal),
            result => Ok(Plan { writes: self.finish()?, result }),
        }
    }

    /// Applies the part of an action that changes the partition's consumer groups or options. This must happen before
    /// consumed messages are swept, because those settings determine which messages can be deleted.
    pub(super) fn change_settings(&mut self, action: &TopicAction) -> PlanResult<()> {
        match action {
            TopicAction::Claim { group, .. } if !self.head.groups.contains(group) => {
                if self.head.groups.len() >= GROUPS_MAX {
                    return Err(Refusal::TooManyGroups);
                }
                self.head.groups.push(group.clone());
            }
            TopicAction::RemoveGroup(group) if self.head.groups.contains(group) => {
                self.head.groups.retain(|other| other != group);
                self.begin_sweep();
                self.writes.push(PlannedWrite::Delete(self.partition.group(group)));
                if self.context.has_timers() {
                    self.writes.push(PlannedWrite::Delete(self.partition.reasons(group)));
                    self.extra.retire(group);
                }
            }
            TopicAction::Configure(limits) => {
                // From level 5 on, a sweep has to step over every waiting retry, so only start one when necessary.
                if !self.context.lists_retries() || (limits.is_queue && !self.head.limits.is_queue) {
                    self.begin_sweep();
                }
                self.head.limits = *limits;
            }

            // The tuning is stored in the `extra` record, so the head is unchanged.
            TopicAction::Tune(tuning) => {
                self.extra.tuning = *tuning;
                return Ok(());
            }
            _ => return Ok(()),
        }

        self.is_head_changed = true;
        Ok(())
    }

    fn begin_sweep(&mut self) {
        self.head.needs_sweep = true;
        self.pages.index.swept = 0;
        self.is_head_changed = true;
    }

    /// Continues the partition's sweep, if one is pending. A sweep starts when the partition's settings change, and
    /// incrementally deletes the messages that every consumer group has finished with. A queue without groups keeps all
    /// its messages.
    pub(super) fn sweep(&mut self) -> PlanResult<()> {
        if !self.head.needs_sweep {
            return Ok(());
        }
        self.drain_retired()?;
        self.free_unpinned()?;

        let groups = if self.head.limits.is_queue { self.groups_except(None)? } else { Vec::new() };
        let end = groups.iter().map(|group| group.next).min().unwrap_or(0);
        let mut next = self.pages.index.swept;
        while self.deletions_left > 0
            && let Some(offset) = self.next_listed(next).filter(|offset| *offset < end)
        {
            next = offset + 1;
            if groups.iter().all(|group| group.has_settled(offset)) {
                self.free(offset)?;
                self.deletions_left -= 1;
            }
        }

        // If the sweep used up its deletion budget, there may be more to delete, so the next command continues it.
        self.head.needs_sweep = self.deletions_left == 0;
        self.pages.index.swept = if self.head.needs_sweep && self.context.lists_retries() { next } else { 0 };
        self.is_head_changed = true;
        Ok(())
    }

    fn retry_dead(&mut self, name: &Name, offsets: &[u64]) -> PlanResult<usize> {
        let mut group = self.group(name)?;
        let before = group.pending.len();
        for &offset in offsets {
            if group.pending.len() < PENDING_MAX && group.dead.remove(offset) {
                group.set(PendingDelivery { offset, token: 0, due: LogTime(0), attempts: 0 });
            }
        }
        let revived = group.pending.len() - before;

        self.finish_dead_letter_change(name, group, offsets.len())?;
        Ok(revived)
    }

    fn discard_dead(&mut self, name: &Name, offsets: &[u64]) -> PlanResult<usize> {
        let mut group = self.group(name)?;
        let settled: Vec<_> = offsets.iter().copied().filter(|offset| group.dead.remove(*offset)).collect();

        self.free_settled(name, &settled)?;
        self.finish_dead_letter_change(name, group, offsets.len())?;
        Ok(settled.len())
    }

    /// Moves a consumer group's position back to `offset`, and returns the number of stored messages that will be
    /// redelivered.
    ///
    /// Retries that the group has already stored in separate timers are not cancelled. The command has no way to look
    /// up those timers, and the retries of messages before `offset` are still needed.
    fn rewind(&mut self, name: &Name, offset: u64) -> PlanResult<usize> {
        let mut group = self.group(name)?;
        let next = group.next.min(offset);
        self.search_parked(next)?;
        let again = self.count_listed_from(next).saturating_sub(self.count_listed_from(group.next));
        let running = group
            .pending
            .iter()
            .copied()
            .find(|pending| pending.offset >= next && pending.is_running(self.context.time));

        group.next = next;
        group.pending.retain(|pending| pending.offset < next);
        for dead in group.dead.from(next).collect::<Vec<_>>() {
            group.dead.remove(dead);
        }

        // An ordered group must not receive anything while a consumer is still working. A group record can't hold a
        // delivery beyond its next offset, so the first upcoming message acts as a placeholder for that delivery.
        if let Some(running) = running
            && self.extra.is_ordered
            && self.context.lists_retries()
        {
            let first = self.head.stored.from(next).next().unwrap_or(u64::MAX).min(running.offset);
            group.set(PendingDelivery { offset: first, attempts: 0, ..running });
            group.next = first + 1;
        }

        self.finish_dead_letter_change(name, group, 0)?;
        Ok(again.try_into().unwrap_or(usize::MAX))
    }

    /// Advances a consumer group's position to `offset`. The result counts the messages that the group skipped. If the
    /// topic is a queue, later commands delete those that no other group needs.
    pub(super) fn skip(&mut self, name: &Name, offset: u64) -> PlanResult<TopicResult> {
        let mut group = self.group(name)?;
        let end = offset.clamp(group.next, self.head.next);
        let waiting = self.count_listed_from(group.next).saturating_sub(self.count_listed_from(end));
        group.next = end;

        let before = group.pending.len();
        group.pending.retain(|pending| pending.offset >= offset || pending.is_running(self.context.time));
        let skipped = waiting + (before - group.pending.len()) as u64;
        self.put_group(name, group);

        if skipped > 0 && self.head.limits.is_queue {
            self.begin_sweep();
        }
        Ok(TopicResult::Done { count: skipped.try_into().unwrap_or(u32::MAX), needs_sweep: self.head.needs_sweep })
    }

    /// Updates and stores a consumer group after a command that may have removed messages from its dead-letter list.
    /// Deletes the failure reasons of the removed messages, and moves retries that are due into the group's pending
    /// deliveries.
    ///
    /// `count` is the number of message offsets in the command. It determines how many retries may be moved.
    fn finish_dead_letter_change(&mut self, name: &Name, mut group: Group, count: usize) -> PlanResult<()> {
        self.write_reasons(name, &group, DeadLetterReasons::default())?;
        self.take_returns(name, &mut group, count)?;
        self.put_group(name, group);
        Ok(())
    }

    /// Updates a group's dead-letter reasons, adding `new` and removing the reasons of messages that are no longer
    /// dead-lettered.
    pub(super) fn write_reasons(&mut self, name: &Name, group: &Group, mut new: DeadLetterReasons) -> PlanResult<()> {
        if !self.context.has_timers() {
            return Ok(());
        }
        let key = self.partition.reasons(name);
        let old: DeadLetterReasons = self.read(&key)?.unwrap_or_default();

        let mut reasons = old.clone();
        reasons.0.append(&mut new.0);
        reasons.0.retain(|offset, reason| group.dead.contains(*offset) && !reason.is_empty());

        match reasons {
            same if same == old => {}
            none if none.0.is_empty() => self.writes.push(PlannedWrite::Delete(key)),
            changed => self.put(key, &changed, None),
        }
        Ok(())
    }

    fn purge(&mut self, end: u64) -> usize {
        let mut purged = 0;
        while purged < self.deletions_left
            && let Some(oldest) = self.next_listed(0).filter(|offset| *offset < end)
        {
            self.delete(oldest);
            purged += 1;
        }
        purged
    }
}
