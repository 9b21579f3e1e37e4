//! Consumer logic: which messages a claim receives, and how deliveries are settled.
//!
//! From level 4 on, claims alternate between due retries and new messages, so that neither can starve the other. An
//! ordered topic has no such choice: a group receives its lowest unsettled offset, and nothing else until that delivery
//! has finished.

use std::collections::VecDeque;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    draft::{Draft, PlanResult},
    retries::{RETRIES_PENDING_MAX, return_capacity},
};
use crate::model::{
    topic::{
        Claimed, DEAD_MAX, DeadLetterReasons, Failure, Group, Name, PENDING_MAX, PendingDelivery, Settlement,
        TopicResult, Verdict,
    },
    types::{LogTime, Ttl},
};

/// A consumer group that a command is in the process of modifying.
struct GroupChange<'a> {
    name: &'a Name,
    group: Group,
    /// The offsets of the messages that the command removed from the consumer group's pending deliveries, because they
    /// were acknowledged or moved to retry timers.
    settled: Vec<u64>,
}

impl Draft<'_> {
    pub(super) fn claim(&mut self, name: &Name, count: usize, visibility: Ttl) -> PlanResult<TopicResult> {
        let moment = self.context;
        let mut change = self.change(name)?;
        self.dead_letter_exhausted(&mut change.group);
        self.end_expired_placeholder(&mut change);
        self.search_parked(change.group.next)?;

        // The token includes the time because a cluster that was restored from disk copies reuses revisions.
        let token = xxh3_64_with_seed(&moment.time.0.to_le_bytes(), moment.revision.0).max(1);
        let mut due = self.due_in_order(&change.group);
        let mut deliveries = Vec::new();
        while deliveries.len() < count
            && let Some((offset, attempts)) = self.choose(&mut change, &mut due)?
        {
            change.group.set(PendingDelivery { offset, token, due: moment.after(visibility), attempts });
            deliveries.push((offset, attempts));
        }

        let group = self.finish_group_change(change, count)?;
        let has_more = self.claimable(name, &group) > 0;
        self.put_group(name, group);
        Ok(TopicResult::Claimed(Box::new(Claimed { token, revision: moment.revision, deliveries, has_more })))
    }

    /// Dead-letters the group's deliveries whose last allowed attempt has timed out.
    fn dead_letter_exhausted(&self, group: &mut Group) {
        group.pending.retain(|pending| {
            // An untried delivery has not failed its last attempt. For example, a restore may have interrupted that
            // attempt.
            let is_spared = self.context.has_timers() && pending.is_untried();
            let should_dead_letter = pending.due <= self.context.time
                && self.is_exhausted(pending)
                && !is_spared
                && group.dead.count() < DEAD_MAX;
            if should_dead_letter {
                group.dead.insert(pending.offset);
            }
            !should_dead_letter
        });
    }

    fn is_exhausted(&self, pending: &PendingDelivery) -> bool {
        // A limit of 0 means unlimited, and is never in this range.
        (1..=pending.attempts).contains(&self.head.limits.attempts_max)
    }

    /// Returns the pending deliveries that are due, in the order in which consumers should receive them. From feature
    /// level 4 on they are sorted by due time, because in offset order a few messages that always fail would starve the
    /// rest.
    fn due_in_order(&self, group: &Group) -> VecDeque<PendingDelivery> {
        let mut due: Vec<_> =
            group.pending.iter().copied().filter(|pending| pending.due <= self.context.time).collect();
        if self.context.has_timers() {
            due.sort_by_key(|pending| pending.due);
        }
        due.into()
    }

    /// Picks the next message for a claim, either a retry or a new message. Returns its offset and attempt number, or
    /// `None` if nothing is available.
    fn choose(
        &mut self,
        change: &mut GroupChange<'_>,
        due: &mut VecDeque<PendingDelivery>,
    ) -> PlanResult<Option<(u64, u32)>> {
        let again = |pending: &PendingDelivery| (pending.offset, pending.attempts.saturating_add(1));
        let group = &change.group;
        let may_take_new = self.has_capacity_for_new(group) && !self.needs_search(group.next);
        let new = if may_take_new { self.next_listed(group.next) } else { None };

        let retry = if self.extra.is_ordered {
            self.next_in_order(group).map(again)
        } else {
            let takes_retry = due.front().is_some_and(|retry| new.is_none() || self.wins_turn(change.name, retry));
            takes_retry.then(|| due.pop_front()).flatten().as_ref().map(again)
        };
        let (None, Some(offset)) = (retry, new) else { return Ok(retry) };

        // The group's record is full, so move an idle delivery to a timer. This claim must not also hand out that
        // delivery.
        if change.group.pending.len() >= PENDING_MAX {
            let evicted = self.evict(change)?;
            due.retain(|pending| pending.offset != evicted);
        }
        self.move_into_head(offset);
        change.group.next = offset + 1;
        Ok(Some((offset, 1)))
    }

    /// Returns whether a due retry should be delivered before a new message. Retries and new messages take turns, so
    /// that neither starves the other.
    fn wins_turn(&mut self, name: &Name, retry: &PendingDelivery) -> bool {
        // A message that was released without an attempt has not had its turn yet.
        if !self.context.has_timers() || retry.is_untried() {
            return true;
        }
        let turn = &mut self.extra.group_mut(name).new_goes_first;
        *turn = !*turn;
        *turn
    }

    /// Returns the pending delivery that a claim may take in an ordered topic: the lowest offset, provided that it is
    /// due and no other delivery is in flight.
    fn next_in_order<'g>(&self, group: &'g Group) -> Option<&'g PendingDelivery> {
        let now = self.context.time;
        let is_busy = group.pending.iter().any(|pending| pending.is_running(now));
        group.pending.first().filter(|first| first.due <= now && !is_busy)
    }

    fn has_capacity_for_new(&self, group: &Group) -> bool {
        if self.extra.is_ordered {
            return group.pending.is_empty();
        }
        let can_evict = || group.pending.iter().any(|pending| !pending.is_running(self.context.time));
        group.pending.len() < PENDING_MAX || (self.context.has_timers() && can_evict())
    }

    /// Frees a slot among the consumer group's pending deliveries by moving one of them to a retry timer, and returns
    /// that delivery's offset. Of the deliveries that are not in flight, it picks the one that is due last.
    fn evict(&mut self, change: &mut GroupChange<'_>) -> PlanResult<u64> {
        let idle =
            change.group.pending.iter().enumerate().filter(|(_, pending)| !pending.is_running(self.context.time));
        let (at, _) = idle.max_by_key(|(_, pending)| pending.due).expect("a claim has seen a place for a new message");
        self.move_to_timer(change, at)
    }

    fn move_to_timer(&mut self, change: &mut GroupChange<'_>, at: usize) -> PlanResult<u64> {
        let pending = change.group.pending.remove(at);
        self.start_retry_timer(change.name, &pending)?;
        change.settled.push(pending.offset);
        Ok(pending.offset)
    }

    /// Estimates the number of messages that claims would deliver or dead-letter right now. Returns 0 only if a claim
    /// would do neither.
    pub(super) fn claimable(&mut self, name: &Name, group: &Group) -> u64 {
        let now = self.context.time;
        // Only claims advance the search for parked messages, so an unfinished search counts as claimable.
        let new = self.count_listed_from(group.next) + u64::from(self.needs_search(group.next));
        if self.extra.is_ordered {
            return u64::from(self.next_in_order(group).is_some() || (new > 0 && group.pending.is_empty()));
        }

        // From level 4 on, a claim can move idle deliveries to timers, so only in-flight deliveries block a new
        // message.
        let taken = if self.context.has_timers() {
            group.pending.iter().filter(|pending| pending.is_running(now)).count()
        } else {
            group.pending.len()
        };
        let returns = self.extra.group(name).map_or(0, |extra| extra.returns.count());
        group.count_due(now) as u64
            + new.min((PENDING_MAX - taken) as u64)
            + if returns > 0 { returns.min(return_capacity(group, now) as u64) } else { 0 }
    }

    /// Applies a consumer's acknowledgements, each of which completes, retries, extends or releases a delivery. Returns
    /// the number applied. A delivery can still be acknowledged after its visibility timeout, as long as its message
    /// was not claimed again.
    pub(super) fn ack(&mut self, name: &Name, settlements: &[Settlement]) -> PlanResult<usize> {
        let mut change = self.change(name)?;
        for &Settlement { offset, token, verdict } in settlements {
            if self.settle_placeholder(&mut change, token, verdict) {
                continue;
            }
            let at = change.group.find_held(offset, token)?;
            let pending = &mut change.group.pending[at];
            match verdict {
                Verdict::Done => change.settled.push(change.group.pending.remove(at).offset),
                Verdict::RetryAfter(retry_delay) => self.end_attempt(&mut change, at, retry_delay, false)?,
                Verdict::Extend(time) => pending.due = self.context.after(time),
                Verdict::Release => {
                    let attempts = pending.attempts.saturating_sub(1);
                    *pending = PendingDelivery { offset, token: 0, due: LogTime(0), attempts };
                }
            }
        }

        let group = self.finish_group_change(change, settlements.len())?;
        self.put_group(name, group);
        Ok(settlements.len())
    }

    pub(super) fn fail(&mut self, name: &Name, deliveries: &[(u64, u64)], failure: &Failure) -> PlanResult<usize> {
        let mut change = self.change(name)?;
        let mut reasons = DeadLetterReasons::default();
        for &(offset, token) in deliveries {
            if self.settle_placeholder(&mut change, token, Verdict::Release) {
                continue;
            }
            let at = change.group.find_held(offset, token)?;
            let retry_delay =
                failure.pause.unwrap_or_else(|| self.extra.tuning.backoff(change.group.pending[at].attempts));
            self.end_attempt(&mut change, at, retry_delay, failure.is_final)?;
            if change.group.dead.contains(offset) {
                reasons.0.insert(offset, failure.reason.clone());
            }
        }

        if !reasons.0.is_empty() {
            self.write_reasons(name, &change.group, reasons)?;
        }
        let group = self.finish_group_change(change, deliveries.len())?;
        self.put_group(name, group);
        Ok(deliveries.len())
    }

    /// Handles the acknowledgement of a delivery that was already in flight when its consumer group was rewound to an
    /// earlier offset. Whether the delivery succeeded or failed, the group resumes at that earlier offset. Returns
    /// `false` if `token` does not belong to such a delivery.
    fn settle_placeholder(&self, change: &mut GroupChange<'_>, token: u64, disposition: Verdict) -> bool {
        let group = &mut change.group;
        let Some(at) = self.find_placeholder(group).filter(|at| group.pending[*at].token == token) else {
            return false;
        };

        let offset = group.pending[at].offset;
        match disposition {
            Verdict::Extend(time) => group.pending[at].due = self.context.after(time),
            // Only a skip can advance the group while a placeholder is pending.
            _ if group.next > offset + 1 => change.settled.push(group.pending.remove(at).offset),
            _ => group.pending[at] = PendingDelivery { offset, token: 0, due: LogTime(0), attempts: 0 },
        }
        true
    }

    fn end_expired_placeholder(&self, change: &mut GroupChange<'_>) {
        let Some(at) = self.find_placeholder(&change.group) else { return };
        let placeholder = change.group.pending[at];
        if !placeholder.is_running(self.context.time) {
            self.settle_placeholder(change, placeholder.token, Verdict::Release);
        }
    }

    fn find_placeholder(&self, group: &Group) -> Option<usize> {
        if !self.extra.is_ordered || !self.context.lists_retries() {
            return None;
        }
        group.pending.iter().position(PendingDelivery::is_placeholder)
    }

    /// Finishes a failed delivery attempt. The message is either dead-lettered, or redelivered after `retry_delay`.
    fn end_attempt(
        &mut self,
        change: &mut GroupChange<'_>,
        at: usize,
        retry_delay: Ttl,
        is_final: bool,
    ) -> PlanResult<()> {
        let group = &mut change.group;
        // If the group's dead-letter list is full, retry the message rather than lose it.
        if (is_final || self.is_exhausted(&group.pending[at])) && group.dead.count() < DEAD_MAX {
            group.dead.insert(group.pending.remove(at).offset);
            return Ok(());
        }

        let waiting = group.pending.iter().filter(|pending| pending.token == 0).count();
        group.pending[at].token = 0;
        group.pending[at].due = self.context.after(retry_delay);

        // Additional retries wait in timers, which leaves the slots in the group's record free for new messages. An
        // ordered topic keeps its retry in the record, where it blocks later messages.
        if self.context.has_timers() && !self.extra.is_ordered && waiting >= RETRIES_PENDING_MAX {
            self.move_to_timer(change, at)?;
        }
        Ok(())
    }

    fn change<'n>(&mut self, name: &'n Name) -> PlanResult<GroupChange<'n>> {
        Ok(GroupChange { name, group: self.group(name)?, settled: Vec::new() })
    }

    /// Finishes a command's changes to a consumer group, and returns the updated group.
    ///
    /// This frees the messages that no group still needs, and makes due retries available for delivery again. `count`
    /// is the number of messages that the command refers to or requests, and limits how many retries are made
    /// available.
    fn finish_group_change(&mut self, change: GroupChange<'_>, count: usize) -> PlanResult<Group> {
        let GroupChange { name, mut group, settled } = change;
        self.free_settled(name, &settled)?;
        self.take_returns(name, &mut group, count)?;
        Ok(group)
    }
}
