//! Keeps the sessions of all shards within the memory of a node.
//!
//! A shard bounds its own sessions, but a node has many shards, and a client that ends closes no session. So once the
//! fullest node would hold three quarters of its bound, leaders trim their shards to an even share of one half.
//!
//! Sessions spread evenly over shards, as keys do. So a leader scales what it holds by the number of replicas on the fullest
//! node, and needs no message from it.

use std::collections::BTreeMap;

use super::Node;
use crate::{
    model::{command::Command, level::Level, types::ShardId},
    replica::Replica,
    storage::disk::StateStore,
};

/// Most memory that one look has leaders free, unless one shard has more to give. It bounds the work of a turn.
const TRIMMED_BYTES_MAX: usize = 8 * 1024 * 1024;

impl<S: StateStore> Node<S> {
    /// Has the shards that this node leads drop their least recently used sessions, if nodes hold too many.
    pub(super) fn trim_sessions(&mut self) {
        let memory = |replica: &Replica| replica.state().map_or(0, |state| state.sessions_memory());
        let (own, replicas) = (self.replicas.values().map(memory).sum::<usize>(), self.replicas.shards().len());
        let (bound, map) = (self.settings.node_sessions_bytes_max(), self.keeper.map());
        let is_pressed = |most: usize| own / replicas.max(1) * most > bound / 4 * 3;
        if !is_pressed(map.shards.len()) {
            return;
        }
        let mut counts = BTreeMap::new();
        for place in map.shards.iter().flat_map(|row| &row.replicas) {
            *counts.entry(place.node).or_insert(0) += 1;
        }
        let most = counts.into_values().fold(replicas, usize::max);
        if !is_pressed(most) {
            return;
        }
        let share = bound / 2 / most;
        let can_trim = |replica: &&Replica| {
            replica.leads() && replica.state().is_some_and(|state| state.level() >= Level::GENERATIONS)
        };
        let surplus = |replica: &Replica| (memory(replica).saturating_sub(share), replica.shard());
        let mut over: Vec<(usize, ShardId)> = self.replicas.values().filter(can_trim).map(surplus).collect();
        over.sort_unstable();
        let mut trimmed = 0;
        while let Some((surplus, shard)) = over.pop().filter(|(surplus, _)| *surplus > 0 && trimmed < TRIMMED_BYTES_MAX)
        {
            trimmed += surplus;
            if let Some(replica) = self.replicas.get_mut(shard) {
                replica.queue_own(Command::TrimSessions(share as u64));
                self.dirty(shard);
            }
        }
    }
}
