//! Parked messages, which only level 4 makes. It takes a message off the list while nothing but retries keep it, and so
//! hides it from new groups and from `drop-oldest`.
//!
//! Level 5 lists each again: when its retry ends, or earlier if somebody would pass over it. Only its pin tells of a parked
//! message, and the rules can't scan. So they *search* the gaps of the list for pins, a part with each command. They begin
//! at the newest offset, because the gap before the oldest message is as long as the queue's history.

use super::draft::{Draft, PlanResult};
use crate::model::topic::{MessageTotals, NUMBER_MAX, Pin};

/// Most offsets that one command searches. The next one that needs the result goes on.
const SEARCHED_OFFSETS_MAX: usize = 512;

impl Draft<'_> {
    /// The message keeps its key untouched, since the positions of subscribers depend on its revision.
    pub(super) fn park(&mut self, offset: u64, pin: Pin) {
        // A message whose key is gone already leaves the head, but there is nothing to park.
        let bytes = self.bytes_of(&self.partition.message(offset));
        if self.forget(offset, bytes)
            && let Some(bytes) = bytes
        {
            self.extra.parked.add(bytes);
            self.put_pin(offset, Pin { parked_bytes: Some(bytes), ..pin });
        }
    }

    /// Takes a message out of the parked ones. If it was there, the caller gets its bytes, and must list or delete it.
    pub(super) fn take_parked(&mut self, offset: u64) -> PlanResult<Option<u64>> {
        let pin = self.pin(offset)?;
        if let Some(bytes) = pin.parked_bytes {
            self.extra.parked.remove(bytes);
            self.put_pin(offset, Pin { parked_bytes: None, ..pin });
        }
        Ok(pin.parked_bytes)
    }

    /// Lists a message again, if it is parked.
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

    /// Whether the list may lack messages from this offset on, which a search would find.
    pub(super) fn needs_search(&self, from: u64) -> bool {
        self.next_to_search() >= Some(from)
    }

    /// Goes on with the search, down to this offset.
    pub(super) fn search_parked(&mut self, from: u64) -> PlanResult<()> {
        for _ in 0..SEARCHED_OFFSETS_MAX {
            let Some(offset) = self.next_to_search().filter(|offset| *offset >= from) else { break };
            self.unpark(offset)?;
            self.pages.index.searched = Some(offset);

            // Whatever is still counted at the end has lost its pin, and would take room for ever.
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
