//! Writes that a shard computes while applying an entry: increments in transactions, and the writes of topic commands.
//! The log entry doesn't contain their keys or values, so the state collects them for the watch history until the entry
//! is fully applied.
//!
//! Any user who may publish can write arbitrary records under `topics/`. From feature level 5, such a forged record
//! can't make a small log entry write a lot of data or use a lot of memory.

use std::collections::BTreeMap;

use super::writer::{Writer, deadline_of, find_granted, with_lookup};
use crate::{
    model::{
        command::{
            Increment, RejectedWrite, Transaction,
            two_phase::{AbortReason, Change, GrantedLock},
        },
        counter,
        level::Level,
        topic::{DELAYED_BYTES_MAX, KeyKind, Partition, Slot, TopicResult},
        types::{Entry, Key, Revision, VALUE_BYTES_MAX, Value},
    },
    state::record::codec::StoredEntry,
    storage::disk::StoreError,
    topics::{ExpiredKey, Lookup, PlannedWrite, after_expiry},
};

/// Maximum number of bytes of topic partition heads (metadata records) that one log entry may read. Any remaining topic
/// work is deferred to later entries. The limit is needed because every topic command or expiry may rewrite a head, and
/// a malicious user can write one of up to 1 MiB.
const HEAD_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Size in bytes up to which topic metadata is harmless: a log entry stays cheap to apply even if each of its keys
/// involves a record of this size. The entry's metadata budget never defers the expiry of keys in a partition whose
/// metadata is this small.
const SMALL_RECORD_BYTES: usize = 4 * 1024;

/// The result of the parts of a transaction whose writes the shard computes: its topic command and its counter
/// increments. `Ok` holds the topic command's result and the revision of each increment. `Err` holds the reason why the
/// shard rejected them.
type ComputeResult = Result<(Option<TopicResult>, Vec<Revision>), AbortReason>;

/// Returns whether a delayed topic message is larger than its key declares. Such a message is stored under a timer key,
/// which includes the message's size. Only a user who writes to the topic's keys directly can cause a mismatch.
///
/// The leader limits the size of an expiry batch by looking only at the keys. Delivering an oversized message could
/// exceed that limit, so its timer key expires like an ordinary key instead, and the message is discarded.
pub(crate) fn is_oversized_timer(kind: KeyKind, entry: &Entry, level: Level) -> bool {
    let KeyKind::Slot(Slot::Timer { bytes, .. }) = kind else { return false };
    let message_bytes = entry.value.as_bytes().len().saturating_sub(VALUE_BYTES_MAX - DELAYED_BYTES_MAX);
    level >= Level::FAIR_EXPIRY && message_bytes as u64 > bytes
}

/// Returns whether `key` is an auxiliary metadata record of a topic partition. Topic commands rewrite these records, so
/// they count towards a log entry's metadata budget, `HEAD_BYTES_MAX`.
///
/// The partition's main metadata record (its head) is excluded, because it is already counted when it is read. Messages
/// and timers are excluded because the size of their log entry bounds their size.
fn extends_a_head(key: &Key) -> bool {
    let Some((_, kind)) = Partition::of_key(key.as_bytes()) else { return false };
    !matches!(kind, KeyKind::Head | KeyKind::Message(_) | KeyKind::Slot(_))
}

impl Writer<'_> {
    /// Returns whether the current log entry may process another topic command or partition, because it has not yet
    /// read `HEAD_BYTES_MAX` bytes of partition metadata.
    pub(crate) fn may_read_head(&self) -> bool {
        *self.head_bytes < HEAD_BYTES_MAX || self.header.level < Level::FAIR_EXPIRY
    }

    /// Charges the size of a topic partition's metadata records to the current log entry's metadata budget. Call this
    /// before expiring keys in that partition. Returns `false` if the budget is exhausted and the records total more
    /// than `SMALL_RECORD_BYTES`, in which case the keys must not expire yet.
    pub(crate) fn charge_head(&mut self, partition: &Partition) -> Result<bool, StoreError> {
        if self.header.level < Level::FAIR_EXPIRY {
            return Ok(true);
        }

        let mut bytes = 0;
        for key in [partition.head(), &partition.extra(), &partition.index()] {
            bytes += self.read(key)?.map_or(0, |record| record.entry.value.as_bytes().len());
        }

        // Always allow small heads, so that forged records can't delay or reorder the timers of other topics.
        if bytes > SMALL_RECORD_BYTES && !self.may_read_head() {
            return Ok(false);
        }
        *self.head_bytes += bytes;
        Ok(true)
    }

    /// Returns the value that a transaction's increment gives to the counter `old`, or the reason to abort the
    /// transaction. `index` is the increment's index in the transaction.
    pub(crate) fn sum(
        &self,
        index: usize,
        increment: &Increment,
        old: Option<&StoredEntry>,
    ) -> Result<Value, AbortReason> {
        let sum = counter::add(old.map(|old| &old.entry.value.as_bytes()[..]), increment.by, increment.bounds);
        sum.map(counter::value_of)
            .map_err(|reason| AbortReason::of_write(RejectedWrite::Increment(index, reason), self.header.level))
    }

    /// Executes a transaction's topic command and its increments of keys in this shard. Either all of them succeed or
    /// all are rejected.
    #[inline(never)]
    pub(super) fn compute(
        &mut self,
        transaction: &Transaction,
        granted: &[GrantedLock],
    ) -> Result<ComputeResult, StoreError> {
        // Compute the sums first and write them last, so that a rejection at any step leaves all counters unchanged.
        let mut sums = Vec::new();
        let mut revisions = vec![Revision(0); transaction.increments.len()];
        for (index, (increment, revision)) in transaction.increments.iter().zip(&mut revisions).enumerate() {
            let key = &increment.key;
            if let Some(lock) = find_granted(granted, key) {
                *revision = lock.revision;
                continue;
            }
            let old = self.read(key)?;
            let lifetime = increment.lifetime(old.is_some());
            match self.sum(index, increment, old.as_ref()) {
                Ok(sum) => sums.push((key, sum, old.and_then(|old| old.deadline), lifetime, revision)),
                Err(reason) => return Ok(Err(reason)),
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

            // Perform the writes before checking the result, because the `Again` rejection has writes too.
            plan.writes.into_iter().try_for_each(|write| self.write_planned(write))?;
            match plan.result {
                Ok(done) => result = Some(done),
                Err(refusal) => return Ok(Err(AbortReason::Refused(refusal))),
            }
        }

        for (key, value, held, lifetime, revision) in sums {
            *revision = self.put(key, held, &value, deadline_of(lifetime, held, self.header.time));
            self.computed.push(Change { key: key.clone(), value: Some(value), revision: *revision, place: *revision });
        }
        Ok(Ok((result, revisions)))
    }

    /// Updates each topic partition after some of its keys have expired, for example by appending the delayed messages
    /// whose timers fired.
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

        // Deleting an absent key doesn't consume a revision, and isn't a change.
        if revision > Revision(0) {
            self.computed.push(Change { key, value, revision, place: revision });
        }
        Ok(())
    }
}
