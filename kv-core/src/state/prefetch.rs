//! Finds the existing records that a log entry will read. They are *prefetched* first, because applying an entry can't
//! be paused halfway.
//!
//! Prefetching never affects the resulting state. If a key is missed here, the event loop just has to block on the disk
//! for it.

use std::collections::BTreeMap;

use super::{
    ShardState, Tree,
    record::{
        RecordKey,
        codec::{decode_record, entry_key},
    },
    transactions::locks::{Intent, KeyLock},
};
use crate::{
    model::{
        command::{
            Action, Command, Condition, Lifetime, Transaction,
            two_phase::{Resolution, Step},
        },
        level::Level,
        topic::Partition,
        types::Key,
    },
    storage::disk::StoreError,
    topics::{ExpiredKey, prefetch_keys},
};

/// Maximum size in bytes of a topic partition's metadata record (its head) that is decoded to find more records to
/// prefetch. Larger heads, which a malicious user can write, are ignored. Decoding them would cost more than the disk
/// reads that prefetching saves.
const DRY_RUN_HEAD_BYTES_MAX: usize = 64 * 1024;

impl ShardState {
    /// Finds the records to prefetch for `commands`: those that the commands may read, but that are not in memory.
    /// Calls `on_key` with the key of each. Returns whether another call may find more records once these are loaded.
    #[inline]
    pub(crate) fn missing_records(&self, commands: &[Command], mut on_key: impl FnMut(RecordKey)) -> bool {
        let mut may_compute = false;
        for command in commands.iter().filter(|command| !is_plain_put(command)) {
            may_compute |= command.topic_command().is_some() || matches!(command, Command::Expire(_));
            self.keys_read_by(command, |key| {
                let record_key = entry_key(key);
                if !self.memtables.has(&record_key) {
                    on_key(record_key);
                }
            });
        }

        // A topic command derives more keys from the records that it reads, so only a dry run can find them.
        may_compute && self.missing_topic_records(commands, &mut on_key)
    }

    /// Finds the records to prefetch for the topic commands and expiries in `commands`, and calls `on_key` for each one
    /// that is not in memory. Follows references between records, for example to a partition's metadata or a consumer
    /// group. Returns whether any record is missing.
    #[inline(never)]
    fn missing_topic_records(&self, commands: &[Command], on_key: &mut dyn FnMut(RecordKey)) -> bool {
        // The entry may set the time and raise the feature level before its topic commands run.
        let mut moment = self.header.moment();
        let mut partitions = BTreeMap::<Partition, (Vec<_>, Vec<_>)>::new();
        for command in commands {
            match command {
                Command::Time(time) => moment.time = moment.time.max(*time),
                Command::RaiseLevel(level) => moment.level = moment.level.max(*level),
                Command::Expire(due) => {
                    for (partition, kind) in due.iter().filter_map(|(_, key)| ExpiredKey::classify(key, Level::NEWEST))
                    {
                        partitions.entry(partition).or_default().1.push(kind);
                    }
                }
                other => {
                    if let Some(command) = other.topic_command() {
                        partitions.entry(command.partition.clone()).or_default().0.push(&command.action);
                    }
                }
            }
        }

        // The dry run only uses what is in memory. It reports a missing record and treats it as absent, so more keys
        // may appear once that record is prefetched.
        let mut is_missing = false;
        let mut lookup = |key: &Key| {
            let record = self.memtables.get_in_memory(&entry_key(key)).unwrap_or_else(|| {
                is_missing = true;
                on_key(entry_key(key));
                None
            });
            let entry = decode_record(record?).ok()?.entry;
            if entry.value.as_bytes().len() > DRY_RUN_HEAD_BYTES_MAX
                && Partition::of_head(key.as_bytes().clone()).is_some()
            {
                return None;
            }
            Some(entry)
        };
        for (partition, (actions, expired)) in &partitions {
            prefetch_keys(partition, actions, expired, moment, &mut lookup);
        }
        is_missing
    }

    /// Reads a record that applying the next log entry will need, and caches it unless the prefetched records would
    /// then exceed `bytes_max`. Returns the record's size in bytes if it was read but not cached, and 0 otherwise.
    pub(crate) fn prefetch(&mut self, tree: &Tree<'_>, key: &RecordKey, bytes_max: usize) -> Result<usize, StoreError> {
        self.memtables.prefetch(tree, key, bytes_max)
    }

    /// Drops the prefetched records. Must be called after each log entry, because the entry may have changed them.
    #[inline]
    pub(crate) fn clear_prefetched(&mut self) {
        self.memtables.clear_prefetched();
    }

    #[inline(never)]
    fn keys_read_by(&self, command: &Command, mut on_key: impl FnMut(&Key)) {
        match command {
            Command::Write(write) => on_key(&write.key),
            Command::Transact(transaction) | Command::Restore(_, transaction) => {
                keys_read_in(transaction).for_each(on_key)
            }
            Command::Expire(due) => due.iter().for_each(|(_, key)| on_key(key)),
            Command::Step(step) => match &**step {
                Step::Finish(locks) => {
                    let reads = |lock: &KeyLock, resolution| match lock.intent {
                        Intent::Keep | Intent::Put(_, Lifetime::Forever) => false,
                        Intent::Delete | Intent::Put(..) => resolution == Resolution::Commit,
                        Intent::Group(_) | Intent::Add(_) => true,
                    };
                    locks
                        .iter()
                        .filter_map(|(id, resolution)| self.locks.get(*id).filter(|lock| reads(lock, *resolution)))
                        .for_each(|lock| on_key(&lock.key));
                }
                step => {
                    step.transaction().into_iter().flat_map(keys_read_in).filter(|key| self.owns(key)).for_each(on_key)
                }
            },
            _ => {}
        }
    }
}

#[inline]
fn is_plain_put(command: &Command) -> bool {
    let Command::Write(write) = command else { return false };
    matches!((&write.action, write.condition, write.return_previous), (Action::Put(_), Condition::Always, false))
}

fn keys_read_in(transaction: &Transaction) -> impl Iterator<Item = &Key> {
    let changed = transaction.mutations.iter().filter(|mutation| !matches!(mutation.put, Some((_, Lifetime::Forever))));
    let required = transaction.requirements.iter().map(|(key, _)| key);
    let counters = transaction.increments.iter().map(|increment| &increment.key);
    required.chain(&transaction.reads).chain(counters).chain(changed.map(|mutation| &mutation.key))
}
