//! Increments in transactions, commands on topics, and the expiry of messages in the model.

use std::collections::BTreeMap;

use kv_core::{
    command::Transaction,
    counter,
    level::Level,
    refusal::Refusal,
    topic::{Moment, Partition, PlannedWrite, TopicCommand, TopicResult, after_expiry},
    types::{Entry, Key, LogTime, Revision, Value},
    watch::EventKind,
};

use super::Shard;
use crate::invariants::{facts::TopicRun, model::Effect};

impl Shard {
    /// Whether one of its keys is locked, or any key of its partition.
    pub(super) fn meets_a_lock(&self, transaction: &Transaction) -> bool {
        self.locks.keys().any(|locked| {
            transaction.keys().any(|key| key == locked)
                || transaction.topic.iter().any(|command| locked.as_bytes().starts_with(command.partition.prefix()))
        })
    }

    /// The values of counters after their increments.
    pub(super) fn sums(&self, increments: &[(Key, i64)]) -> Result<Vec<(Key, Value)>, Refusal> {
        let sum = |(key, by): &(Key, i64)| {
            let old = self.entries.get(key).map(|old| &old.entry.value.as_bytes()[..]);
            Ok((key.clone(), counter::value_of(counter::add(old, *by)?)))
        };
        increments.iter().map(sum).collect()
    }

    /// Runs a transaction's command on a topic, and then its increments.
    pub(super) fn compute(
        &mut self,
        transaction: &Transaction,
    ) -> Result<(Option<TopicResult>, Vec<Revision>), Refusal> {
        let sums = self.sums(&transaction.increments)?;
        let result = transaction.topic.as_ref().map(|command| self.run_on_topic(command)).transpose()?;
        let put = |(key, sum): &(Key, Value)| self.put(key, sum, self.entries.get(key).and_then(|old| old.deadline));
        Ok((result, sums.iter().map(put).collect()))
    }

    fn run_on_topic(&mut self, command: &TopicCommand) -> Result<TopicResult, Refusal> {
        let time = self.header.time;
        let plan = command.plan(Moment { time, revision: self.header.revision.next() }, &mut |key| self.entry(key));
        let writes = plan.writes.into_iter().filter_map(|write| self.write_planned(write)).collect();
        let run = TopicRun { command: command.clone(), result: plan.result.clone(), time, writes };
        self.effects.push(Effect::OnTopic(Box::new(run)));
        plan.result
    }

    /// Expires keys, and takes those that are messages out of their heads.
    pub(super) fn expire_all(&mut self, due: &[(LogTime, Key)]) -> Vec<Revision> {
        let (mut revisions, mut expired) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for (deadline, key) in due {
            let message = Partition::of_message(key.as_bytes()).filter(|_| self.level() >= Level::GENERATIONS);
            let is_held = message.as_ref().is_some_and(|(partition, _)| self.locks.contains_key(partition.head()));
            let bytes = self.entry(key).map_or(0, |entry| entry.value.as_bytes().len());
            let revision = if is_held { Revision(0) } else { self.expire(*deadline, key) };
            if let Some((partition, offset)) = message.filter(|_| revision > Revision(0)) {
                expired.entry(partition).or_default().push((offset, bytes));
            }
            revisions.push(revision);
        }
        for (partition, messages) in expired {
            if let Some(write) = after_expiry(&partition, &messages, &mut |key| self.entry(key)) {
                self.write_planned(write);
            }
        }
        revisions
    }

    fn entry(&self, key: &Key) -> Option<Entry> {
        self.entries.get(key).map(|held| held.entry.clone())
    }

    fn write_planned(&mut self, write: PlannedWrite) -> Option<(Key, Revision)> {
        let (revision, key) = match write {
            PlannedWrite::Put(key, value, Some(ttl)) => {
                let deadline = LogTime(self.header.time.0 + 1_000 * ttl.millis());
                self.hold_row(deadline, &key, true);
                (self.put(&key, &value, Some(deadline)), key)
            }
            PlannedWrite::Put(key, value, None) | PlannedWrite::PutGroup(key, value) => {
                (self.put(&key, &value, None), key)
            }
            PlannedWrite::Delete(key) => (self.remove(&key, EventKind::Delete), key),
        };
        (revision > Revision(0)).then_some((key, revision))
    }
}
