//! Restores a topic partition from a backup and consumes it using the core's logic. As in a new cluster, the
//! partition's keys get new revisions and its clock starts over.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    level::Level,
    refusal::Refusal,
    topic::{
        ExpiredKey, Group, KeyKind, Moment, Name, Partition, PlannedWrite, Settlement, Slot, TopicAction, TopicCommand,
        TopicResult, Verdict, after_expiry,
    },
    types::{Entry, Key, LogTime, Revision, Ttl, Value},
};

use super::{CheckResult, RESTORED, ensure};

/// The message offsets that a consumer group must receive after a restore.
#[derive(Debug)]
pub(super) struct ExpectedDeliveries {
    /// The offsets of the messages that must be delivered exactly once after the restore: those that the consumer group
    /// had not finished with, and all delayed messages.
    pub(super) once: BTreeSet<u64>,
    /// The offsets for which the consumer group had a retry scheduled. Such a message may be delivered twice if the
    /// group was rewound, or not at all if it has no attempts left.
    pub(super) retried: BTreeSet<u64>,
}

pub(super) struct RestoredPartition<'a> {
    partition: &'a Partition,
    entries: BTreeMap<Key, Entry>,
    revision: Revision,
}

impl<'a> RestoredPartition<'a> {
    /// Restores a partition by writing the backup's keys, and then fires all of the partition's timers.
    pub(super) fn new(partition: &'a Partition, backup: &[(Key, Entry)]) -> Self {
        let revision = backup.iter().map(|(_, entry)| entry.revision).max().unwrap_or_default();
        let mut restored = Self { partition, entries: BTreeMap::new(), revision };
        backup.iter().for_each(|(key, entry)| restored.put(key.clone(), entry.value.clone()));

        let mut fired = Vec::new();
        restored.entries.retain(|key, entry| match Partition::of_key(key.as_bytes()) {
            Some((home, kind @ KeyKind::Slot(Slot::Timer { .. }))) if home == *partition => {
                fired.push(ExpiredKey::of(kind, entry.clone()));
                false
            }
            _ => true,
        });
        let writes = after_expiry(partition, &fired, restored.moment(), &mut |key| restored.entries.get(key).cloned());
        restored.write(writes);
        restored
    }

    /// Consumes the messages of a restored topic partition as the consumer group `name`, and checks two things:
    ///
    /// - Deliveries from before the restore can no longer be acknowledged.
    /// - A new consumer receives exactly the messages in `expected`, even those that were on their last delivery
    ///   attempt.
    pub(super) fn consume(&mut self, name: &Name, before: &Group, expected: &ExpectedDeliveries) -> CheckResult {
        let ack =
            |offset, token| TopicAction::Ack(name.clone(), vec![Settlement { offset, token, verdict: Verdict::Done }]);
        for old in &before.pending {
            let result = self.run(ack(old.offset, old.token));
            ensure(result == Err(Refusal::Late), RESTORED, || format!("{old:?} is acknowledged: {result:?}"))?;
        }

        let mut got = BTreeSet::new();
        let claim = TopicAction::Claim { group: name.clone(), count: 16, visibility: Ttl::clamped(1_000) };
        while let Ok(TopicResult::Claimed(claimed)) = self.run(claim.clone())
            && (claimed.has_more || !claimed.deliveries.is_empty())
        {
            for (offset, _) in claimed.deliveries {
                let is_there = self.entries.contains_key(&self.partition.message(offset));
                let is_first = got.insert(offset) && expected.once.contains(&offset);
                let is_correct = is_there
                    && (is_first || expected.retried.contains(&offset))
                    && self.run(ack(offset, claimed.token)).is_ok();
                ensure(is_correct, RESTORED, || format!("{name} gets {offset}, after {before:?}"))?;
            }
        }

        let after = self.entries.get(&self.partition.group(name)).and_then(|entry| Group::decode(entry.clone()).ok());
        let living =
            expected.retried.iter().filter(|offset| after.as_ref().is_none_or(|after| !after.dead.contains(**offset)));
        let missed: Vec<_> = expected.once.iter().chain(living).filter(|offset| !got.contains(offset)).collect();
        ensure(missed.is_empty(), RESTORED, || format!("{name} never gets {missed:?}, after {before:?}"))
    }

    fn moment(&self) -> Moment {
        Moment { time: LogTime(1), revision: self.revision.next(), level: Level::NEWEST }
    }

    fn run(&mut self, action: TopicAction) -> Result<TopicResult, Refusal> {
        let command = TopicCommand { partition: self.partition.clone(), topic_id: 0, action };
        let plan = command.plan(self.moment(), &mut |key| self.entries.get(key).cloned());
        self.write(plan.writes);
        plan.result
    }

    fn write(&mut self, writes: Vec<PlannedWrite>) {
        for write in writes {
            match write {
                PlannedWrite::Put(key, value, _) | PlannedWrite::PutGroup(key, value) => self.put(key, value),
                PlannedWrite::Delete(key) => drop(self.entries.remove(&key)),
            }
        }
    }

    fn put(&mut self, key: Key, value: Value) {
        self.revision = self.revision.next();
        self.entries.insert(key, Entry { revision: self.revision, value });
    }
}
