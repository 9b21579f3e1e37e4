//! A topic partition's records other than its head and messages, as last written by the shard. They are checked against
//! the ledger and never trusted.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    topic::{Extra, Group, Index, KeyKind, MessageTotals, Name, Offsets, Page, Pin, Retry, Slot, Timer, Tuning},
    types::{Entry, Value},
    watch::{Event, EventKind},
};

use super::{COUNTED, CheckResult, ensure, group_of, ledger::size_of_all};

/// The records of a topic partition other than its main metadata and its messages. These include timers, reference
/// counts for messages that await a retry, and the pages of message offsets that don't fit in the main metadata.
#[derive(Debug, Default)]
pub(super) struct Records {
    pub(super) extra: Extra,
    pub(super) slots: BTreeMap<Slot, Timer>,
    pins: BTreeMap<u64, Pin>,
    index: Index,
    pages: BTreeMap<u64, Offsets>,
    pub(super) has_clock: bool,
    /// The retry backoff and deduplication options that the topic partition started with, taken from the first version
    /// of its `Extra` record. `None` if that record was never written.
    pub(super) first_tuning: Option<Tuning>,
    /// The offsets of the stored messages that, at some point, were not listed in the partition's main metadata record.
    pub(super) ever_outside_head: BTreeSet<u64>,
    /// The offsets of the messages that were *parked* since the partition was last checked. A parked message is still
    /// stored, but no longer in the partition's list of message offsets.
    ///
    /// The next three fields hold the other changes since that check:
    ///
    /// - `groups`: the consumer group records that were written.
    /// - `emptied`: the retries and delayed messages that a command removed.
    /// - `expired_ids`: the deduplication ids that expired.
    pub(super) newly_parked: Vec<u64>,
    pub(super) groups: Vec<(Name, Group)>,
    pub(super) emptied: Vec<(Slot, Timer)>,
    pub(super) expired_ids: Vec<Vec<u8>>,
}

impl Records {
    /// Updates the records with a change to one of the partition's keys. `rest` is the part of the key after the
    /// partition's prefix.
    pub(super) fn changed(&mut self, topic_id: u64, kind: KeyKind, rest: &[u8], change: &Event) -> CheckResult {
        let entry = Entry { revision: change.revision, value: change.value.clone() };
        let is_put = change.kind == EventKind::Put;
        let unreadable = |error| (COUNTED, format!("{change:?}: {error}"));

        match kind {
            KeyKind::Extra if is_put => {
                self.extra = Extra::decode(entry).map_err(unreadable)?;
                self.first_tuning.get_or_insert(self.extra.tuning);
            }
            KeyKind::Slot(slot) if is_put => drop(self.slots.insert(slot, Timer::decode(entry).map_err(unreadable)?.1)),
            KeyKind::Slot(slot) => {
                let timer = self.slots.remove(&slot).filter(|_| change.kind == EventKind::Delete);
                self.emptied.extend(timer.map(|timer| (slot, timer)));
            }
            KeyKind::Pin(offset) if is_put => _ = self.pins.insert(offset, Pin::decode(entry).map_err(unreadable)?.1),
            KeyKind::Pin(offset) => _ = self.pins.remove(&offset),
            KeyKind::Index => self.index = Index::of_topic(topic_id, is_put.then_some(entry)).map_err(unreadable)?,
            KeyKind::Page(number) if is_put => {
                let Page(offsets) = Page::of_topic(topic_id, Some(entry)).map_err(unreadable)?;
                self.ever_outside_head.extend(offsets.from(0));
                self.pages.insert(number, offsets);
            }
            KeyKind::Page(number) => drop(self.pages.remove(&number)),
            KeyKind::Clock => self.has_clock = is_put,
            KeyKind::Id if !is_put => self.expired_ids.push(rest["i/".len()..].to_vec()),
            KeyKind::Group if is_put => {
                let group = Group::decode(entry).map_err(unreadable)?;
                self.groups.extend(group_of(&change.key).map(|(_, name)| (name, group)));
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns all message offsets in the partition's overflow pages, which list the offsets that don't fit in its head
    /// record.
    pub(super) fn paged(&self) -> impl Iterator<Item = u64> {
        self.pages.values().flat_map(|page| page.from(0))
    }

    pub(super) fn is_paged(&self, offset: u64) -> bool {
        self.pages.get(&Page::number_of(offset)).is_some_and(|page| page.contains(offset))
    }

    pub(super) fn is_pinned(&self, offset: u64) -> bool {
        self.pins.contains_key(&offset)
    }

    /// Checks whether the current topic command or expiry may have deleted records other than messages, such as timers.
    /// Such records also count towards the limit on deletions, so the limit may have been reached.
    pub(super) fn has_swept(&self) -> bool {
        !self.emptied.is_empty() || !self.pins.is_empty() || !self.extra.retired.is_empty()
    }

    pub(super) fn delayed(&self) -> impl Iterator<Item = &Value> {
        self.slots.values().filter_map(|timer| if let Timer::Message(message) = timer { Some(message) } else { None })
    }

    fn retries(&self) -> impl Iterator<Item = &Retry> {
        self.slots.values().filter_map(|timer| if let Timer::Retry(retry) = timer { Some(retry) } else { None })
    }

    /// Returns the name of the consumer group with the given id.
    pub(super) fn name_of(&self, group_id: u64) -> Option<&Name> {
        self.extra.groups.iter().find(|group| group.returns.group_id == group_id).map(|group| &group.name)
    }

    /// Returns the offsets for which a consumer group has a retry in a timer or in its return queue.
    pub(super) fn retried_by(&self, name: &Name) -> BTreeSet<u64> {
        self.retries().filter(|retry| self.name_of(retry.group_id) == Some(name)).map(|retry| retry.offset).collect()
    }

    /// Returns the duplicate retries that were just taken from a consumer group's queue of due retries. A retry is a
    /// duplicate if another retry of the same message is still waiting.
    pub(super) fn returned_duplicates(&self, name: &Name) -> Vec<Retry> {
        let returned = self.emptied.iter().filter_map(|emptied| match emptied {
            (Slot::Return { group_id, .. }, Timer::Retry(retry)) if self.name_of(*group_id) == Some(name) => {
                Some(*retry)
            }
            _ => None,
        });
        let waiting = std::cell::LazyCell::new(|| self.retried_by(name));
        returned.filter(|retry| waiting.contains(&retry.offset)).collect()
    }

    /// Checks that the counters in the topic partition's metadata match the keys that actually exist. `parked` holds
    /// the messages that are stored, but missing from the partition's list of message offsets.
    pub(super) fn check_counts(&self, parked: &BTreeMap<u64, &Value>) -> CheckResult {
        let extra = &self.extra;
        let amount = |(count, bytes)| MessageTotals { count, bytes };
        let delayed = amount(size_of_all(self.delayed()));
        ensure(extra.delayed == delayed, COUNTED, || format!("{extra:?} has timers for {delayed:?}"))?;

        let pages: Vec<_> = self.pages.iter().map(|(number, page)| (*number, page.count())).collect();
        ensure(self.index.pages == pages, COUNTED, || format!("{:?} should have {pages:?}", self.index))?;
        let (count, bytes) = size_of_all(parked.values().copied());
        let is_counted = extra.parked == amount((count + self.index.count(), bytes));
        ensure(is_counted, COUNTED, || format!("{extra:?} has parked {:?}", parked.keys()))?;

        let mut pins = BTreeMap::<_, Pin>::new();
        for retry in self.retries() {
            pins.entry(retry.offset).or_default().retries += 1;
        }
        for (offset, message) in parked {
            pins.entry(*offset).or_default().parked_bytes = Some(message.as_bytes().len() as u64);
        }
        ensure(pins == self.pins, COUNTED, || format!("the pins are {:?}, and should be {pins:?}", self.pins))?;

        let count =
            |of: Option<u64>| self.retries().filter(|retry| of.is_none_or(|id| id == retry.group_id)).count() as u64;
        let is_counted = extra.retries == count(None)
            && extra.groups.iter().all(|group| group.retries == count(Some(group.returns.group_id)));
        ensure(is_counted, COUNTED, || format!("{extra:?} has {} retries", count(None)))?;

        let queues = || extra.groups.iter().map(|group| &group.returns).chain(&extra.retired);
        let stranded = self.slots.keys().find(|slot| match slot {
            Slot::Return { group_id, position } => {
                !queues().any(|queue| queue.group_id == *group_id && queue.positions.contains(position))
            }
            Slot::Timer { .. } => false,
        });
        ensure(stranded.is_none(), COUNTED, || format!("{stranded:?} is in no queue of {extra:?}"))
    }
}
