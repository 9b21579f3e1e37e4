//! Retries that wait outside their group's record, so that any number of them can wait without holding up a message.
//!
//! ```text
//! pending ── fails ──► timer ── fires ──► return queue ── a place is free ──► pending
//! ```
//!
//! While a retry is away, its group counts the offset as settled, and a [`Pin`] keeps the message. From level 5 on
//! the message stays listed meanwhile, for all other groups and readers.
//!
//! Invariant: the retries of a pin, of a group and of the partition are those that have a timer or an entry in a
//! return queue.

use super::draft::{Draft, PlanResult, PlannedWrite};
use crate::model::{
    topic::{Group, Name, OFFSETS_MAX, PENDING_MAX, PendingDelivery, Pin, Retry, Slot, Timer},
    types::LogTime,
};

/// Most retries that wait in a group's record. Further ones wait in timers, or in its return queue once they are due.
pub const RETRIES_PENDING_MAX: usize = 128;

/// The number of return entries that a command looks at, if it has named so many messages or asked for them.
///
/// That keeps pace with claims, and it bounds the keys that a replica must read before it applies the command.
pub(super) fn returns_per_command(count: usize) -> usize {
    (count + 4).min(OFFSETS_MAX)
}

/// The number of retries that can come back into a group's record now.
pub(super) fn return_capacity(group: &Group, now: LogTime) -> usize {
    RETRIES_PENDING_MAX.saturating_sub(group.count_due(now)).min(PENDING_MAX - group.pending.len())
}

impl Draft<'_> {
    /// Starts the timer of a delivery that leaves its group's record.
    pub(super) fn start_retry_timer(&mut self, name: &Name, pending: &PendingDelivery) -> PlanResult<()> {
        let PendingDelivery { offset, due, attempts, .. } = *pending;
        // The message was dropped while it was delivered, so there is nothing to retry.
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

    /// Takes a retry whose timer has fired. If its pin or its group is damaged, this fails before it changes anything.
    pub(super) fn retry_is_due(&mut self, retry: Retry) -> PlanResult<()> {
        // This lookup only shows a damaged pin before anything has changed.
        self.pin(retry.offset)?;
        let Some(extra) = self.extra.group_with_id(retry.group_id) else { return self.drop_retry(retry).map(drop) };
        let name = extra.name.clone();

        // The retry goes straight into the group's record only if the return queue is empty, because the entries there
        // have waited longer.
        if extra.returns.count() == 0 {
            let mut group = self.group(&name)?;
            let has_place = return_capacity(&group, self.context.time) > 0;
            if has_place {
                self.requeue(&mut group, retry)?;
            }
            self.put_group(&name, group);
            if has_place {
                return Ok(());
            }
        }

        let slot = self.extra.group_mut(&name).returns.push();
        self.put(self.partition.slot(slot), &Timer::Retry(retry), None);
        Ok(())
    }

    /// Moves retries from a group's return queue into its record, after a command of this count.
    ///
    /// Claims could take them from the queue directly. But a client of level 3 sees only the record, and would take
    /// the group for idle.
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

    /// Drops the return entries of removed groups, as far as the command may still delete.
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

    /// Deletes an entry of a return queue. A purge may have done that already.
    fn take_entry(&mut self, slot: Slot) -> PlanResult<Option<Retry>> {
        let key = self.partition.slot(slot);
        let Some(Timer::Retry(retry)) = self.read(&key)? else { return Ok(None) };
        self.writes.push(PlannedWrite::Delete(key));
        Ok(Some(retry))
    }

    /// Deletes what waits in these slots, but no retry of an offset from `end` on. Returns the number of messages that
    /// are gone with that.
    pub(super) fn cancel(&mut self, end: u64, slots: &[Slot]) -> PlanResult<usize> {
        // Lookups don't see the draft's own deletes, so a slot that is named twice would be counted twice.
        let mut slots = slots.to_vec();
        slots.sort_unstable();
        slots.dedup();

        let mut gone = 0;
        for slot in slots {
            let key = self.partition.slot(slot);
            let delete = PlannedWrite::Delete(key.clone());
            // The sweep of this command may have taken the entry.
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

            // Otherwise claims would have to step over the gap.
            if let Slot::Return { group_id, position } = slot
                && let Some(extra) = self.extra.group_with_id(group_id)
                && extra.returns.positions.start == position
            {
                extra.returns.pop();
            }
        }
        Ok(gone + self.free_unpinned()?)
    }

    /// Ends a retry by giving its message back to the group.
    fn requeue(&mut self, group: &mut Group, retry: Retry) -> PlanResult<()> {
        let Retry { offset, attempts, .. } = retry;
        self.unpark(offset)?;
        self.unpin(retry)?;

        // After a rewind the group may have the offset again, or have it yet to come.
        if group.has_settled(offset) && self.move_into_head(offset) {
            group.set(PendingDelivery { offset, token: 0, due: self.context.time, attempts });
        }
        Ok(())
    }

    /// Ends a retry that nobody wants. Returns whether it has deleted a parked message, as only level 4 does.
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

    /// Takes a retry out of the counts. Returns the number of retries that its message has left.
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
