//! Node-wide state for clients, shared by all client connections.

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

/// Maximum number of concurrent topic subscriptions and queue claims (requests for a queue's next messages) that a node
/// runs for gRPC and HTTP clients. Additional calls wait in line. If the running calls stop finishing, the waiting
/// calls are rejected as overloaded.
pub(crate) const TOPIC_READERS_MAX: usize = 1_024;

/// The resources used by all clients of a node: connection memory, batch streams, watches and topic readers.
pub(crate) struct Clients {
    /// Tracks the memory held by client connections.
    pub(crate) memory: Arc<PortMemory>,
    /// The open batch streams of all clients.
    pub(crate) streams: OpenStreams,
    /// Counts and limits the watches of all clients.
    pub(crate) watches: Arc<WatchLimits>,
    /// Limits concurrent topic subscriptions and queue claims, each of which holds one permit.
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

    /// Sends a new shard map to every client that has a request stream open. Clients that support incremental updates
    /// receive only the changes after version `since`.
    pub(crate) fn push_map(&self, map: &CheckedMap, since: MapVersion) {
        let changes = map_to_wire_since(map, since);
        let whole = LazyCell::new(|| map_to_wire(map.map()));
        self.streams.for_each(|stream| {
            stream.push_map(if stream.takes_map_changes() { changes.clone() } else { whole.clone() });
        });
    }
}
