//! The meta shard in the model.
//!
//! It is the core's own state, with a key index that is always empty. So the checks compare all replicas with one that has
//! no disk, no checkpoints and no faults, but not with other code: the account of the cluster has tests of its own, and
//! [`crate::invariants::shards::map_is_state`] compares it with what the groups have.

use kv_core::{
    command::{Command, CommandOutcome},
    configuration::ConfigurationChange,
    disk::StateStore,
    shard_map::ShardMap,
    state::{ShardState, Tree, record::StateHeader},
    types::{Digest, LogIndex, ReplicaId, Term},
};

use crate::disk::MemoryStore;

/// The tree that the state reads, which has nothing.
const TREE: ReplicaId = ReplicaId(1);

/// The right state of the meta shard.
#[derive(Debug)]
pub(super) struct Meta {
    state: ShardState,
    store: MemoryStore,
}

impl Meta {
    /// The state after a founding.
    pub(super) fn bootstrapped(header: StateHeader) -> Self {
        let store = MemoryStore::default();
        store.reset(TREE).expect("a key index in memory fails only when it is told to");
        let state = ShardState::from_header(header, Vec::new(), Vec::new());
        Self { state: state.expect("there are no records that could be wrong"), store }
    }

    /// The map of the cluster; `None` while the cluster's level is the first.
    pub(super) fn map(&self) -> Option<ShardMap> {
        self.state.map()
    }

    pub(super) fn digest(&self) -> Digest {
        self.state.digest_of_all(&Tree::new(&self.store, TREE)).expect("the key index does not fail")
    }

    /// Applies the next entry of the log.
    pub(super) fn apply(
        &mut self,
        index: LogIndex,
        term: Term,
        commands: &[Command],
        change: Option<&ConfigurationChange>,
    ) -> Vec<CommandOutcome> {
        let mut outcomes = Vec::new();
        match change {
            // A change that is not admitted changes nothing.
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
