//! Committed Raft entries that a scenario retains, so that it can replay them on a model after a recovery.

use kv_core::{
    command::Command,
    configuration::ConfigurationChange,
    types::{LogIndex, ShardId, Term},
};

use crate::invariants::facts::Fact;

/// A committed Raft entry, with its decoded commands or configuration change.
#[derive(Clone, Debug)]
pub(crate) struct CommittedEntry {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) commands: Vec<Command>,
    pub(crate) change: Option<ConfigurationChange>,
}

impl CommittedEntry {
    /// Extracts the shard and the committed entry from a `Fact::FirstApplied`. Returns `None` for any other fact.
    pub(crate) fn of(fact: &Fact) -> Option<(ShardId, Self)> {
        let Fact::FirstApplied { shard, index, term, commands, change } = fact else { return None };
        Some((*shard, Self { index: *index, term: *term, commands: commands.clone(), change: change.clone() }))
    }
}
