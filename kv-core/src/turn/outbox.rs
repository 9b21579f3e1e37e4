//! Outputs that a node collects from all its shards during a turn, and emits together.

use bytes::Bytes;

use super::{batcher::Batcher, fetch::ReadFetches, rounds::LeadershipRounds, settings::Settings};
use crate::{
    model::{
        command::CommandOutcome,
        types::{LogIndex, ShardId, Term},
    },
    storage::log::record::EntryKind,
};

/// The state that all of a node's shards share for batching their outputs: WAL writes, leadership checks, read fetches,
/// and the record of applied entries for tests.
#[derive(Debug)]
pub(crate) struct Outbox {
    pub(crate) batcher: Batcher,
    pub(crate) rounds: LeadershipRounds,
    pub(crate) fetches: ReadFetches,
    pub(crate) applied: AppliedEntries,
}

impl Outbox {
    /// Creates an empty outbox. `run` is the random id of the node's current run.
    pub(crate) fn new(run: u64, settings: &Settings) -> Self {
        let batcher = Batcher::new(settings.block_bytes_max);
        let rounds = LeadershipRounds::new(run);
        Self { batcher, rounds, fetches: ReadFetches::default(), applied: AppliedEntries(None) }
    }
}

/// A record of the log entries that the node's replicas have applied. Entries are only recorded if a test has enabled
/// this.
#[derive(Debug)]
pub(crate) struct AppliedEntries(Option<Vec<AppliedEntry>>);

impl AppliedEntries {
    /// Starts recording applied entries.
    pub(crate) fn watch(&mut self) {
        self.0.get_or_insert_default();
    }

    pub(crate) fn is_watched(&self) -> bool {
        self.0.is_some()
    }

    /// Records an applied entry. If recording is disabled, the closure is not called.
    #[inline]
    pub(crate) fn record(&mut self, entry: impl FnOnce() -> AppliedEntry) {
        if let Some(entries) = &mut self.0 {
            entries.push(entry());
        }
    }

    /// Returns the entries recorded since the last call.
    pub(crate) fn take(&mut self) -> Vec<AppliedEntry> {
        self.0.as_mut().map_or_default(std::mem::take)
    }
}

/// A log entry that was applied to a replica's state, recorded so that tests can check it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedEntry {
    /// The shard whose replica applied the entry.
    pub shard: ShardId,
    /// The entry's index in the Raft log.
    pub index: LogIndex,
    /// The entry's Raft term.
    pub term: Term,
    /// The type of the entry, which determines how `data` is decoded.
    pub kind: EntryKind,
    /// The entry's encoded payload.
    pub data: Bytes,
    /// The outcomes of the entry's commands, in order. For a retried write, this is the outcome as cached in its
    /// session.
    pub outcomes: Vec<CommandOutcome>,
}
