//! The list of a partition's stored message offsets, on which all consumer groups and limits are based.
//!
//! The head stores the list as ranges. When a queue deletes the messages between its waiting retries, each retry
//! becomes a separate range. From level 5 on, a head with too many ranges therefore spills some into [pages](Page).
//! This only changes where an offset is stored: the topic logic still sees a single list.
//!
//! Invariant: an offset that is pending or dead-lettered in any group is stored in the head, so loading a group never
//! requires a page.

use std::collections::{BTreeMap, BTreeSet};

use super::draft::{Draft, PlanResult, PlannedWrite};
use crate::model::{
    refusal::Refusal,
    topic::{Index, Offsets, PAGES_MAX, Page},
};

/// Number of offset ranges in a partition's head above which some are spilled into pages.
pub(super) const HEAD_RANGES_MAX: usize = 256;

/// The working state of a partition's offset pages while a command is being planned.
#[derive(Clone, Default)]
pub(super) struct Pages {
    pub(super) index: Index,
    /// The page index as it is stored, before this command's changes.
    old_index: Index,
    loaded: BTreeMap<u64, Offsets>,
    changed: BTreeSet<u64>,
    /// The numbers of the pages that cover offsets at which this command may have fragmented the head's list. The head
    /// may spill ranges into these pages.
    scattered: BTreeSet<u64>,
    /// Whether a page was missing or unreadable. Such a page is treated as empty, and the command is rejected when it
    /// finishes.
    is_corrupt: bool,
}

impl Draft<'_> {
    /// Loads the partition's page index, unless the partition cannot have one.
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

    /// Returns the number of message offsets that the partition lists, counting those in its head record and in its
    /// pages.
    pub(super) fn count_listed(&self) -> u64 {
        self.head.stored.count() + self.pages.index.count()
    }

    /// Returns the number of listed offsets at or above `offset`.
    pub(super) fn count_listed_from(&mut self, offset: u64) -> u64 {
        let in_page = self.page_of(offset).map_or(0, |page| page.count_from(offset));
        self.head.stored.count_from(offset) + in_page + self.pages.index.count_after(offset)
    }

    /// Returns the lowest listed offset at or above `offset`.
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

    /// Removes a message offset from the partition's list, whether it is in the head record or in a page. Returns
    /// whether the offset was listed.
    pub(super) fn unlist(&mut self, offset: u64) -> bool {
        self.head.stored.remove(offset) || self.take_from_page(offset)
    }

    /// Ensures that an offset is stored in the head rather than in a page, before a group starts referring to it.
    /// Returns `false` if the offset is not listed.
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

    /// Records that the head may have gained a range at `offset`, which makes that offset's page a candidate for
    /// spilling.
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

    /// Returns the offsets in a page that the index lists, loading the page on first use.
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

    /// If the head has too many ranges, moves some of them into the pages whose offsets this command fragmented.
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

    /// Adds the writes for the modified pages and the page index at the end of a command.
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
