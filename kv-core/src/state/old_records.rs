//! The old records that an entry reads. They are *gathered* first, since applying can't stop halfway.
//!
//! The state is the same whatever is gathered. A key that is left out here only makes a turn wait for the disk.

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

/// A trial takes a larger head for absent. Decoding forged heads would cost more than waiting for the disk.
const TRIAL_HEAD_BYTES_MAX: usize = 64 * 1024;

impl ShardState {
    /// Calls `note` with the key of each record that these commands may read from the tree. Returns whether those records
    /// may name further ones.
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

        // A command on a topic computes further keys from the records that it reads, so only a trial run finds those.
        may_compute && self.missing_topic_records(commands, &mut on_key)
    }

    /// The same for the keys that are computed from heads and groups. Returns whether any is lacking.
    #[inline(never)]
    fn missing_topic_records(&self, commands: &[Command], on_key: &mut dyn FnMut(RecordKey)) -> bool {
        // The entry may set the time and raise the level before its commands on topics run.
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

        // The trial runs on what is in memory. It notes a lacking record and takes it for absent, so further keys may
        // show up once that record is gathered.
        let mut is_missing = false;
        let mut lookup = |key: &Key| {
            let record = self.memtables.get_in_memory(&entry_key(key)).unwrap_or_else(|| {
                is_missing = true;
                on_key(entry_key(key));
                None
            });
            let entry = decode_record(record?).ok()?.entry;
            if entry.value.as_bytes().len() > TRIAL_HEAD_BYTES_MAX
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

    /// Reads a record for the next entry, and keeps it unless the kept ones would exceed `bytes_max`. Returns
    /// the bytes that it has read and not kept.
    pub(crate) fn prefetch(&mut self, tree: &Tree<'_>, key: &RecordKey, bytes_max: usize) -> Result<usize, StoreError> {
        self.memtables.prefetch(tree, key, bytes_max)
    }

    /// Drops the gathered records. This must follow each entry, which may have changed them.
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
                    let committed = locks.iter().filter(|(_, resolution)| *resolution == Resolution::Commit);
                    let reads =
                        |lock: &&KeyLock| !matches!(lock.intent, Intent::Keep | Intent::Put(_, Lifetime::Forever));
                    committed
                        .filter_map(|(id, _)| self.locks.get(*id))
                        .filter(reads)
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
    let counters = transaction.increments.iter().map(|(key, _)| key);
    required.chain(&transaction.reads).chain(counters).chain(changed.map(|mutation| &mutation.key))
}
