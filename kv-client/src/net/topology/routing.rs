//! The client's knowledge of its cluster: the router, the addresses of the nodes, and the clock that the router is
//! given.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use kv_core::{
    router::Router,
    shard_map::MapChanges,
    types::{ClusterId, MapVersion, NodeId, Time},
};
use kv_proto::{convert::map_from_wire, v1};
use tokio::{sync::Notify, time::Instant};

use super::addresses::NodeAddresses;
use crate::{
    model::poison::lock,
    net::link::{Host, StreamOrdinal, Streams},
};

/// The router of a client, shared by its calls and its links.
#[derive(Debug)]
pub(crate) struct Routing {
    cluster: ClusterId,
    router: Mutex<Router>,
    addresses: Mutex<NodeAddresses>,
    /// Grows whenever a node's address may have changed.
    addresses_version: AtomicU64,
    /// Changes did not apply to the known map, or it may be one of before a restore.
    needs_whole_map: AtomicBool,
    /// The streams of the client's links.
    pub(crate) streams: Streams,
    /// [`Router::restores`], for callers that don't hold the router.
    restores: AtomicU64,
    /// How often the cluster may have been restored.
    gaps: AtomicU64,
    epoch: Instant,
    /// The router's time of the last message on any link.
    last_contact: AtomicU64,
    /// Notified when a newer map was taken.
    pub(crate) map_changed: Notify,
    /// Notified when a newer map is wanted.
    pub(crate) map_wanted: Notify,
}

impl Routing {
    /// Knows only the cluster's id yet.
    pub(crate) fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            router: Mutex::new(Router::new()),
            addresses: Mutex::default(),
            addresses_version: AtomicU64::new(0),
            needs_whole_map: AtomicBool::new(false),
            streams: Streams::default(),
            restores: AtomicU64::new(0),
            gaps: AtomicU64::new(0),
            epoch: Instant::now(),
            last_contact: AtomicU64::new(0),
            map_changed: Notify::new(),
            map_wanted: Notify::new(),
        }
    }

    /// The cluster's id.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The router. Lock it for one call at a time, never across an await.
    pub(crate) fn router(&self) -> MutexGuard<'_, Router> {
        // All that the router knows are hints, so a change that a panic interrupted does no harm.
        lock(&self.router)
    }

    /// Converts an instant to the router's clock.
    pub(crate) fn time(&self, instant: Instant) -> Time {
        let micros = instant.saturating_duration_since(self.epoch).as_micros();
        Time(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    /// The time of the last message on any link. All answers in a message share this reading of the clock.
    pub(crate) fn last_contact(&self) -> Time {
        Time(self.last_contact.load(Ordering::Relaxed))
    }

    /// Records that a node answered at this address.
    pub(crate) fn node_answered_at(&self, node: NodeId, address: &str) {
        if self.addresses().record_success(node, address) {
            self.addresses_version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Records that a node could not be reached at this address.
    pub(crate) fn node_failed_at(&self, node: NodeId, address: &str) {
        if self.addresses().record_failure(node, address) {
            self.addresses_version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Whether a node announces an address at which it has not answered. False if it announces none.
    pub(crate) fn announces_another_address(&self, node: NodeId) -> bool {
        let announced = self.announced(node);
        !announced.is_empty() && !self.addresses().has_answered_at(node, &announced)
    }

    /// Whether the node has answered at this address.
    pub(crate) fn has_answered_at(&self, node: NodeId, address: &str) -> bool {
        self.addresses().has_answered_at(node, address)
    }

    /// The nodes of the map.
    pub(crate) fn members(&self) -> BTreeSet<NodeId> {
        self.router().map().map(|map| map.nodes.iter().map(|node| node.node).collect()).unwrap_or_default()
    }

    /// Forgets where nodes have answered that are not among these.
    pub(crate) fn forget_addresses(&self, members: &BTreeSet<NodeId>) {
        self.addresses().retain(members);
    }

    /// The version of the nodes' addresses. While it stays the same, no address has changed.
    pub(crate) fn addresses_version(&self) -> u64 {
        self.addresses_version.load(Ordering::Acquire)
    }

    /// The address of a node, if it is known.
    pub(crate) fn address(&self, node: NodeId) -> Option<String> {
        let announced = self.announced(node);
        self.addresses().choose(node, &announced)
    }

    /// The address that a node announces for clients; empty if it has announced none.
    fn announced(&self, node: NodeId) -> String {
        self.router().address(node).unwrap_or_default().to_owned()
    }

    /// How often the map was dropped for that of a restored cluster. Sessions from before must not be used.
    pub(crate) fn restores(&self) -> u64 {
        self.restores.load(Ordering::Acquire)
    }

    /// Grows whenever the cluster may have been restored: the client has connected again after it had lost all its streams.
    pub(crate) fn gaps(&self) -> u64 {
        self.gaps.load(Ordering::Acquire) + self.restores()
    }

    fn record_reconnect(&self) {
        self.gaps.fetch_add(1, Ordering::AcqRel);
        self.want_whole_map();
    }

    /// Has all nodes asked for their whole maps, because changes can't show that the known one is wrong.
    pub(crate) fn want_whole_map(&self) {
        self.needs_whole_map.store(true, Ordering::Relaxed);
        self.map_wanted.notify_one();
    }

    /// Whether some node contradicts the map.
    pub(crate) fn is_map_disputed(&self) -> bool {
        self.router().has_conflicting_map(self.time(Instant::now()))
    }

    /// The version since which the changes of the map are enough for the next fetch; 0 if it needs whole maps.
    pub(crate) fn take_changes_since(&self) -> u64 {
        let is_whole = self.needs_whole_map.swap(false, Ordering::Relaxed) || self.is_map_disputed();
        if is_whole { 0 } else { self.router().map_version().0 }
    }

    /// Takes the answer of a node that was asked for its map. An older map counts too, since it may show a restore.
    ///
    /// # Errors
    /// As [`take`](Self::take).
    pub(crate) fn handle_map_response(&self, node: NodeId, map: v1::ShardMap) -> Result<(), String> {
        if let Some(base) = &map.base {
            // The node is behind the client's map. It lags or was restored, and only whole maps can tell which.
            if map.version < base.since {
                self.want_whole_map();
            }
            return self.take(map);
        }

        // The count of restores is published under the router's lock, so that no call routes by the new map with an old
        // session.
        let mut router = self.router();
        let taken = router.handle_map_response(node, &map_from_wire(map), self.time(Instant::now()));
        let restores = router.restores();
        if self.restores.swap(restores, Ordering::AcqRel) != restores {
            tracing::warn!(
                "most nodes have an older map, as after a restore; the client drops its map and its sessions"
            );
        }
        drop(router);
        self.notify_if_new(taken.map_err(|error| error.to_string())?);
        Ok(())
    }

    /// Takes a map or its changes, if they are newer. If changes don't apply, the whole map is fetched.
    ///
    /// # Errors
    /// A description for people, if the map can't be right. Nothing of it is taken.
    pub(crate) fn take(&self, map: v1::ShardMap) -> Result<(), String> {
        let taken = match (map.base, map_from_wire(map)) {
            (Some(v1::MapBase { since, nodes_hash }), changed) => {
                let changes = MapChanges { since: MapVersion(since), changed, nodes_hash };
                self.router().apply_changes(&changes).unwrap_or_else(|_| {
                    self.want_whole_map();
                    false
                })
            }
            (None, map) => self.router().update_map(&map).map_err(|error| error.to_string())?,
        };
        self.notify_if_new(taken);
        Ok(())
    }

    fn notify_if_new(&self, is_map_new: bool) {
        if is_map_new {
            self.addresses_version.fetch_add(1, Ordering::AcqRel);
            self.map_changed.notify_waiters();
        }
    }

    fn addresses(&self) -> MutexGuard<'_, NodeAddresses> {
        lock(&self.addresses)
    }
}

impl Host for Routing {
    fn known(&self) -> (ClusterId, u64) {
        (self.cluster, self.router().map_version().0)
    }

    fn take_map(&self, map: v1::ShardMap) {
        if let Err(error) = self.take(map) {
            tracing::warn!(error, "a node sent a map that can't be used");
        }
    }

    fn on_message(&self, node: NodeId) {
        let now = self.time(Instant::now());
        self.last_contact.store(now.0, Ordering::Relaxed);
        self.router().node_answered(node, now);
    }

    fn stream_opened(&self, stream: StreamOrdinal) {
        if self.streams.opened(stream) {
            self.record_reconnect();
        }
    }

    fn stream_ended(&self, stream: StreamOrdinal, alive_at: StreamOrdinal) {
        if self.streams.ended(stream, alive_at) {
            self.record_reconnect();
        }
    }
}
