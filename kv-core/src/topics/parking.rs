//! Parked messages, which are only created at level 4. That level removes a message from the partition's list while
//! only retries still need it, which hides it from new groups and from `drop-oldest`.
//!
//! Level 5 lists each parked message again when its retry finishes, or earlier if an operation would otherwise skip it.
//! The only trace of a parked message is its pin, and the topic logic can't scan keys. It therefore *searches* the gaps
//! in the list for pins, incrementally with each command. The search starts at the newest offset, because the gap
//! before the oldest message spans the queue's entire history.

use super::draft::{Draft, PlanResult};
use crate::model::topic::{MessageTotals, NUMBER_MAX, Pin};

/// Maximum number of offsets that one command checks when it searches for parked messages (those hidden while they wait
/// for a retry). The next command that needs the result resumes the search.
const SEARCHED_OFFSETS_MAX: usize = 512;

impl Draft<'_> {
    /// Hides ("parks") a message while it waits for a retry, by removing its offset from the partition's list of stored
    /// messages. The message's key is not rewritten, because subscribers track their position by the key's revision.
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

    /// Clears the flag that marks a message as parked (hidden while it waits for a retry). If the message was parked,
    /// returns its size in bytes. The caller must then either delete the message or put it back in the partition's list
    /// of stored offsets.
    pub(super) fn take_parked(&mut self, offset: u64) -> PlanResult<Option<u64>> {
        let pin = self.pin(offset)?;
        if let Some(bytes) = pin.parked_bytes {
            self.extra.parked.remove(bytes);
            self.put_pin(offset, Pin { parked_bytes: None, ..pin });
        }
        Ok(pin.parked_bytes)
    }

    /// Puts a parked message (one that was hidden while it waited for a retry) back in the partition's list of stored
    /// offsets. Does nothing if the message is not parked.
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

    /// Returns whether the incremental search for parked messages (those hidden while they wait for a retry) still has
    /// to check offsets at or above `from`.
    pub(super) fn needs_search(&self, from: u64) -> bool {
        self.next_to_search() >= Some(from)
    }

    /// Searches for parked messages, which are hidden while they wait for a retry, and makes them visible again. The
    /// search runs from the newest offset down to `from`. Each call checks a limited number of offsets, and resumes
    /// where the previous call stopped.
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
