//! The old records that an entry reads. They are *gathered* first, since applying can't stop halfway.
//!
//! The state is the same whatever is gathered. A key that is left out here only makes a turn wait for the disk.

use std::collections::BTreeSet;

use super::{
    ShardState, Tree,
    record::{
        RecordKey,
        codec::{decode_record, entry_key},
    },
    transactions::locks::{Intent, Lock},
};
use crate::{
    model::{
        command::{
            Action, Command, Condition, Lifetime, Transaction,
            two_phase::{Resolution, Step},
        },
        topic::{Partition, foresee},
        types::Key,
    },
    storage::disk::{StateStore, StoreError},
};

impl ShardState {
    /// Calls `note` with the key of each record that these commands may read from the tree. Returns whether those records
    /// may name further ones.
    #[inline]
    pub(crate) fn lacking_records(&self, commands: &[Command], mut note: impl FnMut(RecordKey)) -> bool {
        let mut may_compute = false;
        for command in commands.iter().filter(|command| !is_plain_put(command)) {
            may_compute |= command.on_topic().is_some() || matches!(command, Command::Expire(_));
            self.keys_read_by(command, |key| {
                let record_key = entry_key(key);
                if !self.memtables.has(&record_key) {
                    note(record_key);
                }
            });
        }
        may_compute && self.lacking_of_topics(commands, &mut note)
    }

    /// The same for the keys that are computed from heads and groups. Returns whether any is lacking.
    #[inline(never)]
    fn lacking_of_topics(&self, commands: &[Command], note: &mut dyn FnMut(RecordKey)) -> bool {
        let (mut is_lacking, mut seen) = (false, BTreeSet::new());
        let mut lookup = |key: &Key| {
            let record = self.memtables.known(&entry_key(key)).unwrap_or_else(|| {
                is_lacking = true;
                note(entry_key(key));
                None
            });
            Some(decode_record(record?).ok()?.entry)
        };
        let on_topics = || commands.iter().filter_map(Command::on_topic);
        let due = commands.iter().flat_map(|command| if let Command::Expire(due) = command { &due[..] } else { &[] });
        let expired: Vec<_> = due.filter_map(|(_, key)| Some(Partition::of_message(key.as_bytes())?.0)).collect();
        for partition in
            on_topics().map(|command| &command.partition).chain(&expired).filter(|partition| seen.insert(*partition))
        {
            let actions = on_topics().filter(|command| command.partition == *partition).map(|command| &command.action);
            foresee(partition, actions, expired.iter().filter(|other| *other == partition).count(), &mut lookup);
        }
        is_lacking
    }

    /// Reads a record for the next entry, and keeps it unless the kept ones would exceed `bytes_max`. Returns
    /// the bytes that it has read and not kept.
    pub(crate) fn gather<S: StateStore>(
        &mut self,
        tree: &Tree<'_, S>,
        key: &RecordKey,
        bytes_max: usize,
    ) -> Result<usize, StoreError> {
        self.memtables.gather(tree, key, bytes_max)
    }

    /// Drops the gathered records. This must follow each entry, which may have changed them.
    #[inline]
    pub(crate) fn forget_gathered(&mut self) {
        self.memtables.forget_gathered();
    }

    #[inline(never)]
    fn keys_read_by(&self, command: &Command, mut note: impl FnMut(&Key)) {
        match command {
            Command::Write(write) => note(&write.key),
            Command::Transact(transaction) | Command::Restore(_, transaction) => {
                keys_read_in(transaction).for_each(note)
            }
            Command::Expire(due) => due.iter().for_each(|(_, key)| note(key)),
            Command::Step(step) => match &**step {
                Step::Finish(locks) => {
                    let committed = locks.iter().filter(|(_, resolution)| *resolution == Resolution::Commit);
                    let reads = |lock: &&Lock| !matches!(lock.intent, Intent::Keep | Intent::Put(_, Lifetime::Forever));
                    committed.filter_map(|(id, _)| self.locks.get(*id)).filter(reads).for_each(|lock| note(&lock.key));
                }
                step => {
                    step.transaction().into_iter().flat_map(keys_read_in).filter(|key| self.owns(key)).for_each(note)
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
