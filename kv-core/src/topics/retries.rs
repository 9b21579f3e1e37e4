//! Retries that wait outside their consumer group's record, so that any number of them can wait without blocking other
//! messages.
//!
//! ```text
//! pending ── fails ──► timer ── fires ──► return queue ── a place is free ──► pending
//! ```
//!
//! While a retry is outside the record, its group treats the offset as settled, and a [`Pin`] keeps the message from
//! being deleted. From level 5 on, the message stays listed during that time, and so remains visible to all other
//! groups and readers.
//!
//! Invariant: the retry counts of a pin, a group and the partition cover exactly the retries that have a timer or an
//! entry in a return queue.

use super::draft::{Draft, PlanResult, PlannedWrite};
use crate::model::{
    topic::{Group, Name, OFFSETS_MAX, PENDING_MAX, PendingDelivery, Pin, Retry, Slot, Timer},
    types::LogTime,
};

/// Maximum number of waiting retries that are stored directly in a consumer group's record. Each additional retry is
/// stored in a timer, and moves to a per-group queue when it is due.
pub const RETRIES_PENDING_MAX: usize = 128;

/// Returns how many due retries one command may move from a consumer group's retry queue back into the group. `count`
/// is the number of messages that the command refers to or requests.
///
/// The result is high enough to keep pace with consumers, while bounding the number of keys that a replica must read
/// before it applies the command.
pub(super) fn returns_per_command(count: usize) -> usize {
    (count + 4).min(OFFSETS_MAX)
}

/// Returns how many due retries a consumer group can currently take back among its pending deliveries.
pub(super) fn return_capacity(group: &Group, now: LogTime) -> usize {
    RETRIES_PENDING_MAX.saturating_sub(group.count_due(now)).min(PENDING_MAX - group.pending.len())
}

impl Draft<'_> {
    /// Creates the retry timer for a delivery that is being removed from its consumer group's pending deliveries, and
    /// protects the message from deletion while the retry waits.
    pub(super) fn start_retry_timer(&mut self, name: &Name, pending: &PendingDelivery) -> PlanResult<()> {
        let PendingDelivery { offset, due, attempts, .. } = *pending;
        // The message was dropped while it was being delivered, so there is nothing to retry.
        if !self.head.stored.contains(offset) {
            return Ok(());
        }

        let pin = self.pin(offset)?;
        self.put_pin(offset, Pin { retries: pin.retries + 1, ..pin });
        self.extra.retries += 1;
        let group = self.extra.group_mut(name);
        group.retries += 1;

        let timer = Timer::Retry(Retry { group_id: group.returns.group_id, offset, attempts });
        let slot = Slot::Timer { number: self.extra.next_number(), bytes: 0 };
        self.put(self.partition.slot(slot), &timer, Some(self.context.until(due)));
        Ok(())
    }

    /// Handles a retry whose timer fired. The retry rejoins its consumer group's pending deliveries, or is queued until
    /// there is a free slot. If the group or the message's retry count is corrupt, this fails without changing
    /// anything.
    pub(super) fn retry_is_due(&mut self, retry: Retry) -> PlanResult<()> {
        // This lookup only serves to detect a corrupt pin before anything is changed.
        self.pin(retry.offset)?;
        let Some(extra) = self.extra.group_with_id(retry.group_id) else { return self.drop_retry(retry).map(drop) };
        let name = extra.name.clone();

        // The retry can only go straight into the group's record if the return queue is empty, because the queued
        // retries have waited longer.
        if extra.returns.count() == 0 {
            let mut group = self.group(&name)?;
            let has_capacity = return_capacity(&group, self.context.time) > 0;
            if has_capacity {
                self.requeue(&mut group, retry)?;
            }
            self.put_group(&name, group);
            if has_capacity {
                return Ok(());
            }
        }

        let slot = self.extra.group_mut(&name).returns.push();
        self.put(self.partition.slot(slot), &Timer::Retry(retry), None);
        Ok(())
    }

    /// Moves due retries from a consumer group's retry queue into free slots in the group's record. The number moved is
    /// limited by `count`, the number of messages that the current command refers to or requests.
    ///
    /// Consumers could be served directly from the queue. However, a client built for feature level 3 only reads the
    /// group's record, and would conclude that the group is idle.
    pub(super) fn take_returns(&mut self, name: &Name, group: &mut Group, count: usize) -> PlanResult<()> {
        if self.extra.group(name).is_none_or(|extra| extra.returns.count() == 0) {
            return Ok(());
        }
        for _ in 0..returns_per_command(count).min(return_capacity(group, self.context.time)) {
            let Some(slot) = self.extra.group_mut(name).returns.pop() else { break };
            if let Some(retry) = self.take_entry(slot)? {
                self.requeue(group, retry)?;
            }
        }
        Ok(())
    }

    /// Deletes the queued retries of consumer groups that were removed, up to the command's remaining deletion budget.
    pub(super) fn drain_retired(&mut self) -> PlanResult<()> {
        while self.deletions_left > 0
            && let Some(returns) = self.extra.retired.last_mut()
        {
            let slot = returns.pop();
            self.extra.retired.pop_if(|returns| returns.count() == 0);
            self.deletions_left -= 1;
            if let Some(retry) = slot.map(|slot| self.take_entry(slot)).transpose()?.flatten() {
                self.drop_retry(retry)?;
            }
        }
        Ok(())
    }

    /// Removes a due retry from a consumer group's return queue and returns it. Returns `None` if a purge already
    /// deleted that queue entry.
    fn take_entry(&mut self, slot: Slot) -> PlanResult<Option<Retry>> {
        let key = self.partition.slot(slot);
        let Some(Timer::Retry(retry)) = self.read(&key)? else { return Ok(None) };
        self.writes.push(PlannedWrite::Delete(key));
        Ok(Some(retry))
    }

    /// Cancels the delayed messages and waiting retries whose keys are identified by `slots`. A retry is only cancelled
    /// if its message's offset is below `end`. Returns the number of messages deleted as a result.
    pub(super) fn cancel(&mut self, end: u64, slots: &[Slot]) -> PlanResult<usize> {
        // Lookups don't see the draft's own deletes, so a duplicate slot would be counted twice.
        let mut slots = slots.to_vec();
        slots.sort_unstable();
        slots.dedup();

        let mut gone = 0;
        for slot in slots {
            let key = self.partition.slot(slot);
            let delete = PlannedWrite::Delete(key.clone());
            // This command's sweep may already have deleted the entry.
            if self.writes.contains(&delete) {
                continue;
            }
            match self.read(&key)? {
                Some(Timer::Message(message)) => {
                    self.extra.delayed.remove(message.as_bytes().len() as u64);
                    gone += 1;
                }
                Some(Timer::Retry(retry)) if retry.offset < end => gone += usize::from(self.drop_retry(retry)?),
                _ => continue,
            }
            self.writes.push(delete);

            // Advance the start of the return queue, so that claims don't have to skip the gap.
            if let Slot::Return { group_id, position } = slot
                && let Some(extra) = self.extra.group_with_id(group_id)
                && extra.returns.positions.start == position
            {
                extra.returns.pop();
            }
        }
        Ok(gone + self.free_unpinned()?)
    }

    /// Finishes a retry's wait by putting its message back among the consumer group's pending deliveries.
    fn requeue(&mut self, group: &mut Group, retry: Retry) -> PlanResult<()> {
        let Retry { offset, attempts, .. } = retry;
        self.unpark(offset)?;
        self.unpin(retry)?;

        // After a rewind, the offset may already be pending again, or the group may not have reached it yet.
        if group.has_settled(offset) && self.move_into_head(offset) {
            group.set(PendingDelivery { offset, token: 0, due: self.context.time, attempts });
        }
        Ok(())
    }

    /// Discards a retry that is no longer needed. At feature level 4, this also deletes the message if it was kept only
    /// for this retry. Returns whether the message was deleted.
    fn drop_retry(&mut self, retry: Retry) -> PlanResult<bool> {
        if self.context.lists_retries() {
            self.unpark(retry.offset)?;
            self.unpin(retry)?;
            self.unpinned.push(retry.offset);
            return Ok(false);
        }

        let was_last = self.unpin(retry)? == 0 && self.take_parked(retry.offset)?.is_some();
        self.writes.extend(was_last.then(|| PlannedWrite::Delete(self.partition.message(retry.offset))));
        Ok(was_last)
    }

    /// Decrements the number of waiting retries for the partition, the consumer group and the message. Returns how many
    /// retries of the message are still waiting.
    fn unpin(&mut self, retry: Retry) -> PlanResult<u64> {
        self.extra.retries = self.extra.retries.saturating_sub(1);
        if let Some(extra) = self.extra.group_with_id(retry.group_id) {
            extra.retries = extra.retries.saturating_sub(1);
        }

        let mut pin = self.pin(retry.offset)?;
        pin.retries = pin.retries.saturating_sub(1);
        self.put_pin(retry.offset, pin);
        Ok(pin.retries)
    }
}
