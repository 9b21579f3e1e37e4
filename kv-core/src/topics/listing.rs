//! The list of a partition's stored message offsets, on which all consumer groups and limits are based.
//!
//! The head stores the list as ranges. When a queue deletes the messages between its waiting retries, each retry
//! becomes a separate range. From level 5 on, a head with too many ranges therefore spills some into [pages](Page).
//! This only changes where an offset is stored: the topic logic still sees a single list.
//!
//! Invariant: an offset that is pending or dead-lettered in any group is stored in the head, so loading a group never
//! requires a page.
//!
//! The first and last offset alone would not be enough, because messages could then be deleted only from the start. One
//! undeliverable message would keep all later finished messages stored.

use std::collections::{BTreeMap, BTreeSet};

use super::draft::{Draft, PlanResult, PlannedWrite};
use crate::model::{
    refusal::Refusal,
    topic::{Index, Offsets, PAGES_MAX, Page},
};

/// Number of offset ranges in a topic partition's head record above which some ranges are moved to overflow pages.
pub(super) const HEAD_RANGES_MAX: usize = 256;

/// The working state of a topic partition's overflow pages while a command is being planned. These pages hold the
/// message offsets that don't fit in the partition's head record.
#[derive(Clone, Default)]
pub(super) struct Pages {
    pub(super) index: Index,
    /// The index of the partition's overflow pages, as it was before this command's changes.
    old_index: Index,
    loaded: BTreeMap<u64, Offsets>,
    changed: BTreeSet<u64>,
    /// The numbers of the overflow pages that may receive message offsets from the partition's head record. A page
    /// qualifies if it covers an offset at which this command may have fragmented the head record's offset list.
    scattered: BTreeSet<u64>,
    /// Whether an overflow page of message offsets was missing or unreadable. Such a page is treated as empty, and the
    /// command is rejected when it finishes.
    is_corrupt: bool,
}

impl Draft<'_> {
    /// Loads the index of the partition's overflow pages, which hold the message offsets that don't fit in its head
    /// record. Skips the read if the feature level or the partition's metadata shows that there is no index.
    pub(super) fn open_pages(&mut self) -> PlanResult<()> {
        if !self.context.lists_retries() || (self.extra.parked.count == 0 && !self.head.needs_sweep) {
            return Ok(());
        }
        let index: Index = self.read(&self.partition.index())?.unwrap_or_default();

        // The stored `extra` record counts paged offsets as parked, so that older clients include them. The draft
        // tracks them separately.
        self.extra.parked.count = self.extra.parked.count.saturating_sub(index.count());
        self.pages.old_index = index.clone();
        self.pages.index = index;
        Ok(())
    }

    /// Returns the number of offsets in the partition's list of stored messages, including both the head record and the
    /// overflow pages.
    pub(super) fn count_listed(&self) -> u64 {
        self.head.stored.count() + self.pages.index.count()
    }

    /// Returns the number of offsets at or above `offset` in the partition's list of stored messages.
    pub(super) fn count_listed_from(&mut self, offset: u64) -> u64 {
        let in_page = self.page_of(offset).map_or(0, |page| page.count_from(offset));
        self.head.stored.count_from(offset) + in_page + self.pages.index.count_after(offset)
    }

    /// Returns the lowest offset at or above `offset` in the partition's list of stored messages.
    pub(super) fn next_listed(&mut self, offset: u64) -> Option<u64> {
        let in_head = self.head.stored.from(offset).next();
        let mut in_page = self.page_of(offset).and_then(|page| page.from(offset).next());
        if in_page.is_none()
            && let Some(&(number, _)) = self.pages.index.pages_from(Page::number_of(offset) + 1).first()
        {
            in_page = self.page(number).first();
        }
        in_head.into_iter().chain(in_page).min()
    }

    /// Removes an offset from the partition's list of stored messages, whether it is in the head record or in an
    /// overflow page. Returns whether the offset was in the list.
    pub(super) fn unlist(&mut self, offset: u64) -> bool {
        self.head.stored.remove(offset) || self.take_from_page(offset)
    }

    /// Ensures that a message offset is stored in the partition's head record rather than in an overflow page. This
    /// must be done before a consumer group refers to the offset. Returns `false` if the offset is in neither.
    pub(super) fn move_into_head(&mut self, offset: u64) -> bool {
        if self.head.stored.contains(offset) {
            return true;
        }
        if !self.take_from_page(offset) {
            return false;
        }
        self.head.stored.insert(offset);
        self.is_head_changed = true;
        true
    }

    /// Records that the partition's list of message offsets may have become fragmented at `offset`. The list is stored
    /// as ranges. If there are too many, those near `offset` may later be moved to an overflow page.
    pub(super) fn record_scattered(&mut self, offset: u64) {
        // Without retries, only pending and dead-lettered messages fragment the list, and those must stay in the head.
        if self.context.lists_retries() && (self.extra.retries > 0 || !self.pages.index.pages.is_empty()) {
            // Read the page now, so that the dry runs in `lookups` prefetch it.
            self.page_of(offset);
            self.pages.scattered.insert(Page::number_of(offset));
        }
    }

    fn take_from_page(&mut self, offset: u64) -> bool {
        let is_taken = self.page_of(offset).is_some_and(|page| page.remove(offset));
        if is_taken {
            self.record_changed(Page::number_of(offset));
        }
        is_taken
    }

    fn record_changed(&mut self, number: u64) {
        self.pages.index.set_count(number, self.pages.loaded[&number].count());
        self.pages.changed.insert(number);
    }

    fn page_of(&mut self, offset: u64) -> Option<&mut Offsets> {
        let number = self.pages.index.page_of(offset)?;
        Some(self.page(number))
    }

    /// Returns the message offsets in the given overflow page, loading the page on first use. The page must be in the
    /// partition's page index.
    fn page(&mut self, number: u64) -> &mut Offsets {
        if !self.pages.loaded.contains_key(&number) {
            let Page(offsets) = self.read(&self.partition.page(number)).ok().flatten().unwrap_or_default();
            if offsets.last().is_some_and(|last| Page::number_of(last) == number && last < self.head.next) {
                self.pages.loaded.insert(number, offsets);
            } else {
                self.pages.is_corrupt = true;
            }
        }
        self.pages.loaded.entry(number).or_default()
    }

    /// Moves ranges of message offsets from the partition's head record to overflow pages, if the head record has too
    /// many. Only ranges near the offsets that this command changed are moved.
    fn spill_head_to_pages(&mut self) {
        let scattered = std::mem::take(&mut self.pages.scattered);
        let has_capacity = self.pages.index.pages.len() + scattered.len() <= PAGES_MAX;
        if scattered.is_empty() || self.head.stored.range_count() <= HEAD_RANGES_MAX || !has_capacity {
            return;
        }

        // A corrupt group causes its own commands to be rejected, but must not block the timers of an expiry.
        let Ok(groups) = self.groups_except(None) else { return };
        let mut held = BTreeSet::new();
        for group in &groups {
            held.extend(group.pending.iter().map(|pending| pending.offset).chain(group.dead.from(0)));
        }

        // The newest range stays in the head, since every publish extends it.
        let next = self.head.next;
        let moved = self.head.stored.extract(|range| {
            let number = Page::number_of(range.start);
            scattered.contains(&number)
                && Page::number_of(range.end - 1) == number
                && range.end < next
                && held.range(range.clone()).next().is_none()
        });
        for ranges in moved.chunk_by(|one, other| Page::number_of(one.start) == Page::number_of(other.start)) {
            let number = Page::number_of(ranges[0].start);
            self.pages.loaded.entry(number).or_default().add_ranges(ranges);
            self.record_changed(number);
            self.is_head_changed = true;
        }
    }

    /// Adds writes for the overflow pages that this command modified, and for the page index. These pages hold the
    /// message offsets that don't fit in the partition's head record. Called at the end of a command.
    pub(super) fn write_pages(&mut self) -> PlanResult<()> {
        self.spill_head_to_pages();
        let Pages { mut index, old_index, mut loaded, changed, is_corrupt, .. } = std::mem::take(&mut self.pages);
        if is_corrupt {
            return Err(Refusal::Damaged);
        }

        for number in changed {
            let key = self.partition.page(number);
            match loaded.remove(&number) {
                Some(offsets) if offsets.first().is_some() => self.put(key, &Page(offsets), None),
                _ => self.writes.push(PlannedWrite::Delete(key)),
            }
        }

        if self.extra.parked.count == 0 {
            index.searched = None;
        }
        self.extra.parked.count += index.count();
        match index {
            same if same == old_index => {}
            empty if empty == Index::default() => self.writes.push(PlannedWrite::Delete(self.partition.index())),
            changed => self.put(self.partition.index(), &changed, None),
        }
        Ok(())
    }
}
