//! Node-wide state for clients, shared by all client connections.

use std::{cell::LazyCell, sync::Arc};

use kv_core::{shard_map::CheckedMap, types::MapVersion};

use crate::{
    config::memory_budget::MemoryBudget,
    convert::{map_to_wire, map_to_wire_since},
    net::{
        admission::{PortMemory, WeakList},
        replies::{mailbox::WatchLimits, response_stream::ResponseSender},
    },
    telemetry::metrics::Metrics,
};

/// The resources used by all clients of a node: connection memory, batch streams and watches.
pub(crate) struct Clients {
    /// Tracks the memory held by client connections.
    pub(crate) memory: Arc<PortMemory>,
    /// The open batch streams of all clients.
    pub(crate) streams: WeakList<ResponseSender>,
    /// Counts and limits the watches of all clients.
    pub(crate) watches: WatchLimits,
}

impl Clients {
    pub(super) fn new(budget: &MemoryBudget, metrics: &Metrics) -> Self {
        Self {
            memory: PortMemory::new(budget.unread_bytes_max, metrics.unread_closed()),
            streams: WeakList::new(),
            watches: WatchLimits::new(budget.scale_permille, metrics),
        }
    }

    /// Sends a new shard map to every client that has a request stream open. Clients that support incremental updates
    /// receive only the changes after version `since`.
    pub(crate) fn push_map(&self, map: &CheckedMap, since: MapVersion) {
        let changes = map_to_wire_since(map, since);
        let whole = LazyCell::new(|| map_to_wire(map.map()));
        for stream in self.streams.all() {
            stream.push_map(if stream.takes_map_changes() { changes.clone() } else { whole.clone() });
        }
    }
}
