//! Parked messages, which are only created at level 4. That level removes a message from the partition's list while
//! only retries still need it, which hides it from new groups and from `drop-oldest`.
//!
//! Level 5 lists each parked message again when its retry finishes, or earlier if an operation would otherwise skip it.
//! The only trace of a parked message is its pin, and the topic logic can't scan keys. It therefore *searches* the gaps
//! in the list for pins, incrementally with each command. The search starts at the newest offset, because the gap
//! before the oldest message spans the queue's entire history.

use super::draft::{Draft, PlanResult};
use crate::model::topic::{MessageTotals, NUMBER_MAX, Pin};

/// Maximum number of offsets that one command searches for parked messages. The next command that needs the result
/// resumes the search.
const SEARCHED_OFFSETS_MAX: usize = 512;

impl Draft<'_> {
    /// Parks a message: removes it from the partition's list while a retry waits for it. The message's key is left
    /// untouched, because subscribers' positions depend on its revision.
    pub(super) fn park(&mut self, offset: u64, pin: Pin) {
        // If the message's key no longer exists, it is still unlisted, but there is nothing to park.
        let bytes = self.bytes_of(&self.partition.message(offset));
        if self.unlist_message(offset, bytes)
            && let Some(bytes) = bytes
        {
            self.extra.parked.add(bytes);
            self.put_pin(offset, Pin { parked_bytes: Some(bytes), ..pin });
        }
    }

    /// Clears a message's parked status. If it was parked, returns its size in bytes, and the caller must either list
    /// or delete it.
    pub(super) fn take_parked(&mut self, offset: u64) -> PlanResult<Option<u64>> {
        let pin = self.pin(offset)?;
        if let Some(bytes) = pin.parked_bytes {
            self.extra.parked.remove(bytes);
            self.put_pin(offset, Pin { parked_bytes: None, ..pin });
        }
        Ok(pin.parked_bytes)
    }

    /// Puts a parked message back on the partition's list. Does nothing if the message is not parked.
    pub(super) fn unpark(&mut self, offset: u64) -> PlanResult<()> {
        if let Some(bytes) = self.take_parked(offset)?
            && offset < self.head.next
            && !self.head.stored.contains(offset)
        {
            self.head.stored.insert(offset);
            self.head.bytes = self.head.bytes.saturating_add(bytes).min(NUMBER_MAX + 1);
            self.is_head_changed = true;
            self.record_scattered(offset);
        }
        Ok(())
    }

    /// Returns whether there may be parked messages (stored, but unlisted while their retries wait) at or above offset
    /// `from` that the search has not found yet.
    pub(super) fn needs_search(&self, from: u64) -> bool {
        self.next_to_search() >= Some(from)
    }

    /// Continues the search for parked messages down to offset `from`, and lists those that it finds. Each call checks
    /// a limited number of offsets.
    pub(super) fn search_parked(&mut self, from: u64) -> PlanResult<()> {
        for _ in 0..SEARCHED_OFFSETS_MAX {
            let Some(offset) = self.next_to_search().filter(|offset| *offset >= from) else { break };
            self.unpark(offset)?;
            self.pages.index.searched = Some(offset);

            // Any message still counted as parked after the search has lost its pin, and would count towards the limits
            // forever.
            if self.next_to_search().is_none() {
                self.extra.parked = MessageTotals::default();
            }
        }
        Ok(())
    }

    fn next_to_search(&self) -> Option<u64> {
        if self.extra.parked.count == 0 || !self.context.lists_retries() {
            return None;
        }
        self.head.stored.last_absent_below(self.pages.index.searched.unwrap_or(self.head.next))
    }
}
