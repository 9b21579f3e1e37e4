//! The state that the node holds for its clients, over all their connections.

use std::{cell::LazyCell, sync::Arc};

use kv_core::{shard_map::CheckedMap, types::MapVersion};

use crate::{
    config::memory_budget::MemoryBudget,
    convert::{map_to_wire, map_to_wire_since},
    net::{
        limits::{memory::PortMemory, permit_queue::PermitQueue},
        replies::{mailbox::WatchLimits, response_stream::OpenStreams},
    },
    telemetry::metrics::Metrics,
};

/// Most subscriptions and claims that a node runs for callers of gRPC and HTTP. Further ones wait while earlier
/// ones finish, and are rejected as overloaded otherwise.
pub(crate) const TOPIC_READERS_MAX: usize = 1_024;

/// The memory, streams and watches of all clients.
pub(crate) struct Clients {
    /// Memory that their connections hold.
    pub(crate) memory: Arc<PortMemory>,
    /// Their open batch streams.
    pub(crate) streams: OpenStreams,
    /// Their watches.
    pub(crate) watches: Arc<WatchLimits>,
    /// A permit for each of their subscriptions and claims.
    pub(crate) topic_readers: Arc<PermitQueue>,
}

impl Clients {
    pub(super) fn new(budget: &MemoryBudget, metrics: &Metrics) -> Self {
        Self {
            memory: PortMemory::new(budget.unread_bytes_max, metrics.unread_closed()),
            streams: OpenStreams::default(),
            watches: WatchLimits::new(budget.scale_permille, metrics),
            topic_readers: PermitQueue::new(TOPIC_READERS_MAX),
        }
    }

    /// Sends a new map to each batch stream: whole, or as its changes since the last version if the client takes those.
    pub(crate) fn push_map(&self, map: &CheckedMap, since: MapVersion) {
        let changes = map_to_wire_since(map, since);
        let whole = LazyCell::new(|| map_to_wire(map.map()));
        self.streams.for_each(|stream| {
            stream.push_map(if stream.takes_map_changes() { changes.clone() } else { whole.clone() });
        });
    }
}
