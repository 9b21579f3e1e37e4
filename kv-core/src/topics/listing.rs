//! The list of a partition's stored offsets, which all groups and limits go by.
//!
//! The head holds the list as ranges. When a queue deletes the messages between its waiting retries, each retry becomes a
//! range of its own. So from level 5 on, a crowded head moves ranges into [pages](Page). That changes only where an
//! offset is written down: the rules see one list.
//!
//! Invariant: an offset that is pending or dead for a group is in the head. So reading a group needs no page.

use std::collections::{BTreeMap, BTreeSet};

use super::draft::{Draft, PlanResult, PlannedWrite};
use crate::model::{
    refusal::Refusal,
    topic::{Index, Offsets, PAGES_MAX, Page},
};

/// A head with more ranges than this moves some into pages.
pub(super) const HEAD_RANGES_MAX: usize = 256;

/// The pages while a command changes them.
#[derive(Clone, Default)]
pub(super) struct Pages {
    pub(super) index: Index,
    /// As it is stored.
    old_index: Index,
    loaded: BTreeMap<u64, Offsets>,
    changed: BTreeSet<u64>,
    /// The pages among whose offsets the head may have gained ranges.
    scattered: BTreeSet<u64>,
    /// A page is missing or unreadable. It counts as empty, and the command is refused at its end.
    is_corrupt: bool,
}

impl Draft<'_> {
    /// Reads the index, if the partition can have one.
    pub(super) fn open_pages(&mut self) -> PlanResult<()> {
        if !self.context.lists_retries() || (self.extra.parked.count == 0 && !self.head.needs_sweep) {
            return Ok(());
        }
        let index: Index = self.read(&self.partition.index())?.unwrap_or_default();

        // The record counts the offsets of pages as parked, so that older clients count them too. A draft does not.
        self.extra.parked.count = self.extra.parked.count.saturating_sub(index.count());
        self.pages.old_index = index.clone();
        self.pages.index = index;
        Ok(())
    }

    /// The number of listed offsets.
    pub(super) fn count_listed(&self) -> u64 {
        self.head.stored.count() + self.pages.index.count()
    }

    /// The number of listed offsets from this one on.
    pub(super) fn count_listed_from(&mut self, offset: u64) -> u64 {
        let in_page = self.page_of(offset).map_or(0, |page| page.count_from(offset));
        self.head.stored.count_from(offset) + in_page + self.pages.index.count_after(offset)
    }

    /// The lowest listed offset from this one on.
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

    /// Takes an offset off the list, and returns whether it was there.
    pub(super) fn unlist(&mut self, offset: u64) -> bool {
        self.head.stored.remove(offset) || self.take_from_page(offset)
    }

    /// Makes the head name an offset that a group is about to hold. Returns false if the offset is not listed.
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

    /// Notes that the head may have gained a range at this offset.
    pub(super) fn record_scattered(&mut self, offset: u64) {
        // Without retries only pending and dead messages are scattered, and those must stay in the head.
        if self.context.lists_retries() && (self.extra.retries > 0 || !self.pages.index.pages.is_empty()) {
            // The page is read now, so that the trial runs of `lookups` name it.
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

    /// A page that the index names.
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

    /// Moves ranges of a crowded head into the pages where this command has scattered offsets.
    fn spill_head_to_pages(&mut self) {
        let scattered = std::mem::take(&mut self.pages.scattered);
        let has_capacity = self.pages.index.pages.len() + scattered.len() <= PAGES_MAX;
        if scattered.is_empty() || self.head.stored.range_count() <= HEAD_RANGES_MAX || !has_capacity {
            return;
        }

        // A damaged group refuses its own commands. It must not hold up the timers of an expiry.
        let Ok(groups) = self.groups_except(None) else { return };
        let mut held = BTreeSet::new();
        for group in &groups {
            held.extend(group.pending.iter().map(|pending| pending.offset).chain(group.dead.from(0)));
        }

        // The newest range stays, since each publish extends it.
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

    /// Ends a command with the writes of the pages and their index.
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
