//! The writes that a shard computes: those of increments in transactions, and of commands on topics. No entry has their
//! keys or values, so the state keeps them for the history until the entry is applied.
//!
//! Anybody who may publish can put any record below `topics/`. From level 5 on, no such record lets a small entry write
//! or hold much.

use std::collections::BTreeMap;

use super::writer::{Writer, find_granted, with_lookup};
use crate::{
    model::{
        command::{
            Transaction,
            two_phase::{Change, GrantedLock},
        },
        counter,
        level::Level,
        refusal::Refusal,
        topic::{DELAYED_BYTES_MAX, KeyKind, Partition, Slot, TopicResult},
        types::{Entry, Key, Revision, VALUE_BYTES_MAX, Value},
    },
    storage::disk::StoreError,
    topics::{ExpiredKey, Lookup, PlannedWrite, after_expiry},
};

/// Each command or expiry may write its partition's head again, and a forged head has up to 1 MiB. So an entry that has
/// read this many bytes of heads leaves its other work on topics to later entries.
const HEAD_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A record up to this size is harmless even if each key of an entry has one.
const SMALL_RECORD_BYTES: usize = 4 * 1024;

/// The result of the command on a topic, and the revision of each increment.
type ComputeResult = Result<(Option<TopicResult>, Vec<Revision>), Refusal>;

/// Whether a timer is larger than its key says, and so is forged. The leader has bounded the expiry by the keys, so
/// such a timer expires as an ordinary key: its value is neither kept nor written again.
pub(crate) fn is_oversized_timer(kind: KeyKind, entry: &Entry, level: Level) -> bool {
    let KeyKind::Slot(Slot::Timer { bytes, .. }) = kind else { return false };
    let message_bytes = entry.value.as_bytes().len().saturating_sub(VALUE_BYTES_MAX - DELAYED_BYTES_MAX);
    level >= Level::FAIR_EXPIRY && message_bytes as u64 > bytes
}

/// Whether commands rewrite this record as they do a head, so that it counts for the same bound. Messages and timers
/// are bounded by their entry, and a head counts when it is read.
fn extends_a_head(key: &Key) -> bool {
    let Some((_, kind)) = Partition::of_key(key.as_bytes()) else { return false };
    !matches!(kind, KeyKind::Head | KeyKind::Message(_) | KeyKind::Slot(_))
}

impl Writer<'_> {
    /// Whether the entry may work on a further partition, or run a further command on one.
    pub(crate) fn may_read_head(&self) -> bool {
        *self.head_bytes < HEAD_BYTES_MAX || self.header.level < Level::FAIR_EXPIRY
    }

    /// Counts the head of a partition whose keys are about to expire, and the records that are rewritten with it.
    /// Returns false if the keys have to stay.
    pub(crate) fn charge_head(&mut self, partition: &Partition) -> Result<bool, StoreError> {
        if self.header.level < Level::FAIR_EXPIRY {
            return Ok(true);
        }

        let mut bytes = 0;
        for key in [partition.head(), &partition.extra(), &partition.index()] {
            bytes += self.read(key)?.map_or(0, |record| record.entry.value.as_bytes().len());
        }

        // A forger must not be able to delay or reorder the timers of other topics.
        if bytes > SMALL_RECORD_BYTES && !self.may_read_head() {
            return Ok(false);
        }
        *self.head_bytes += bytes;
        Ok(true)
    }

    /// Does a transaction's command on a topic and its increments of own keys, or refuses all of them.
    #[inline(never)]
    pub(super) fn compute(
        &mut self,
        transaction: &Transaction,
        granted: &[GrantedLock],
    ) -> Result<ComputeResult, StoreError> {
        // The sums are computed first and written last, so that a refusal of any step leaves all counters unchanged.
        let mut sums = Vec::new();
        let mut revisions = vec![Revision(0); transaction.increments.len()];
        for ((key, by), revision) in transaction.increments.iter().zip(&mut revisions) {
            if let Some(lock) = find_granted(granted, key) {
                *revision = lock.revision;
                continue;
            }
            let old = self.read(key)?;
            match counter::add(old.as_ref().map(|old| &old.entry.value.as_bytes()[..]), *by) {
                Ok(sum) => sums.push((key, counter::value_of(sum), old.and_then(|old| old.deadline), revision)),
                Err(reason) => return Ok(Err(reason.into())),
            }
        }

        let mut result = None;
        if let Some(command) = &transaction.topic {
            let moment = self.header.moment();
            let mut head_bytes = 0;
            let plan = self.with_lookup(|lookup| {
                command.plan(moment, &mut |key| {
                    let entry = lookup(key)?;
                    if key == command.partition.head() {
                        head_bytes = entry.value.as_bytes().len();
                    }
                    Some(entry)
                })
            })?;
            *self.head_bytes += head_bytes;
            *self.read_bytes += head_bytes;

            // The writes are done before the result is looked at, because the refusal `Again` has writes too.
            plan.writes.into_iter().try_for_each(|write| self.write_planned(write))?;
            match plan.result {
                Ok(done) => result = Some(done),
                Err(refusal) => return Ok(Err(refusal)),
            }
        }

        for (key, value, deadline, revision) in sums {
            *revision = self.put(key, deadline, &value, deadline);
            self.computed.push(Change { key: key.clone(), value: Some(value), revision: *revision, place: *revision });
        }
        Ok(Ok((result, revisions)))
    }

    /// Does what follows from keys of topics that have expired.
    pub(crate) fn handle_expired(&mut self, expired: BTreeMap<Partition, Vec<ExpiredKey>>) -> Result<(), StoreError> {
        for (partition, keys) in expired {
            let moment = self.header.moment();
            let writes = self.with_lookup(|lookup| after_expiry(&partition, &keys, moment, lookup))?;
            writes.into_iter().try_for_each(|write| self.write_planned(write))?;
        }
        Ok(())
    }

    fn with_lookup<T>(&self, rule: impl FnOnce(Lookup<'_>) -> T) -> Result<T, StoreError> {
        with_lookup(self.memtables, self.tree, rule)
    }

    fn write_planned(&mut self, write: PlannedWrite) -> Result<(), StoreError> {
        let (revision, key, value) = match write {
            PlannedWrite::Put(key, value, ttl) => {
                let bytes = value.as_bytes().len();
                if bytes > SMALL_RECORD_BYTES && extends_a_head(&key) {
                    *self.head_bytes += bytes;
                    *self.read_bytes += bytes;
                }
                (self.put(&key, None, &value, ttl.map(|ttl| self.deadline_after(ttl))), key, Some(value))
            }
            PlannedWrite::PutGroup(key, record) => {
                *self.read_bytes += record.as_bytes().len();
                (self.put(&key, None, &record, None), key, Some(Value::default()))
            }
            PlannedWrite::Delete(key) => {
                let old = self.read(&key)?;
                (self.delete(&key, old.as_ref()), key, None)
            }
        };

        // The delete of an absent key draws no revision, and is no change.
        if revision > Revision(0) {
            self.computed.push(Change { key, value, revision, place: revision });
        }
        Ok(())
    }
}
