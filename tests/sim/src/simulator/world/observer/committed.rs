//! The committed entries that a scenario keeps, to replay them on a model after a recovery.

use kv_core::{
    command::Command,
    configuration::ConfigurationChange,
    types::{LogIndex, ShardId, Term},
};

use crate::invariants::facts::Fact;

/// A committed entry.
#[derive(Clone, Debug)]
pub(crate) struct CommittedEntry {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) commands: Vec<Command>,
    pub(crate) change: Option<ConfigurationChange>,
}

impl CommittedEntry {
    /// The entry that a fact tells of.
    pub(crate) fn of(fact: &Fact) -> Option<(ShardId, Self)> {
        let Fact::FirstApplied { shard, index, term, commands, change } = fact else { return None };
        Some((*shard, Self { index: *index, term: *term, commands: commands.clone(), change: change.clone() }))
    }
}
