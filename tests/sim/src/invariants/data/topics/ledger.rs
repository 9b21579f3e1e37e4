//! Tracks the messages of one topic partition: which were published, which are still stored, and whether each deletion
//! was justified.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    refusal::Refusal,
    topic::{
        Head, KeyKind, Limits, Name, Partition, Publication, Publishing, Slot, Timer, TopicAction, TopicResult, Tuning,
    },
    types::{Ttl, Value},
    watch::{Event, EventKind},
};

use super::{
    COUNTED, CheckResult, CommandTimes, IN_ORDER, KEPT, NO_GAP, ON_TIME, OWN_LEVEL, REACHES_ALL, STORED_ONCE,
    TIME_RUNS,
    deliveries::{Deliveries, HiddenPeriod, Rules},
    ensure,
    records::Records,
};
use crate::invariants::facts::{TopicRun, TopicStep};

/// The checker's independent model of a topic partition's messages and consumer groups.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The topic partition's main metadata record, as last written by the shard. The checker never trusts it, but
    /// compares it with its own model.
    pub(super) head: Head,
    pub(super) records: Records,
    /// Whether the topic partition exists, which it does once its main metadata record is written. The next field,
    /// `has_begun`, is whether the partition has since processed a command or a key expiry.
    pub(super) exists: bool,
    has_begun: bool,
    /// Whether the shard was at feature level 5 or later during the partition's last command or key expiry. From that
    /// feature level on, a message that awaits a retry stays in the partition's list of message offsets.
    ///
    /// The next field, `may_search`, additionally requires that some stored messages were still missing from that list,
    /// having been removed at feature level 4.
    lists_retries: bool,
    may_search: bool,
    limits: Limits,
    tuning: Tuning,
    is_ordered: bool,
    /// Every message ever published to the partition, indexed by offset.
    published: Vec<Value>,
    /// The offsets of all messages that the topic partition stores. The next field, `listed`, holds only those that the
    /// partition's metadata lists. At feature level 4, that can exclude messages that await a retry.
    stored: BTreeSet<u64>,
    listed: BTreeSet<u64>,
    delayed: Vec<(Value, HiddenPeriod)>,
    ids: BTreeMap<Vec<u8>, Publication>,
    dropped: u64,
    groups: BTreeMap<Name, Deliveries>,
    /// The offsets and values of the messages that were written since the partition was last checked. The next field,
    /// `deleted`, holds the offsets of those that were deleted.
    written: Vec<(u64, Value)>,
    deleted: Vec<u64>,
    /// The simulated time of the partition's last command or expiry, in microseconds.
    pub last_micros: u64,
}

impl Ledger {
    /// Returns the offset that the next published message will get.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.published.len() as u64
    }

    /// Checks whether any messages are still waiting for their publish delay to elapse.
    #[must_use]
    pub fn has_delayed(&self) -> bool {
        !self.delayed.is_empty()
    }

    /// Returns the longest publish delay, visibility timeout or retry delay of any pending message, in microseconds.
    #[must_use]
    pub fn longest_wait(&self) -> u64 {
        let delays = self.delayed.iter().map(|(_, hidden)| hidden.micros);
        delays.chain(self.groups.values().map(Deliveries::longest_wait)).max().unwrap_or(0)
    }

    /// Returns how long the partition retains a deduplication id.
    #[must_use]
    pub fn dedup_window(&self) -> Ttl {
        self.tuning.dedup_window
    }

    /// Returns the storage locations of the partition's delayed messages and scheduled retries. Each is either a timer,
    /// or a position in a consumer group's queue of retries that are due.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.records.slots.keys().copied()
    }

    /// Returns the offset of a stored message that the consumer group has neither settled nor dead-lettered, if there
    /// is one.
    #[must_use]
    pub fn unsettled_for(&self, group: &Name) -> Option<u64> {
        let Some(group) = self.groups.get(group) else { return self.reachable().first().copied() };
        let is_new_or_open =
            |offset| self.reachable().contains(&offset) && !group.has_settled(offset) && !group.is_dead(offset);
        self.stored.iter().copied().find(|offset| group.is_awaiting_retry(*offset) || is_new_or_open(*offset))
    }

    /// Returns the offsets of the messages that a new consumer group must receive.
    fn reachable(&self) -> &BTreeSet<u64> {
        if self.lists_retries { &self.stored } else { &self.listed }
    }

    /// Returns the offsets of the stored messages that the consumer group has dead-lettered.
    pub fn dead_for(&self, group: &Name) -> impl Iterator<Item = u64> {
        self.stored
            .iter()
            .copied()
            .filter(move |offset| self.groups.get(group).is_some_and(|group| group.is_dead(*offset)))
    }

    /// Checks a subscriber's advance from offset `from` to offset `to`. `last` is the message that it received, if any,
    /// which must be the one just before `to`.
    ///
    /// # Errors
    /// Fails if `last` is the wrong message, or if the subscriber skipped a stored message. A message may be skipped if
    /// it was ever missing from the partition's main metadata record. Only kv-client searches for such messages, and
    /// the simulated subscriber doesn't.
    pub fn received(&self, from: u64, to: u64, last: Option<&Value>) -> CheckResult {
        let passed = from..to - u64::from(last.is_some());
        let is_correct = (from..=self.next()).contains(&passed.end)
            && last.is_none_or(|last| self.published.get(passed.end as usize) == Some(last))
            && self.stored.range(passed).all(|offset| self.records.ever_outside_head.contains(offset));
        ensure(is_correct, IN_ORDER, || {
            format!("a subscriber goes from {from} to {to} with {last:?}, of {:?}", self.stored)
        })
    }

    pub(super) fn changed(&mut self, offset: u64, change: &Event) {
        match change.kind {
            // The expiry checker verifies that the message was old enough.
            EventKind::Expired => {
                self.dropped += u64::from(self.stored.remove(&offset));
                self.listed.remove(&offset);
            }
            EventKind::Delete => self.deleted.push(offset),
            _ => self.written.push((offset, change.value.clone())),
        }
    }

    /// Initializes the model of a newly created topic partition, taking its options and consumer groups from its
    /// metadata record.
    pub(super) fn create(&mut self) {
        self.exists = true;
        self.limits = self.head.limits;
        self.groups = self.head.groups.iter().map(|name| (name.clone(), Deliveries::default())).collect();
    }

    fn begin(&mut self, step: &TopicStep, times: &mut CommandTimes<'_>) -> CheckResult {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.is_ordered = self.records.extra.is_ordered;
            self.tuning = self.records.first_tuning.unwrap_or_default();
        }
        self.last_micros = times.ran_micros;
        self.lists_retries = times.lists_retries;
        self.may_search = times.lists_retries && self.stored.len() > self.listed.len();
        std::mem::take(&mut self.records.expired_ids).iter().for_each(|id| _ = self.ids.remove(id));

        for (key, ttl) in &step.ttls {
            let ttl = match Partition::of_key(key.as_bytes()) {
                Some((_, KeyKind::Message(_))) => self.limits.age_max,
                Some((_, KeyKind::Id)) => Some(self.tuning.dedup_window),
                _ => Some(*ttl),
            };
            ttl.into_iter().for_each(|ttl| times.expiry.record_ttl(key.clone(), ttl, times.called_micros));
        }

        let mut kinds = step.writes.iter().filter_map(|(key, _)| Some(Partition::of_key(key.as_bytes())?.1));
        let too_new = kinds.find(|kind| match kind {
            KeyKind::Head | KeyKind::Message(_) | KeyKind::Group => false,
            KeyKind::Index | KeyKind::Page(_) => !times.lists_retries,
            _ => !times.has_timers,
        });
        ensure(too_new.is_none(), OWN_LEVEL, || format!("it writes a key of {too_new:?}"))
    }

    pub(super) fn ran(&mut self, run: &TopicRun, times: &mut CommandTimes<'_>) -> CheckResult {
        self.begin(&run.step, times)?;
        let action = &run.command.action;
        let is_duplicate = matches!(run.result, Ok(TopicResult::Published(Publication { is_duplicate: true, .. })));
        let new = action.messages().filter(|_| !is_duplicate).unwrap_or_default();

        // A command sweeps before it acts, so messages deleted during a rewind are checked against the state before the
        // rewind.
        if matches!(action, TopicAction::Rewind(..)) {
            std::mem::take(&mut self.deleted).into_iter().try_for_each(|offset| self.delete(offset, None, &[]))?;
        }
        match &run.result {
            Ok(result) => self.done(action, result, times)?,
            Err(refusal) => self.refused(action, *refusal, new)?,
        }
        self.record_parked();
        std::mem::take(&mut self.deleted).into_iter().try_for_each(|offset| self.delete(offset, Some(action), new))?;

        match (action, &run.result) {
            (_, Ok(TopicResult::Appended(first))) => self.append(*first, new)?,
            (TopicAction::Publish(publishing), Ok(TopicResult::Published(reported))) => {
                self.publish(publishing, *reported, times)?
            }
            _ => {}
        }
        self.end(times)?;

        // Only the next claim reveals whether the messages in the return queue still exist.
        if let (Some(name), Ok(TopicResult::Claimed(claimed))) = (action.group(), &run.result) {
            let can_claim = self.groups[name].can_claim(self.rules(times), times);
            let has_returns = self.records.extra.group(name).is_some_and(|group| group.returns.count() > 0);
            let is_correct = claimed.has_more == can_claim || (claimed.has_more && (has_returns || self.may_search));
            ensure(is_correct, IN_ORDER, || format!("whether another claim gets something is {can_claim}"))?;
        }
        Ok(())
    }

    /// Checks the changes that the shard made in response to the expiry of some of the partition's keys.
    pub(super) fn expired(&mut self, step: &TopicStep, times: &mut CommandTimes<'_>) -> CheckResult {
        self.begin(step, times)?;
        std::mem::take(&mut self.deleted).into_iter().try_for_each(|offset| self.delete(offset, None, &[]))?;

        for (offset, message) in std::mem::take(&mut self.written) {
            let at = self.delayed.iter().position(|(delayed, _)| *delayed == message);
            let (_, hidden) =
                at.map(|at| self.delayed.remove(at)).ok_or((STORED_ONCE, format!("{message:?} is not delayed")))?;
            ensure(hidden.has_passed(times), ON_TIME, || format!("{message:?} comes within {hidden:?}"))?;
            ensure(offset == self.next(), NO_GAP, || format!("the next offset is {}", self.next()))?;
            self.store(message);
        }
        self.end(times)
    }

    fn rules(&self, times: &CommandTimes<'_>) -> Rules<'_> {
        let is_ordered = self.is_ordered && times.has_timers;
        Rules {
            listed: self.reachable(),
            is_searching: false,
            attempts_max: self.limits.attempts_max,
            tuning: self.tuning,
            is_ordered,
        }
    }

    /// Runs `change` on a consumer group's delivery state, after pruning dropped messages from it. Fails if the group
    /// doesn't exist.
    fn with_group(
        &mut self,
        name: &Name,
        times: &CommandTimes<'_>,
        change: impl FnOnce(&mut Deliveries, &Self) -> CheckResult,
    ) -> CheckResult {
        let mut group = self.groups.remove(name).ok_or_else(|| (COUNTED, format!("there is no group {name}")))?;
        group.forget_dropped(self.rules(times), times);
        let checked = change(&mut group, self);
        self.groups.insert(name.clone(), group);
        checked
    }

    fn done(&mut self, action: &TopicAction, result: &TopicResult, times: &CommandTimes<'_>) -> CheckResult {
        match (action, result) {
            (TopicAction::Append(_), TopicResult::Appended(_))
            | (TopicAction::Publish(_), TopicResult::Published(_))
            | (TopicAction::Sweep | TopicAction::Purge(_), _) => {}
            (TopicAction::Configure(limits), _) => self.limits = *limits,
            (TopicAction::Tune(tuning), _) => self.tuning = *tuning,
            (TopicAction::RemoveGroup(name), _) => drop(self.groups.remove(name)),
            (TopicAction::Cancel { end, slots }, _) => self.cancel(*end, slots),

            (TopicAction::Claim { group: name, count, visibility }, TopicResult::Claimed(claimed)) => {
                self.groups.entry(name.clone()).or_default();
                self.with_group(name, times, |group, ledger| {
                    // While a shard searches for parked messages, it may withhold new messages, but must never skip
                    // one.
                    let is_searching = ledger.may_search && !group.gets_new(claimed);
                    group.claimed(
                        claimed,
                        *count,
                        *visibility,
                        Rules { is_searching, ..ledger.rules(times) },
                        times,
                    )?;
                    if is_searching {
                        group.prefers_new_message =
                            ledger.records.extra.group(name).is_some_and(|own| own.new_goes_first);
                    }
                    Ok(())
                })?;
            }
            (TopicAction::Ack(name, settlements), _) => self.with_group(name, times, |group, ledger| {
                settlements.iter().try_for_each(|settlement| group.settle(settlement, ledger.rules(times), times))
            })?,
            (TopicAction::Fail(name, deliveries, failure), _) => self.with_group(name, times, |group, ledger| {
                deliveries
                    .iter()
                    .try_for_each(|&(offset, token)| group.fail(offset, token, failure, ledger.rules(times), times))
            })?,
            (TopicAction::RetryDead(name, offsets) | TopicAction::DiscardDead(name, offsets), _) => {
                self.with_group(name, times, |group, _| {
                    group.resolve_dead(offsets, matches!(action, TopicAction::RetryDead(..)));
                    Ok(())
                })?;
            }
            (TopicAction::Rewind(name, offset), _) => self.with_group(name, times, |group, ledger| {
                group.rewind(*offset, ledger.rules(times), times);
                Ok(())
            })?,
            (TopicAction::Skip(name, offset), _) => self.with_group(name, times, |group, ledger| {
                group.skip(ledger.next().min(*offset), times);
                Ok(())
            })?,

            _ => return Err((COUNTED, "the result is that of another command".to_owned())),
        }
        Ok(())
    }

    /// Applies a `Cancel` command to the checker's model of the partition. Removes the delayed messages and scheduled
    /// retries that the command was allowed to delete. If the shard deleted others too, its message counts will no
    /// longer match the model, and a later check fails.
    fn cancel(&mut self, end: u64, slots: &[Slot]) {
        for (_, timer) in self.records.emptied.iter().filter(|(slot, _)| slots.contains(slot)) {
            match timer {
                Timer::Message(message) => self.delayed.retain(|(delayed, _)| delayed != message),
                Timer::Retry(retry) if retry.offset < end => {
                    let group = self.records.name_of(retry.group_id).and_then(|name| self.groups.get_mut(name));
                    group.into_iter().for_each(|group| group.cancel(retry.offset));
                }
                Timer::Retry(_) => {}
            }
        }
    }

    fn refused(&self, action: &TopicAction, refusal: Refusal, new: &[Value]) -> CheckResult {
        let group = action.group().and_then(|name| self.groups.get(name));
        let is_late =
            |offset, token| group.is_some_and(|group| !group.is_held(offset, token) || !self.stored.contains(&offset));
        let is_repeated =
            matches!(action, TopicAction::Publish(Publishing { id: Some(id), .. }) if self.ids.contains_key(&id[..]));

        // At level 4, the rejected command's sweep would have parked more messages, so those can count against the
        // limit too.
        let may_park = self.head.needs_sweep && !self.lists_retries;
        let kept = self.stored.iter().filter(|offset| !self.reachable().contains(offset) || may_park);
        let kept =
            kept.map(|offset| &self.published[*offset as usize]).chain(self.delayed.iter().map(|(message, _)| message));
        let has_reason = match (refusal, action) {
            _ if is_repeated => false,
            (Refusal::Full, _) if self.limits.drops_oldest => {
                !self.fits(kept.chain(new)) && !self.records.slots.is_empty()
            }
            (Refusal::Full, _) => !new.is_empty() && !self.has_capacity(new),
            (Refusal::Again, _) => (!self.deleted.is_empty() || self.records.has_swept()) && !self.has_capacity(new),
            (Refusal::NeverFits, _) => !self.fits(new.iter()),
            (Refusal::Late, TopicAction::Ack(_, settlements)) => {
                settlements.iter().any(|one| is_late(one.offset, one.token))
            }
            (Refusal::Late, TopicAction::Fail(_, deliveries, _)) => {
                deliveries.iter().any(|&(offset, token)| is_late(offset, token))
            }
            (Refusal::NoGroup, TopicAction::Claim { .. } | TopicAction::RemoveGroup(_)) => false,
            (Refusal::NoGroup, _) => action.group().is_some() && group.is_none(),
            _ => false,
        };
        ensure(has_reason, COUNTED, || {
            format!("the refusal has no reason with {:?} and {:?}", self.limits, self.stored)
        })
    }

    fn publish(&mut self, publishing: &Publishing, reported: Publication, times: &CommandTimes<'_>) -> CheckResult {
        let Publishing { messages, delay, id } = publishing;
        let first = Publication { offset: self.next(), is_delayed: delay.is_some(), is_duplicate: false };
        let earlier = id.as_ref().and_then(|id| self.ids.get(&id[..]));
        let expected = earlier.map_or(first, |earlier| Publication { is_duplicate: true, ..*earlier });
        ensure(reported == expected, STORED_ONCE, || format!("the result should be {expected:?}"))?;
        if reported.is_duplicate {
            return Ok(());
        }

        self.ids.extend(id.as_ref().map(|id| (id.to_vec(), first)));
        delay.map_or(Ok(()), |delay| self.delay(messages, delay, times))?;
        if delay.is_none() { self.append(reported.offset, messages) } else { Ok(()) }
    }

    fn delay(&mut self, new: &[Value], delay: Ttl, times: &CommandTimes<'_>) -> CheckResult {
        self.check_new(new)?;
        self.delayed.extend(new.iter().map(|message| (message.clone(), HiddenPeriod::new(delay, times))));
        Ok(())
    }

    fn append(&mut self, first: u64, new: &[Value]) -> CheckResult {
        ensure(first == self.next(), NO_GAP, || format!("the next offset is {}", self.next()))?;
        let written = std::mem::take(&mut self.written);
        let is_own = written.iter().cloned().eq((first..).zip(new.iter().cloned()));
        ensure(is_own, STORED_ONCE, || format!("{written:?} are other messages"))?;

        self.check_new(new)?;
        new.iter().for_each(|message| self.store(message.clone()));
        Ok(())
    }

    fn check_new(&self, new: &[Value]) -> CheckResult {
        let is_known =
            |message| self.published.contains(message) || self.delayed.iter().any(|(delayed, _)| delayed == message);
        ensure(!new.iter().any(is_known), STORED_ONCE, || format!("{new:?} were stored before"))?;
        ensure(self.has_capacity(new), COUNTED, || format!("they exceed {:?}", self.limits))
    }

    fn store(&mut self, message: Value) {
        self.stored.insert(self.next());
        self.listed.insert(self.next());
        self.published.push(message);
    }

    /// Records which messages were just *parked*: removed from the partition's list of message offsets, but not
    /// deleted. [`Self::end`] later checks that this was allowed.
    fn record_parked(&mut self) {
        let Self { listed, head, deleted, records, .. } = self;
        let parked: Vec<_> = listed
            .iter()
            .copied()
            .filter(|offset| !head.stored.contains(*offset) && !records.is_paged(*offset) && !deleted.contains(offset))
            .collect();
        for offset in parked {
            listed.remove(&offset);
            records.newly_parked.push(offset);
        }
    }

    /// Checks that the shard was allowed to delete the message at `offset`, and removes it from the model. `action` is
    /// the command that deleted the message, or `None` if an expiry did. `new` holds any messages that the command
    /// publishes.
    fn delete(&mut self, offset: u64, action: Option<&TopicAction>, new: &[Value]) -> CheckResult {
        let is_purged = matches!(action, Some(TopicAction::Purge(end)) if offset < *end);
        let is_abandoned =
            !self.reachable().contains(&offset) && !self.groups.values().any(|group| group.is_awaiting_retry(offset));

        if !(self.is_fully_settled(offset) && !self.records.is_pinned(offset) || is_purged || is_abandoned) {
            let frees_capacity = self.limits.drops_oldest && !new.is_empty() && !self.has_capacity(new);
            ensure(frees_capacity && self.reachable().first() == Some(&offset), KEPT, || {
                format!("{offset} is deleted")
            })?;
            self.dropped += 1;
        }
        self.stored.remove(&offset);
        self.listed.remove(&offset);
        Ok(())
    }

    /// Checks whether the topic is a queue and all of its consumer groups have settled the message.
    fn is_fully_settled(&self, offset: u64) -> bool {
        self.limits.is_queue && !self.groups.is_empty() && self.groups.values().all(|group| group.has_settled(offset))
    }

    fn messages<'a>(&'a self, offsets: &'a BTreeSet<u64>) -> impl Iterator<Item = &'a Value> {
        offsets.iter().map(|offset| &self.published[*offset as usize])
    }

    fn has_capacity(&self, new: &[Value]) -> bool {
        self.fits(self.messages(&self.stored).chain(self.delayed.iter().map(|(message, _)| message)).chain(new))
    }

    fn fits<'a>(&self, messages: impl Iterator<Item = &'a Value>) -> bool {
        let (count, bytes) = size_of_all(messages);
        [(count, self.limits.messages_max), (bytes, self.limits.bytes_max)]
            .iter()
            .all(|(has, most)| *most == 0 || has <= most)
    }

    /// Compares the topic partition's stored records with the checker's model, after a command ran or keys expired.
    fn end(&mut self, times: &CommandTimes<'_>) -> CheckResult {
        ensure(self.written.is_empty(), STORED_ONCE, || format!("nobody has published {:?}", self.written))?;

        // A parked message can be listed again because a search found it or its retry finished.
        self.listed.extend(self.stored.iter().filter(|offset| self.head.stored.contains(**offset)));
        self.listed.extend(self.records.paged().filter(|offset| self.stored.contains(offset)));
        for (name, record) in std::mem::take(&mut self.records.groups) {
            let mut group = self.groups.remove(&name).ok_or_else(|| (COUNTED, format!("there is no group {name}")))?;
            for retry in self.records.returned_duplicates(&name) {
                group.exchange(&retry, &record, times);
            }
            group.written(&record, &self.stored, self.rules(times), times)?;
            self.groups.insert(name, group);
        }
        self.records.emptied.clear();

        for offset in std::mem::take(&mut self.records.newly_parked) {
            ensure(!times.lists_retries, REACHES_ALL, || format!("{offset} is stored, but no longer listed"))?;
            let is_free = self.limits.is_queue && self.groups.values().all(|group| group.can_unlist(offset));
            ensure(is_free && self.records.is_pinned(offset), KEPT, || format!("the head no longer names {offset}"))?;
            self.records.ever_outside_head.insert(offset);
        }

        self.check_head()?;
        self.check_timers(times)
    }

    fn check_head(&self) -> CheckResult {
        let head = &self.head;
        ensure(head.next == self.next(), NO_GAP, || format!("{head:?} follows {} messages", self.next()))?;
        let counts = (size_of_all(self.messages(&self.listed)).1, self.dropped, self.limits);
        let mut named: Vec<_> = head.stored.from(0).chain(self.records.paged()).collect();
        named.sort();
        let is_accurate = (head.bytes, head.dropped, head.limits) == counts
            && named.iter().eq(&self.listed)
            && BTreeSet::from_iter(&head.groups).into_iter().eq(self.groups.keys());
        ensure(is_accurate, COUNTED, || format!("{head:?} should have {counts:?} and {:?}", self.listed))?;

        // After a rewind or the removal of a group, an obsolete retry may keep its message stored until the retry
        // finishes.
        let is_kept = |offset| self.lists_retries && self.records.is_pinned(offset);
        let spent = self.listed.iter().find(|offset| self.is_fully_settled(**offset) && !is_kept(**offset));
        ensure(spent.is_none() || head.needs_sweep, COUNTED, || format!("the queue keeps {spent:?}, which is settled"))
    }

    fn check_timers(&self, times: &CommandTimes<'_>) -> CheckResult {
        let records = &self.records;
        let parked = self.stored.difference(&self.listed).map(|offset| (*offset, &self.published[*offset as usize]));
        records.check_counts(&parked.collect())?;
        let has_options = (records.extra.tuning, records.extra.is_ordered) == (self.tuning, self.is_ordered);
        ensure(has_options, COUNTED, || format!("{:?} should have {:?}", records.extra, self.tuning))?;

        let has_timers = records.delayed().eq(self.delayed.iter().map(|(message, _)| message));
        ensure(has_timers, ON_TIME, || format!("the timers are not those of {:?}", self.delayed))?;

        for (name, group) in &self.groups {
            let retried = records.retried_by(name);
            let lost = group.awaiting_retry().find(|offset| self.stored.contains(offset) && !retried.contains(offset));
            ensure(lost.is_none(), KEPT, || format!("{name} has no retry for {lost:?}"))?;

            let waiting = group.needing_clock(&self.listed, times).filter(|_| !records.has_clock);
            ensure(waiting.is_none(), TIME_RUNS, || {
                format!("no key has a deadline, and {name} waits for {waiting:?}")
            })?;
        }
        Ok(())
    }
}

/// Returns the number of messages and their total size in bytes.
pub(super) fn size_of_all<'a>(messages: impl Iterator<Item = &'a Value>) -> (u64, u64) {
    messages.fold((0, 0), |(count, bytes), message| (count + 1, bytes + message.as_bytes().len() as u64))
}
