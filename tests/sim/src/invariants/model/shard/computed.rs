//! Transactional increments, topic commands and topic expiries in the reference model.
//!
//! *Not modelled*: the limit on the total size of the partition heads that one log entry reads. No simulated head comes
//! close to it.

use std::collections::BTreeMap;

use kv_core::{
    command::{Increment, Lifetime, RejectedWrite, Transaction, two_phase::AbortReason},
    counter::{self, IncrementError},
    level::Level,
    refusal::Refusal,
    topic::{ExpiredKey, KeyKind, Moment, Partition, PlannedWrite, Slot, TopicCommand, TopicResult, after_expiry},
    types::{Entry, Key, LogTime, Revision, Value},
    watch::EventKind,
};

use super::Shard;
use crate::invariants::{
    facts::{TopicRun, TopicStep, counters},
    model::Effect,
};

impl Shard {
    /// Checks whether any of the transaction's keys is locked, or any key in the topic partition that it operates on.
    pub(super) fn is_blocked_by_lock(&self, transaction: &Transaction) -> bool {
        self.locks.values().any(|lock| {
            self.conflicts(lock, transaction)
                || transaction.topic.iter().any(|command| lock.key.as_bytes().starts_with(command.partition.prefix()))
        })
    }

    /// Checks that no put of the transaction keeps the deadline of an absent key, which is allowed below level 6.
    pub(super) fn check_kept_deadlines(&self, transaction: &Transaction) -> Result<(), AbortReason> {
        let absent = transaction.mutations.iter().position(|mutation| {
            matches!(mutation.put, Some((_, Lifetime::Kept))) && !self.entries.contains_key(&mutation.key)
        });
        match absent {
            Some(index) if self.level() >= Level(6) => Err(AbortReason::Rejected(RejectedWrite::AbsentKey(index))),
            _ => Ok(()),
        }
    }

    /// Computes the value of each counter after its increment, without writing it. Each increment comes with its index
    /// in its transaction.
    pub(super) fn sums<'a>(
        &self,
        increments: impl IntoIterator<Item = (usize, &'a Increment)>,
    ) -> Result<Vec<(Key, Value)>, AbortReason> {
        let sum = |(index, Increment { key, by, bounds, .. }): (usize, &Increment)| match counters::sum(
            self.entries.get(key).map(|old| &old.entry.value),
            *by,
            *bounds,
        ) {
            Ok(sum) => Ok((key.clone(), counter::value_of(sum))),
            Err(reason) if self.level() >= Level(6) => {
                Err(AbortReason::Rejected(RejectedWrite::Increment(index, reason)))
            }
            Err(IncrementError::NoNumber) => Err(AbortReason::Refused(Refusal::NoNumber)),
            Err(_) => Err(AbortReason::Refused(Refusal::Overflow)),
        };
        increments.into_iter().map(sum).collect()
    }

    /// Executes a transaction's topic command, if any, and then its counter increments. Returns the topic command's
    /// result and the revision that each increment was assigned.
    pub(super) fn compute(
        &mut self,
        transaction: &Transaction,
    ) -> Result<(Option<TopicResult>, Vec<Revision>), AbortReason> {
        let sums = self.sums(transaction.increments.iter().enumerate())?;
        let result = transaction.topic.as_ref().map(|command| self.run_on_topic(command));
        let result = result.transpose().map_err(AbortReason::Refused)?;
        let put = |(key, sum): &(Key, Value)| {
            let deadline = self.deadline_after_put(key, self.counter_lifetime(transaction, key));
            self.put(key, sum, deadline)
        };
        Ok((result, sums.iter().map(put).collect()))
    }

    /// Returns the lifetime with which the transaction writes its counter `key`. Only a new counter gets the TTL.
    pub(super) fn counter_lifetime(&self, transaction: &Transaction, key: &Key) -> Lifetime {
        match transaction.increments.iter().find(|increment| increment.key == *key) {
            Some(Increment { ttl: Some(ttl), .. }) if !self.entries.contains_key(key) => Lifetime::For(*ttl),
            _ => Lifetime::Kept,
        }
    }

    fn run_on_topic(&mut self, command: &TopicCommand) -> Result<TopicResult, Refusal> {
        let plan = command.plan(self.moment(), &mut |key| self.entry(key));
        let step = self.write_step(plan.writes);
        self.effects.push(Effect::OnTopic(Box::new(TopicRun {
            command: command.clone(),
            result: plan.result.clone(),
            step,
        })));
        plan.result
    }

    /// Expires the given keys, and then applies the resulting changes to their topic partitions. Returns each expiry's
    /// revision, or 0 if the key was not expired.
    pub(super) fn expire_all(&mut self, due: &[(LogTime, Key)]) -> Vec<Revision> {
        let mut revisions = Vec::new();
        let mut expired = BTreeMap::<_, Vec<_>>::new();
        let is_paused = self.level() >= Level::RESTORES_WITHOUT_EXPIRY && self.header.notes.restore.is_running();
        for (deadline, key) in due {
            let of_topic = ExpiredKey::classify(key, self.level());
            let is_held = of_topic.as_ref().is_some_and(|(partition, _)| self.holds_expiries_of(partition));
            let entry = self.entry(key);

            let revision = if is_held || is_paused { Revision(0) } else { self.expire(*deadline, key) };
            if let Some(((partition, kind), entry)) = of_topic.zip(entry).filter(|_| revision > Revision(0))
                && !self.is_forged_timer(kind, &entry)
            {
                expired.entry(partition).or_default().push(ExpiredKey::of(kind, entry));
            }
            revisions.push(revision);
        }

        for (partition, keys) in expired {
            let writes = after_expiry(&partition, &keys, self.moment(), &mut |key| self.entry(key));
            let step = self.write_step(writes);
            self.effects.push(Effect::ExpiredInTopic(partition, Box::new(step)));
        }
        revisions
    }

    fn is_forged_timer(&self, kind: KeyKind, entry: &Entry) -> bool {
        let KeyKind::Slot(Slot::Timer { bytes, .. }) = kind else { return false };
        self.level() >= Level::FAIR_EXPIRY && entry.value.as_bytes().len() as u64 > bytes.saturating_add(64)
    }

    fn holds_expiries_of(&self, partition: &Partition) -> bool {
        if self.level() >= Level::TOPIC_TIMERS {
            self.locks.values().any(|lock| lock.key.as_bytes().starts_with(partition.prefix()))
        } else {
            self.is_locked(partition.head())
        }
    }

    fn moment(&self) -> Moment {
        Moment { time: self.header.time, revision: self.header.revision.next(), level: self.level() }
    }

    fn write_step(&mut self, writes: Vec<PlannedWrite>) -> TopicStep {
        let moment = self.moment();
        let ttls = writes.iter().filter_map(|write| match write {
            PlannedWrite::Put(key, _, Some(ttl)) => Some((key.clone(), *ttl)),
            _ => None,
        });
        let ttls = ttls.collect();
        TopicStep { moment, ttls, writes: writes.into_iter().filter_map(|write| self.write_planned(write)).collect() }
    }

    fn entry(&self, key: &Key) -> Option<Entry> {
        self.entries.get(key).map(|held| held.entry.clone())
    }

    fn write_planned(&mut self, write: PlannedWrite) -> Option<(Key, Revision)> {
        let (revision, key) = match write {
            PlannedWrite::Put(key, value, Some(ttl)) => {
                let deadline = LogTime(self.header.time.0 + 1_000 * ttl.millis());
                self.set_deadline_row(deadline, &key, true);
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
