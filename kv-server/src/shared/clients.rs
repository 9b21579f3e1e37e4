//! What the node holds for its clients, over all their connections.

use std::{
    cell::LazyCell,
    sync::{Arc, OnceLock},
};

use kv_core::{shard_map::CheckedMap, types::MapVersion};
use tokio::{runtime::Handle, sync::Semaphore};

use crate::{
    config::memory_budget::MemoryBudget,
    convert::{map_to_wire, map_to_wire_since},
    net::{
        limits::memory::PortMemory,
        replies::{mailbox::Watches, response_stream::OpenStreams},
    },
    telemetry::metrics::Metrics,
};

/// Most subscriptions and claims that a node runs for callers of gRPC and HTTP. More are refused as overloaded.
pub(crate) const TOPIC_READERS_MAX: usize = 1_024;

/// The memory, streams, watches and loops of all clients.
pub(crate) struct Clients {
    /// Memory that their connections hold.
    pub(crate) memory: Arc<PortMemory>,
    /// Their open batch streams.
    pub(crate) streams: OpenStreams,
    /// Their watches.
    pub(crate) watches: Arc<Watches>,
    /// A permit for each of their subscriptions and claims.
    pub(crate) topic_readers: Arc<Semaphore>,
    loops: OnceLock<Vec<Handle>>,
}

impl Clients {
    pub(super) fn new(budget: &MemoryBudget, metrics: &Metrics) -> Self {
        Self {
            memory: PortMemory::new(budget.unread_bytes_max, metrics.unread_closed()),
            streams: OpenStreams::default(),
            watches: Watches::new(budget.thousandths, metrics),
            topic_readers: Arc::new(Semaphore::new(TOPIC_READERS_MAX)),
            loops: OnceLock::new(),
        }
    }

    /// Sends a new map to each batch stream: whole, or as its changes since the last version if the client takes those.
    pub(crate) fn push_map(&self, map: &CheckedMap, since: MapVersion) {
        let (changes, whole) = (map_to_wire_since(map, since), LazyCell::new(|| map_to_wire(map.map())));
        self.streams.each(|stream| {
            stream.push_map(if stream.takes_map_changes() { changes.clone() } else { whole.clone() });
        });
    }

    /// Notes the runtimes of the loops beside the first, once they run.
    pub(crate) fn set_loops(&self, loops: Vec<Handle>) {
        self.loops.get_or_init(|| loops);
    }

    /// The loops that serve the connections of clients; none if the first loop does.
    pub(crate) fn loops(&self) -> &[Handle] {
        self.loops.get().map_or(&[], Vec::as_slice)
    }

    /// Waits until these loops have run all tasks that are ready now.
    pub(crate) async fn until_loops_ran(&self) {
        for runtime in self.loops() {
            // A task from another thread may overtake the loop's own. One that yields comes after them.
            let _ended = runtime.spawn(tokio::task::yield_now()).await;
        }
    }
}
