//! The messages of one partition: which were published, which are stored, and why the others could go.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    refusal::Refusal,
    topic::{Head, Limits, Name, TopicAction, TopicResult},
    types::Value,
    watch::{Event, EventKind},
};

use super::{COUNTED, IN_ORDER, Judged, KEPT, NO_GAP, STORED_ONCE, Times, deliveries::Deliveries, demand};
use crate::invariants::facts::TopicRun;

/// The judge's own account of a partition.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The head as the shard has last written it. It is judged, and never believed.
    pub(super) head: Head,
    limits: Limits,
    /// All messages, by their offsets.
    published: Vec<Value>,
    stored: BTreeSet<u64>,
    dropped: u64,
    groups: BTreeMap<Name, Deliveries>,
    /// The puts and deletes of the command that is told next.
    written: Vec<(u64, Value)>,
    deleted: Vec<u64>,
    /// The simulated time of the last command.
    pub last_micros: u64,
}

impl Ledger {
    pub(super) fn new(head: &Head) -> Self {
        let groups = head.groups.iter().map(|name| (name.clone(), Deliveries::default())).collect();
        Self { limits: head.limits, groups, ..Self::default() }
    }

    /// The offset of the next message.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.published.len() as u64
    }

    /// A stored message that a group has neither settled nor given up as dead.
    #[must_use]
    pub fn owed_to(&self, group: &Name) -> Option<u64> {
        self.stored.iter().copied().find(|offset| self.groups.get(group).is_none_or(|group| group.is_owed(*offset)))
    }

    /// The stored messages that are dead for a group.
    pub fn dead_for(&self, group: &Name) -> impl Iterator<Item = u64> {
        self.stored
            .iter()
            .copied()
            .filter(move |offset| self.groups.get(group).is_some_and(|group| group.is_dead(*offset)))
    }

    /// A subscriber moves on between two offsets. It has got the last message before `to`, if any, and no other.
    ///
    /// # Errors
    /// If that is another message, or it has passed over one that is stored.
    pub fn received(&self, from: u64, to: u64, last: Option<&Value>) -> Judged {
        let passed = from..to - u64::from(last.is_some());
        let is_right = (from..=self.next()).contains(&passed.end)
            && last.is_none_or(|last| self.published.get(passed.end as usize) == Some(last))
            && self.stored.range(passed).next().is_none();
        demand(is_right, IN_ORDER, || {
            format!("a subscriber goes from {from} to {to} with {last:?}, of {:?}", self.stored)
        })
    }

    pub(super) fn changed(&mut self, offset: u64, change: &Event) {
        match change.kind {
            // The judge of expiry knows whether it is old enough.
            EventKind::Expired => self.dropped += u64::from(self.stored.remove(&offset)),
            EventKind::Delete => self.deleted.push(offset),
            _ => self.written.push((offset, change.value.clone())),
        }
    }

    pub(super) fn ran(&mut self, run: &TopicRun, times: &mut Times<'_>) -> Judged {
        self.last_micros = times.ran_micros;
        let new = if let TopicAction::Append(messages) = &run.command.action { &messages[..] } else { &[] };
        match &run.result {
            Ok(result) => self.done(&run.command.action, result, times)?,
            Err(refusal) => self.refused(&run.command.action, *refusal, new)?,
        }
        std::mem::take(&mut self.deleted).into_iter().try_for_each(|offset| self.delete(offset, new))?;
        if let Ok(TopicResult::Appended(first)) = run.result {
            self.append(first, new)?;
            for (offset, age) in (first..self.next()).filter_map(|offset| Some((offset, self.limits.age_max?))) {
                times.expiry.timed(run.command.partition.message(offset), age, times.called_micros);
            }
        }
        demand(self.written.is_empty(), STORED_ONCE, || format!("nobody has published {:?}", self.written))?;
        self.judge_head()
    }

    fn done(&mut self, action: &TopicAction, result: &TopicResult, times: &Times<'_>) -> Judged {
        let attempts_max = self.limits.attempts_max;
        match (action, result) {
            (TopicAction::Append(_), TopicResult::Appended(_)) | (TopicAction::Sweep, _) => {}
            (TopicAction::Configure(limits), _) => self.limits = *limits,
            (TopicAction::RemoveGroup(name), _) => drop(self.groups.remove(name)),
            (TopicAction::Claim { group, count, visibility }, TopicResult::Claimed(claimed)) => {
                let group = self.groups.entry(group.clone()).or_default();
                let ready = group.ready(&self.stored, attempts_max, times);
                group.claimed(claimed, *visibility, times)?;
                let (first, rest) = ready.split_at(ready.len().min(*count as usize));
                let is_right = claimed.deliveries == first && claimed.has_more != rest.is_empty();
                demand(is_right, IN_ORDER, || format!("the next offsets and attempts are {ready:?}"))?;
            }
            (TopicAction::Ack(name, settlements), _) => {
                let group = self.group(name)?;
                settlements.iter().try_for_each(|settlement| group.settle(settlement, attempts_max, times))?;
            }
            (TopicAction::RetryDead(name, offsets), _) => self.group(name)?.end_dead(offsets, true),
            (TopicAction::DiscardDead(name, offsets), _) => self.group(name)?.end_dead(offsets, false),
            _ => return Err((COUNTED, "the result is that of another command".to_owned())),
        }
        Ok(())
    }

    fn group(&mut self, name: &Name) -> Result<&mut Deliveries, (&'static str, String)> {
        self.groups.get_mut(name).ok_or_else(|| (COUNTED, format!("there is no group {name}")))
    }

    fn refused(&self, action: &TopicAction, refusal: Refusal, new: &[Value]) -> Judged {
        let group = action.group().and_then(|name| self.groups.get(name));
        let has_reason = match (refusal, action) {
            (Refusal::Full, TopicAction::Append(_)) => !self.limits.drops_oldest && !self.has_room(new),
            (Refusal::Again, TopicAction::Append(_)) => !self.deleted.is_empty() && !self.has_room(new),
            (Refusal::NeverFits, _) => !self.fits(new.iter()),
            (Refusal::Late, TopicAction::Ack(_, settlements)) => group.is_some_and(|group| {
                settlements.iter().any(|one| !group.is_held(one) || !self.stored.contains(&one.offset))
            }),
            (Refusal::NoGroup, TopicAction::Ack(..) | TopicAction::RetryDead(..) | TopicAction::DiscardDead(..)) => {
                group.is_none()
            }
            _ => false,
        };
        demand(has_reason, COUNTED, || {
            format!("the refusal has no reason with {:?} and {:?}", self.limits, self.stored)
        })
    }

    fn append(&mut self, first: u64, new: &[Value]) -> Judged {
        demand(first == self.next(), NO_GAP, || format!("the next offset is {}", self.next()))?;
        let written = std::mem::take(&mut self.written);
        let is_once = written.iter().cloned().eq((first..).zip(new.iter().cloned()))
            && !new.iter().any(|message| self.published.contains(message));
        demand(is_once, STORED_ONCE, || format!("{written:?} are other messages, or were stored before"))?;
        demand(self.has_room(new), COUNTED, || format!("they exceed {:?}", self.limits))?;
        self.published.extend_from_slice(new);
        self.stored.extend(first..self.next());
        Ok(())
    }

    /// A message is deleted by a command that brings these new ones.
    fn delete(&mut self, offset: u64, new: &[Value]) -> Judged {
        if !self.is_spent(offset) {
            let makes_room = self.limits.drops_oldest && !new.is_empty() && !self.has_room(new);
            demand(makes_room && self.stored.first() == Some(&offset), KEPT, || format!("{offset} is deleted"))?;
            self.dropped += 1;
        }
        self.stored.remove(&offset);
        Ok(())
    }

    /// Whether a queue is done with a message.
    fn is_spent(&self, offset: u64) -> bool {
        self.limits.is_queue && !self.groups.is_empty() && self.groups.values().all(|group| group.has_settled(offset))
    }

    fn messages(&self) -> impl Iterator<Item = &Value> {
        self.stored.iter().map(|offset| &self.published[*offset as usize])
    }

    fn has_room(&self, new: &[Value]) -> bool {
        self.fits(self.messages().chain(new))
    }

    fn fits<'a>(&self, messages: impl Iterator<Item = &'a Value>) -> bool {
        let (count, bytes) = size_of_all(messages);
        [(count, self.limits.messages_max), (bytes, self.limits.bytes_max)]
            .iter()
            .all(|(has, most)| *most == 0 || has <= most)
    }

    fn judge_head(&self) -> Judged {
        let head = &self.head;
        demand(head.next == self.next(), NO_GAP, || format!("{head:?} follows {} messages", self.next()))?;
        let counts = (size_of_all(self.messages()).1, self.dropped, self.limits);
        let is_true = (head.bytes, head.dropped, head.limits) == counts
            && head.stored.from(0).eq(self.stored.iter().copied())
            && BTreeSet::from_iter(&head.groups).into_iter().eq(self.groups.keys());
        demand(is_true, COUNTED, || format!("{head:?} should have {counts:?} and {:?}", self.stored))?;
        let spent = self.stored.iter().find(|offset| self.is_spent(**offset));
        demand(spent.is_none() || head.needs_sweep, COUNTED, || format!("the queue keeps {spent:?}, which is settled"))
    }
}

/// The number of messages, and their bytes.
pub(super) fn size_of_all<'a>(messages: impl Iterator<Item = &'a Value>) -> (u64, u64) {
    messages.fold((0, 0), |(count, bytes), message| (count + 1, bytes + message.as_bytes().len() as u64))
}
