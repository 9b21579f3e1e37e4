//! The client's routing state: the router, the node addresses, and the clock that drives the router.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use kv_core::{
    router::Router,
    shard_map::MapChanges,
    types::{ClusterId, MapVersion, NodeId, ShardId, Time},
};
use kv_proto::{convert::map_from_wire, v1};
use tokio::{sync::Notify, time::Instant};

use super::addresses::NodeAddresses;
use crate::{
    model::poison::lock,
    net::link::{Host, StreamOrdinal, Streams},
};

/// A client's router and node addresses, shared by all of its calls and links.
#[derive(Debug)]
pub(crate) struct Routing {
    cluster: ClusterId,
    router: Mutex<Router>,
    addresses: Mutex<NodeAddresses>,
    /// Incremented whenever a node's address may have changed.
    addresses_version: AtomicU64,
    /// Whether the next fetch must request the full shard map. Set if an incremental update could not be applied, or if
    /// the cluster may have been restored since the current map was fetched.
    needs_whole_map: AtomicBool,
    /// Tracks the client's open request streams to nodes, in order to detect gaps in connectivity.
    pub(crate) streams: Streams,
    /// A copy of [`Router::restores`] that can be read without locking the router.
    restores: AtomicU64,
    /// Number of times that the client reconnected after losing all of its streams. The cluster may have been restored
    /// during any of these gaps.
    gaps: AtomicU64,
    epoch: Instant,
    /// When the client last received a message on a request stream from any node, in microseconds since this routing
    /// state was created.
    last_contact: AtomicU64,
    /// The leader that served the last traced call to each shard. Only used to log leader changes.
    traced_leaders: Mutex<BTreeMap<ShardId, NodeId>>,
    /// Notified when a newer shard map is installed.
    pub(crate) map_changed: Notify,
    /// Notified to request a refresh of the shard map.
    pub(crate) map_wanted: Notify,
}

impl Routing {
    /// Creates the routing state for `cluster`, with no shard map yet.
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
            traced_leaders: Mutex::default(),
            map_changed: Notify::new(),
            map_wanted: Notify::new(),
        }
    }

    /// Returns the id of the cluster that the client is connected to.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Locks the router. Hold the guard for one call at a time, and never across an await.
    pub(crate) fn router(&self) -> MutexGuard<'_, Router> {
        // The router's state consists only of hints, so an update interrupted by a panic is harmless.
        lock(&self.router)
    }

    /// Converts an instant to the router's clock.
    pub(crate) fn time(&self, instant: Instant) -> Time {
        let micros = instant.saturating_duration_since(self.epoch).as_micros();
        Time(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    /// Returns when the client last received a message on a request stream from any node. A message can carry many
    /// results, which all use this timestamp so that the clock is only read once.
    pub(crate) fn last_contact(&self) -> Time {
        Time(self.last_contact.load(Ordering::Relaxed))
    }

    /// Records that `leader` served a traced call to `shard`, and returns the leader that served the previous one.
    pub(crate) fn replace_traced_leader(&self, shard: ShardId, leader: NodeId) -> Option<NodeId> {
        lock(&self.traced_leaders).insert(shard, leader)
    }

    /// Records that `node` responded at `address`.
    pub(crate) fn node_answered_at(&self, node: NodeId, address: &str) {
        if self.addresses().record_success(node, address) {
            self.addresses_version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Records that `node` was unreachable at `address`.
    pub(crate) fn node_failed_at(&self, node: NodeId, address: &str) {
        if self.addresses().record_failure(node, address) {
            self.addresses_version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Returns whether the address that `node` advertises differs from the address at which the client reached it.
    /// Returns `false` if the node advertises no address.
    pub(crate) fn announces_another_address(&self, node: NodeId) -> bool {
        let announced = self.announced(node);
        !announced.is_empty() && !self.addresses().has_answered_at(node, &announced)
    }

    /// Returns whether `address` is the node's last known working address.
    pub(crate) fn has_answered_at(&self, node: NodeId, address: &str) -> bool {
        self.addresses().has_answered_at(node, address)
    }

    /// Returns the ids of all nodes in the shard map.
    pub(crate) fn members(&self) -> BTreeSet<NodeId> {
        self.router().map().map_or_default(|map| map.nodes.iter().map(|node| node.node).collect())
    }

    /// Removes the recorded addresses of all nodes that are not in `members`.
    pub(crate) fn retain_addresses(&self, members: &BTreeSet<NodeId>) {
        self.addresses().retain(members);
    }

    /// Returns the version of the node address table. As long as it is unchanged, no node's address has changed.
    pub(crate) fn addresses_version(&self) -> u64 {
        self.addresses_version.load(Ordering::Acquire)
    }

    /// Returns the address to use for `node`, or `None` if none is known.
    pub(crate) fn address(&self, node: NodeId) -> Option<String> {
        let announced = self.announced(node);
        self.addresses().choose(node, &announced)
    }

    /// Returns the client address that `node` advertises, or an empty string if it hasn't advertised one.
    fn announced(&self, node: NodeId) -> String {
        self.router().address(node).unwrap_or_default().to_owned()
    }

    /// Returns how many times the client replaced its shard map with that of a restored cluster. Sessions opened before
    /// a restore must not be used.
    pub(crate) fn restores(&self) -> u64 {
        self.restores.load(Ordering::Acquire)
    }

    /// Returns a counter that changes whenever the cluster may have been restored to an earlier state. It is
    /// incremented on each detected restore, and each time the client reconnects after losing contact with all nodes.
    pub(crate) fn gaps(&self) -> u64 {
        self.gaps.load(Ordering::Acquire) + self.restores()
    }

    fn record_reconnect(&self) {
        self.gaps.fetch_add(1, Ordering::AcqRel);
        self.want_whole_map();
    }

    /// Requests that the full shard map be fetched from all nodes. Use this when the client's map may be invalid,
    /// because an incremental update wouldn't reveal that.
    pub(crate) fn want_whole_map(&self) {
        self.needs_whole_map.store(true, Ordering::Relaxed);
        self.map_wanted.notify_one();
    }

    /// Returns whether any node reports a shard map that conflicts with the client's map, which may mean that the
    /// cluster was restored.
    pub(crate) fn is_map_disputed(&self) -> bool {
        self.router().has_conflicting_map(self.time(Instant::now()))
    }

    /// Returns the shard map version from which the next fetch should request incremental changes, or 0 to request the
    /// full map. Clears the flag that forces a full fetch.
    pub(crate) fn take_changes_since(&self) -> u64 {
        let needs_full_map = self.needs_whole_map.swap(false, Ordering::Relaxed) || self.is_map_disputed();
        if needs_full_map { 0 } else { self.router().map_version().0 }
    }

    /// Processes a node's response to a shard map request. A map older than the client's is not ignored, since it may
    /// mean that the cluster was restored.
    ///
    /// # Errors
    /// Fails if the map is invalid, like [`Self::apply_map`].
    pub(crate) fn handle_map_response(&self, node: NodeId, map: v1::ShardMap) -> Result<(), String> {
        if let Some(base) = &map.base {
            // The node's map is older than the client's. The node is either lagging or was restored, and only full maps
            // can distinguish the two.
            if map.version < base.since {
                self.want_whole_map();
            }
            return self.apply_map(map);
        }

        // Publish the restore count while holding the router's lock, so that no call combines the new map with an old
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

    /// Applies a full shard map or an incremental update, if it is newer than the current map. If an incremental update
    /// doesn't apply, requests the full map instead.
    ///
    /// # Errors
    /// Returns a human-readable reason if the map is invalid, in which case none of it is applied.
    pub(crate) fn apply_map(&self, map: v1::ShardMap) -> Result<(), String> {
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
    fn cluster_and_map_version(&self) -> (ClusterId, u64) {
        (self.cluster, self.router().map_version().0)
    }

    fn on_map(&self, map: v1::ShardMap) {
        if let Err(error) = self.apply_map(map) {
            tracing::warn!(error, "a node sent an invalid shard map");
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
