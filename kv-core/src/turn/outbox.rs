//! Effects that a node gathers from all its shards during a turn, and hands over together.

use bytes::Bytes;

use super::{batcher::Batcher, fetch::ReadFetches, rounds::LeadershipRounds, settings::Settings};
use crate::{
    model::{
        command::CommandOutcome,
        types::{LogIndex, ShardId, Term},
    },
    storage::log::record::EntryKind,
};

/// What the shards of a node have in common: one log, one round of reads, one observer.
#[derive(Debug)]
pub(crate) struct Outbox {
    pub(crate) batcher: Batcher,
    pub(crate) rounds: LeadershipRounds,
    pub(crate) fetches: ReadFetches,
    pub(crate) applied: AppliedEntries,
}

impl Outbox {
    /// `run` is the random number of this start of the node.
    pub(crate) fn new(run: u64, settings: &Settings) -> Self {
        let batcher = Batcher::new(settings.block_bytes_max);
        let rounds = LeadershipRounds::new(run);
        Self { batcher, rounds, fetches: ReadFetches::default(), applied: AppliedEntries(None) }
    }
}

/// The entries that replicas have applied. They are kept only while a test watches them.
#[derive(Debug)]
pub(crate) struct AppliedEntries(Option<Vec<AppliedEntry>>);

impl AppliedEntries {
    /// Keeps entries from now on.
    pub(crate) fn watch(&mut self) {
        self.0.get_or_insert_default();
    }

    pub(crate) fn is_watched(&self) -> bool {
        self.0.is_some()
    }

    /// Adds an entry. It is not even made if nobody watches.
    #[inline]
    pub(crate) fn record(&mut self, entry: impl FnOnce() -> AppliedEntry) {
        if let Some(entries) = &mut self.0 {
            entries.push(entry());
        }
    }

    /// The entries since the last call.
    pub(crate) fn take(&mut self) -> Vec<AppliedEntry> {
        self.0.as_mut().map(std::mem::take).unwrap_or_default()
    }
}

/// An entry that was applied to a replica's state, for checks from outside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedEntry {
    /// The shard.
    pub shard: ShardId,
    /// Its index.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// The kind of its data.
    pub kind: EntryKind,
    /// Its data.
    pub data: Bytes,
    /// The outcomes of its commands, in their order. An outcome that a session remembered is as it was remembered.
    pub outcomes: Vec<CommandOutcome>,
}
