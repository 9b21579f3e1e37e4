//! Predicts which keys a log entry will read in a topic partition, so that a replica can prefetch them before applying
//! the entry.
//!
//! This is much cheaper than planning each command, and does not depend on which commands actually execute. The
//! prediction may include unnecessary keys. Missing a key only makes the event loop wait for the disk.

use std::collections::BTreeSet;

use super::{
    draft::{Draft, Lookup, Moment},
    retries::{RETRIES_PENDING_MAX, returns_per_command},
};
use crate::model::{
    topic::{
        Group, Head, KeyKind, MessageTotals, Name, OFFSETS_MAX, PENDING_MAX, Page, Partition, Publishing, Slot, Timer,
        TopicAction, Verdict,
    },
    types::{Entry, Key, Revision, Value},
};

/// Predicts which keys of a topic partition one log entry may read, and calls `lookup` for each of them. The prediction
/// is based on the records that `lookup` returns. `actions` are the entry's commands on the partition, and `expired`
/// are the partition's keys that the entry expires.
pub fn prefetch_keys(
    partition: &Partition,
    actions: &[&TopicAction],
    expired: &[KeyKind],
    context: Moment,
    lookup: Lookup<'_>,
) {
    // An expiry reads these keys even if the head is corrupt.
    context.has_timers().then(|| lookup(&partition.extra()));
    if context.lists_retries() && !expired.is_empty() {
        lookup(&partition.index());
    }

    // The entry may create the head before its commands run, so treat a partition without a head as a new one.
    let mut lookup = |key: &Key| lookup(key).or_else(|| (key == partition.head()).then(new_head)?);
    let Ok(draft) = Draft::open(partition, 0, context, &mut lookup) else { return };
    let may_be_queue = draft.head.limits.is_queue || actions.iter().any(|action| changes_settings(action));
    let mut lookups = Lookups { draft, actions, may_be_queue, offsets: Vec::new(), has_pins: false };
    lookups.has_pins = lookups.draft.extra.retries > 0 || !lookups.draft.pages.index.pages.is_empty();

    lookups.prefetch_actions();
    if context.has_timers() {
        lookups.prefetch_groups();
        lookups.prefetch_expired(expired);
    }
    lookups.prefetch_offsets(expired.len());
    if context.lists_retries() {
        lookups.prefetch_pages();
        lookups.prefetch_search(expired.len());
    }
    lookups.prefetch_oldest(expired.len());
}

fn new_head() -> Option<Entry> {
    let value = Value::new(Head::default().encode()).ok()?;
    Some(Entry { revision: Revision::default(), value })
}

fn changes_settings(action: &TopicAction) -> bool {
    matches!(action, TopicAction::RemoveGroup(_) | TopicAction::Configure(_) | TopicAction::Skip(..))
}

fn may_be_full(draft: &Draft<'_>, new: MessageTotals) -> bool {
    new.count > 0 && !draft.has_capacity_for(new.plus(draft.extra.outside_head()))
}

struct Lookups<'a> {
    draft: Draft<'a>,
    actions: &'a [&'a TopicAction],
    may_be_queue: bool,
    /// The offsets of the messages that the log entry may acknowledge, set aside for a retry, or requeue.
    offsets: Vec<u64>,
    /// Whether any message may be protected from deletion by a retry that is stored outside its consumer group's record
    /// (in a timer or a queue). Also set if this log entry may create such a retry.
    has_pins: bool,
}

impl Lookups<'_> {
    /// Prefetches the keys that the log entry's topic commands refer to directly.
    fn prefetch_actions(&mut self) {
        let partition = self.draft.partition;
        let has_timers = self.draft.context.has_timers();
        let fails = |action: &&TopicAction| match action {
            TopicAction::Ack(_, settlements) => {
                settlements.iter().any(|settlement| matches!(settlement.verdict, Verdict::RetryAfter(_)))
            }
            other => matches!(other, TopicAction::Fail(..)),
        };
        self.has_pins |= has_timers && self.actions.iter().any(fails);

        let mut last_group = None;
        for action in self.actions {
            if let Some(group) = action.group() {
                if last_group.replace(group) != Some(group) {
                    (self.draft.lookup)(&partition.group(group));
                }
                if has_timers && !matches!(action, TopicAction::Claim { .. } | TopicAction::Ack(..)) {
                    (self.draft.lookup)(&partition.reasons(group));
                }
            }

            match action {
                TopicAction::Publish(Publishing { id: Some(id), .. }) => drop((self.draft.lookup)(&partition.id(id))),
                TopicAction::Ack(_, settlements) => self.offsets.extend(settlements.iter().map(|one| one.offset)),
                TopicAction::Fail(_, deliveries, _) => self.offsets.extend(deliveries.iter().map(|(offset, _)| offset)),
                TopicAction::DiscardDead(_, offsets) | TopicAction::RetryDead(_, offsets) => {
                    self.offsets.extend(offsets)
                }
                TopicAction::Cancel { slots, .. } => slots.iter().for_each(|slot| self.prefetch_slot(*slot)),
                _ => {}
            }
        }

        if has_timers && last_group.is_some() {
            (self.draft.lookup)(&partition.clock());
        }
    }

    /// Prefetches two kinds of deliveries for the consumer groups that the log entry refers to:
    ///
    /// * Queued retries that are due, which a command may move back into their group.
    /// * Pending deliveries that a claim may evict if their group is full.
    fn prefetch_groups(&mut self) {
        let actions = self.actions;
        let swept = OFFSETS_MAX * actions.len();
        let cancels = actions.iter().filter(|action| matches!(action, TopicAction::Cancel { .. }));
        let cancelled: usize = cancels.map(|action| action.count()).sum();

        let mut names: Vec<&Name> = actions.iter().filter_map(|action| action.group()).collect();
        names.sort_unstable();
        names.dedup();
        for name in names {
            let own = actions.iter().filter(|action| action.group() == Some(name));
            let taken = own.clone().map(|action| match action {
                TopicAction::RemoveGroup(_) => swept,
                other => returns_per_command(other.count()),
            });
            let slots = self.draft.extra.group(name).map(|extra| extra.returns.slots());
            slots
                .into_iter()
                .flatten()
                .take(cancelled + taken.sum::<usize>())
                .for_each(|slot| self.prefetch_slot(slot));

            // Finishing a rewind's placeholder delivery may settle a message that no command refers to.
            if self.draft.extra.is_ordered
                && self.may_be_queue
                && let Ok(group) = self.draft.group(name)
            {
                let placeholder = group.pending.iter().find(|pending| pending.is_placeholder());
                self.offsets.extend(placeholder.map(|pending| pending.offset));
            }
            if own.clone().any(|action| matches!(action, TopicAction::Claim { .. })) {
                self.prefetch_evicted(name, own.map(|action| action.count()).sum());
            }
        }

        let retired: Vec<_> =
            self.draft.extra.retired.iter().rev().flat_map(|returns| returns.slots()).take(swept).collect();
        retired.into_iter().for_each(|slot| self.prefetch_slot(slot));
    }

    /// Schedules a prefetch of the pending deliveries that a consumer group may evict if it becomes full. `added` is
    /// the maximum number of deliveries that the log entry can add to the group.
    fn prefetch_evicted(&mut self, name: &Name, added: usize) {
        let entry = (self.draft.lookup)(&self.draft.partition.group(name));
        let retries = self.draft.extra.group(name).map_or(0, |extra| extra.retries);
        let returning = retries.min(RETRIES_PENDING_MAX as u64) as usize;
        if entry.as_ref().map_or(0, Group::pending_at_most) + added + returning <= PENDING_MAX {
            return;
        }

        let group = entry.and_then(|entry| Group::decode(entry).ok()).unwrap_or_default();
        let idle = group.pending.iter().filter(|pending| !pending.is_running(self.draft.context.time));
        self.offsets.extend(idle.map(|pending| pending.offset));
        self.has_pins |= !self.offsets.is_empty();
    }

    fn prefetch_expired(&mut self, expired: &[KeyKind]) {
        for kind in expired {
            match *kind {
                KeyKind::Slot(slot @ Slot::Timer { bytes: 0, .. }) => self.prefetch_slot(slot),
                KeyKind::Message(offset) if self.has_pins => self.offsets.push(offset),
                _ => {}
            }
        }
        if !expired.is_empty() {
            (self.draft.lookup)(&self.draft.partition.clock());
        }
    }

    fn prefetch_slot(&mut self, slot: Slot) {
        if let Ok(Some(Timer::Retry(retry))) = self.draft.read(&self.draft.partition.slot(slot)) {
            self.offsets.push(retry.offset);
        }
    }

    /// Prefetches the messages at [`Self::offsets`], along with the records that determine whether they can be deleted:
    /// each message's count of waiting retries, and the consumer groups.
    fn prefetch_offsets(&mut self, expired: usize) {
        let Draft { partition, lookup, head, context, pages, .. } = &mut self.draft;
        let is_needed = !self.offsets.is_empty() && (self.may_be_queue || self.has_pins);
        if is_needed {
            for offset in &self.offsets {
                lookup(&partition.message(*offset));
                if self.has_pins {
                    lookup(&partition.pin(*offset));
                }
                if let Some(number) = pages.index.page_of(*offset) {
                    lookup(&partition.page(number));
                }
            }
        }
        if is_needed || (expired > 0 && context.has_timers()) {
            head.groups.iter().for_each(|group| drop(lookup(&partition.group(group))));
        }
    }

    /// Returns the message offsets at which consumer groups may start reading when this log entry is applied.
    fn start_offsets(&mut self) -> BTreeSet<u64> {
        let mut starts = BTreeSet::new();
        let mut names = BTreeSet::new();
        for action in self.actions {
            match action {
                TopicAction::Claim { .. } => {}
                TopicAction::Rewind(_, offset) | TopicAction::Skip(_, offset) => {
                    starts.insert(self.draft.head.next.min(*offset));
                }
                // A later claim may recreate the group at offset 0.
                TopicAction::RemoveGroup(_) => _ = starts.insert(0),
                _ => continue,
            }
            names.extend(action.group());
        }

        for name in names {
            starts.insert(self.draft.group(name).map_or(0, |group| group.next));
        }
        starts
    }

    /// Prefetches the overflow pages that consumer groups may read as they advance, and the page index. These pages
    /// hold the message offsets that don't fit in the partition's head record.
    fn prefetch_pages(&mut self) {
        let partition = self.draft.partition;
        if self.actions.iter().any(|action| changes_settings(action)) {
            (self.draft.lookup)(&partition.index());
        }
        if self.draft.pages.index.pages.is_empty() {
            return;
        }

        let steps = self.offsets.len() + self.actions.iter().map(|action| action.count()).sum::<usize>();
        for start in self.start_offsets() {
            // Don't count the first page, since all of its offsets may be below the starting offset.
            let first = Page::number_of(start);
            let mut passed = 0;
            for &(number, count) in self.draft.pages.index.pages_from(first) {
                (self.draft.lookup)(&partition.page(number));
                passed += if number == first { 0 } else { count };
                if passed > steps as u64 {
                    break;
                }
            }
        }
    }

    /// Prefetches the records needed to search for parked messages, which are hidden while they wait for a retry. The
    /// search makes such messages visible again, so this also prefetches the messages that would then be the oldest.
    fn prefetch_search(&mut self, expired: usize) {
        if !self.draft.needs_search(0) {
            return;
        }
        let may_drop = self.actions.iter().any(|action| matches!(action, TopicAction::Configure(_)))
            || (self.draft.head.limits.drops_oldest && may_be_full(&self.draft, self.published()));
        let Some(from) = (if may_drop { Some(0) } else { self.start_offsets().first().copied() }) else { return };
        if !self.draft.needs_search(from) {
            return;
        }

        // Ignore errors: if a step is rejected here, the real command will be rejected too.
        let mut draft = self.draft.dry_run(self.draft.extra.clone());
        for _ in self.actions {
            let _ = draft.search_parked(from);
        }
        let _ = draft.groups_except(None);

        let offsets = self.offsets.clone();
        Lookups { draft, actions: self.actions, may_be_queue: true, offsets, has_pins: true }.prefetch_oldest(expired);
    }

    fn published(&self) -> MessageTotals {
        let mut new = MessageTotals::default();
        for message in self.actions.iter().filter_map(|action| action.messages()).flatten() {
            new.add(message.as_bytes().len() as u64);
        }
        new
    }

    /// Prefetches the partition's oldest messages, which may be deleted by a purge, to meet a size limit, or because
    /// all consumer groups have finished with them.
    fn prefetch_oldest(&mut self, expired: usize) {
        let actions = self.actions;
        let new = self.published();
        let purged = OFFSETS_MAX * actions.iter().filter(|action| matches!(action, TopicAction::Purge(_))).count();
        let changed = self.offsets.len() + expired;

        // The settings determine which messages are deleted, and the entry may change them between commands. Do one dry
        // run with the stored settings (represented by `Sweep`), and another after each change.
        let draft = &mut self.draft;
        for change in [&TopicAction::Sweep].into_iter().chain(actions.iter().copied().filter(|it| changes_settings(it)))
        {
            // Removing a group only starts a sweep if the group exists, and a claim in this entry may have just created
            // it.
            if let TopicAction::RemoveGroup(name) = change
                && let Some(claim) =
                    actions.iter().find(|it| matches!(it, TopicAction::Claim { group, .. } if group == name))
            {
                let _ = draft.change_settings(claim);
            }
            let _never_refused = draft.change_settings(change);
            if let TopicAction::Skip(group, offset) = change {
                let _ = draft.skip(group, *offset);
            }
            let may_be_full = may_be_full(draft, new);
            if !(may_be_full || draft.head.needs_sweep || expired + purged > 0) {
                continue;
            }

            // A new group stops a sweep, so predict the messages to drop both with and without the sweep.
            let needs_sweep = draft.head.needs_sweep;
            for sweeps in [false, true].into_iter().filter(|sweeps| !sweeps || needs_sweep) {
                let mut extra = draft.extra.clone();
                extra.retries = extra.retries.max(self.has_pins.into());
                extra.retired.clear();
                let mut trial = draft.dry_run(extra);
                trial.deletions_left = OFFSETS_MAX * actions.len() + changed;

                // Only the lookups matter here. If a step is rejected, the real command will be rejected too.
                if sweeps {
                    let _ = trial.sweep();
                }
                if may_be_full {
                    let _ = trial.drop_oldest_to_fit(new.plus(trial.extra.outside_head()));
                }

                // Any of these messages may be the oldest when a command checks that its key still exists. Parking a
                // message frees no space, so smaller messages may have to be dropped in its place.
                let deeper = if may_be_full && self.has_pins { trial.deletions_left } else { 0 };
                let mut next = 0;
                for _ in 0..1 + changed + purged + deeper {
                    let Some(offset) = trial.next_listed(next) else { break };
                    (trial.lookup)(&trial.partition.message(offset));
                    next = offset + 1;
                }
            }
        }
    }
}
