//! The meta shard in the reference model.
//!
//! This uses the core's own state machine, with a key index that is always empty. All replicas are therefore compared
//! with a replica that has no disk, checkpoints or faults, but not with an independent implementation. The cluster
//! metadata logic has its own tests, and [`crate::invariants::shards::map_is_state`] compares the metadata with the
//! actual Raft groups.

use kv_core::{
    command::{Command, CommandOutcome},
    configuration::ConfigurationChange,
    disk::StateStore,
    shard_map::ShardMap,
    state::{ShardState, Tree, record::StateHeader},
    types::{Digest, LogIndex, ReplicaId, Term},
};

use crate::disk::MemoryStore;

/// The replica id under which the reference model's meta shard reads from its key index, which is always empty.
const TREE: ReplicaId = ReplicaId(1);

/// The expected state of the meta shard.
#[derive(Debug)]
pub(super) struct Meta {
    state: ShardState,
    store: MemoryStore,
}

impl Meta {
    /// Creates the meta shard's initial state after bootstrap.
    pub(super) fn bootstrapped(header: StateHeader) -> Self {
        let store = MemoryStore::default();
        store.reset(TREE).expect("a key index in memory fails only when it is told to");
        let state = ShardState::from_header(header, Vec::new(), Vec::new());
        Self { state: state.expect("there are no records that could be wrong"), store }
    }

    /// Returns the cluster's shard map, or `None` while the cluster is at feature level 1.
    pub(super) fn map(&self) -> Option<ShardMap> {
        self.state.map()
    }

    pub(super) fn digest(&self) -> Digest {
        self.state.digest_of_all(&Tree::new(&self.store, TREE)).expect("the key index does not fail")
    }

    /// Applies the meta shard's next log entry and returns the outcomes of its commands.
    pub(super) fn apply(
        &mut self,
        index: LogIndex,
        term: Term,
        commands: &[Command],
        change: Option<&ConfigurationChange>,
    ) -> Vec<CommandOutcome> {
        let mut outcomes = Vec::new();
        match change {
            // A rejected configuration change has no effect.
            Some(change) => drop(self.state.apply_configuration(index, term, change)),
            None => {
                let tree = Tree::new(&self.store, TREE);
                let applied = self.state.apply(&tree, index, term, commands, &mut outcomes);
                applied.expect("the key index does not fail");
            }
        }
        outcomes
    }
}
