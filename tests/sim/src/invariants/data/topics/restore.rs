//! Restores a partition of a backup, and consumes it by the core's rules. As in a new cluster, its keys get other revisions
//! and its clock begins again.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    refusal::Refusal,
    topic::{
        Group, Moment, Name, Partition, PlannedWrite, Settlement, TopicAction, TopicCommand, TopicResult, Verdict,
    },
    types::{Entry, Key, LogTime, Revision, Ttl, Value},
};

use super::{Judged, RESTORED, demand};

pub(super) struct Restored<'a> {
    partition: &'a Partition,
    entries: BTreeMap<Key, Entry>,
    revision: Revision,
}

impl<'a> Restored<'a> {
    pub(super) fn new(partition: &'a Partition, backup: &[(Key, Entry)]) -> Self {
        let revision = backup.iter().map(|(_, entry)| entry.revision).max().unwrap_or_default();
        let mut restored = Self { partition, entries: BTreeMap::new(), revision };
        backup.iter().for_each(|(key, entry)| restored.put(key.clone(), entry.value.clone()));
        restored
    }

    /// Demands that no consumer of the old cluster can settle a message, and that a new one gets exactly those that the
    /// group had not settled, unless they are dead.
    pub(super) fn consume(&mut self, name: &Name, before: &Group, stored: impl Iterator<Item = u64>) -> Judged {
        let ack =
            |offset, token| TopicAction::Ack(name.clone(), vec![Settlement { offset, token, verdict: Verdict::Done }]);
        for old in &before.pending {
            let result = self.run(ack(old.offset, old.token));
            demand(result == Err(Refusal::Late), RESTORED, || format!("{old:?} is acknowledged: {result:?}"))?;
        }
        let mut owed: BTreeSet<u64> = stored.filter(|offset| !before.has_settled(*offset)).collect();
        let visibility = Ttl::from_millis(1_000).expect("it is within bounds");
        while let Ok(TopicResult::Claimed(claimed)) =
            self.run(TopicAction::Claim { group: name.clone(), count: 16, visibility })
            && !claimed.deliveries.is_empty()
        {
            for (offset, _) in claimed.deliveries {
                let is_there = self.entries.contains_key(&self.partition.message(offset));
                let is_right = is_there && owed.remove(&offset) && self.run(ack(offset, claimed.token)).is_ok();
                demand(is_right, RESTORED, || format!("{name} gets {offset}, after {before:?}"))?;
            }
        }
        let after = self.entries.get(&self.partition.group(name)).and_then(|entry| Group::decode(entry.clone()).ok());
        owed.retain(|offset| after.as_ref().is_none_or(|after| !after.dead.contains(*offset)));
        demand(owed.is_empty(), RESTORED, || format!("{name} never gets {owed:?}, after {before:?}"))
    }

    fn run(&mut self, action: TopicAction) -> Result<TopicResult, Refusal> {
        let command = TopicCommand { partition: self.partition.clone(), topic_id: 0, action };
        let moment = Moment { time: LogTime(1), revision: self.revision.next() };
        let plan = command.plan(moment, &mut |key| self.entries.get(key).cloned());
        for write in plan.writes {
            match write {
                PlannedWrite::Put(key, value, _) | PlannedWrite::PutGroup(key, value) => self.put(key, value),
                PlannedWrite::Delete(key) => drop(self.entries.remove(&key)),
            }
        }
        plan.result
    }

    fn put(&mut self, key: Key, value: Value) {
        self.revision = self.revision.next();
        self.entries.insert(key, Entry { revision: self.revision, value });
    }
}
