//! Publishing logic: partition limits, delayed messages and deduplication.
//!
//! Invariant: a delayed message counts towards the limits from the moment it is published, so its timer never finds the
//! partition full.

use super::draft::{Draft, PlanResult, PlannedWrite};
use crate::model::{
    refusal::Refusal,
    topic::{MessageTotals, Publication, Publishing, Slot, Timer},
    types::Value,
};

impl Draft<'_> {
    /// Appends messages to the partition if its limits allow, and returns the offset of the first one.
    pub(super) fn append(&mut self, messages: &[Value]) -> PlanResult<u64> {
        self.admit(messages)?;
        let first = self.head.next;
        messages.iter().for_each(|message| self.store(message.clone()));
        self.is_head_changed = true;
        Ok(first)
    }

    pub(super) fn publish(&mut self, publishing: &Publishing) -> PlanResult<Publication> {
        let Publishing { messages, delay, id } = publishing;
        // Check the deduplication id before the limits, so that a retry gets the original result even if the partition
        // is full now.
        let id_key = id.as_ref().map(|id| self.partition.id(id));
        if let Some(key) = &id_key
            && let Some(earlier) = self.read(key)?
        {
            return Ok(earlier);
        }

        let offset = if delay.is_some() {
            self.admit(messages)?;
            for message in messages {
                let bytes = message.as_bytes().len() as u64;
                let slot = Slot::Timer { number: self.extra.next_number(), bytes };
                self.put(self.partition.slot(slot), &Timer::Message(message.clone()), *delay);
                self.extra.delayed.add(bytes);
            }
            self.head.next
        } else {
            self.append(messages)?
        };

        let publication = Publication { offset, is_delayed: delay.is_some(), is_duplicate: false };
        if let Some(key) = id_key {
            self.put(key, &publication, Some(self.extra.tuning.dedup_window));
        }
        Ok(publication)
    }

    /// Stores a message at the partition's next offset, without checking the limits.
    pub(super) fn store(&mut self, message: Value) {
        let head = &mut self.head;
        head.bytes += message.as_bytes().len() as u64;
        head.stored.insert(head.next);
        self.writes.push(PlannedWrite::Put(self.partition.message(head.next), message, head.limits.age_max));
        head.next += 1;
        self.is_head_changed = true;
    }

    /// Ensures that new messages fit within the partition's limits, dropping old messages if allowed. Otherwise rejects
    /// them.
    fn admit(&mut self, messages: &[Value]) -> PlanResult<()> {
        let bytes = messages.iter().map(|message| message.as_bytes().len() as u64).sum();
        let new = MessageTotals { count: messages.len() as u64, bytes };
        if !self.head.limits.allow(new.count, new.bytes) {
            return Err(Refusal::NeverFits);
        }

        // The oldest message may be one that was parked at level 4.
        if self.head.limits.drops_oldest
            && self.needs_search(0)
            && !self.has_capacity_for(new.plus(self.extra.outside_head()))
        {
            self.search_parked(0)?;
            if self.needs_search(0) {
                return Err(Refusal::Again);
            }
        }

        // Delayed and parked messages are never dropped. If they alone leave too little space, fail now rather than
        // drop other messages for nothing.
        let kept = new.plus(self.extra.outside_head());
        if !self.head.limits.allow(kept.count, kept.bytes) {
            return Err(Refusal::Full);
        }
        self.drop_oldest_to_fit(kept)
    }

    /// Drops the oldest messages until the partition is within its limits. `others` is the number and size of
    /// additional messages that count towards those limits, such as new or delayed ones.
    pub(super) fn drop_oldest_to_fit(&mut self, others: MessageTotals) -> PlanResult<()> {
        while !self.has_capacity_for(others) {
            if self.deletions_left == 0 {
                return Err(Refusal::Again);
            }
            if !self.drop_oldest(self.head.limits.drops_oldest) {
                return Err(Refusal::Full);
            }
        }
        Ok(())
    }

    pub(super) fn has_capacity_for(&self, others: MessageTotals) -> bool {
        let all = others.plus(MessageTotals { count: self.count_listed(), bytes: self.head.bytes });
        self.head.limits.allow(all.count, all.bytes)
    }

    /// Drops the oldest message, and returns whether it did. If `may_delete` is false, the message is only dropped if
    /// its key no longer exists.
    pub(super) fn drop_oldest(&mut self, may_delete: bool) -> bool {
        let Some(oldest) = self.next_listed(0) else { return false };
        if !may_delete && (self.lookup)(&self.partition.message(oldest)).is_some() {
            return false;
        }
        self.delete(oldest);
        self.head.dropped += 1;
        self.deletions_left -= 1;
        true
    }
}
