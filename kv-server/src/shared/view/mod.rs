//! This node's view of the cluster: the latest shard map, peer addresses and shard leaders.

mod failed_reads;
mod leaders;
mod peer_addresses;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kv_core::{
    error::Error,
    identity::store_map,
    shard_map::{CheckedMap, ShardMap},
    types::{Incarnation, MapVersion, NodeId},
};
use tokio::{sync::watch, time::sleep};

use self::{failed_reads::FailedReads, leaders::KnownLeaders, peer_addresses::PeerAddresses};
use crate::{
    config::Config,
    shared::{identity::NodeIdentity, lifecycle::Lifecycle, small_files::SmallFiles},
    support::stop::StopSignal,
};

/// Delay before retrying to store the shard map when the disk is full.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_mins(1);

/// This node's view of the cluster: the latest shard map, peer addresses and shard leaders.
pub(crate) struct ClusterView {
    map: watch::Sender<Option<Arc<CheckedMap>>>,
    /// The cluster members listed in the node's configuration, with their peer addresses. The shard map may have
    /// different members and addresses.
    members: BTreeMap<NodeId, String>,
    /// Whether the node ids in `members` are provisional, because they were assigned by position in the `--peers` list.
    /// Provisional ids are ignored once the node has a shard map.
    are_listed: bool,
    /// Peer addresses that may not be in the shard map yet.
    pub(crate) addresses: PeerAddresses,
    /// The cached leaders of shards that are led by other nodes.
    pub(crate) leaders: KnownLeaders,
    /// Nodes to avoid for stale and bounded reads, because they recently failed such a read.
    pub(crate) failed_reads: FailedReads,
    /// The node's readiness state, which supplies the error for requests that arrive before the node has a shard map.
    lifecycle: Arc<Lifecycle>,
    files: SmallFiles,
}

impl ClusterView {
    pub(super) fn new(config: &Config, lifecycle: &Arc<Lifecycle>, files: SmallFiles) -> Self {
        Self {
            map: watch::Sender::new(None),
            members: config.members.clone(),
            are_listed: !config.peers.is_empty(),
            addresses: PeerAddresses::new(config),
            leaders: KnownLeaders::default(),
            failed_reads: FailedReads::default(),
            lifecycle: Arc::clone(lifecycle),
            files,
        }
    }

    /// Returns the latest shard map, or `None` if the node doesn't have one yet.
    pub(crate) fn map(&self) -> Option<Arc<CheckedMap>> {
        self.map.borrow().clone()
    }

    /// Subscribes to changes of the shard map.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<CheckedMap>>> {
        self.map.subscribe()
    }

    /// Validates and publishes a new shard map, and returns it. An invalid map is logged and discarded.
    pub(crate) fn publish(&self, map: ShardMap) -> Option<Arc<CheckedMap>> {
        let checked = match self.map() {
            Some(last) => last.followed_by(map),
            None => CheckedMap::new(map),
        };
        let checked = checked
            .inspect_err(|error| tracing::error!(%error, "the node's own shard map is invalid, and was not published"));
        let map = Arc::new(checked.ok()?);
        self.map.send_replace(Some(Arc::clone(&map)));
        Some(map)
    }

    /// Returns the ids of the members listed in the node's configuration.
    pub(crate) fn configured_members(&self) -> BTreeSet<NodeId> {
        self.members.keys().copied().collect()
    }

    /// Returns the latest shard map.
    ///
    /// # Errors
    /// Fails if the cluster is not bootstrapped yet.
    pub(crate) fn known_map(&self) -> Result<Arc<CheckedMap>, Error> {
        self.map().ok_or_else(|| self.lifecycle.not_bootstrapped())
    }

    /// Returns the version of the latest shard map, or 0 if there is no map yet.
    pub(crate) fn map_version(&self) -> MapVersion {
        self.map.borrow().as_ref().map_or(MapVersion(0), |map| map.map().version)
    }

    /// Returns the number of nodes in the shard map, or the number of configured members if there is no map yet.
    pub(crate) fn nodes_known(&self) -> usize {
        self.map.borrow().as_ref().map_or(self.members.len(), |map| map.map().nodes.len())
    }

    /// Returns the known peer addresses of a node: its configured address and its address in the shard map.
    pub(crate) fn peer_addresses(&self, peer: NodeId) -> Vec<String> {
        let configured = self.members.get(&peer).filter(|_| !self.are_listed || self.map.borrow().is_none());
        let mut addresses: Vec<_> = configured.cloned().into_iter().collect();
        if let Some(map) = &*self.map.borrow()
            && let Some(node) = map.node(peer)
        {
            addresses.push(node.peer_address.clone());
        }
        addresses.dedup();
        addresses.retain(|address| !address.is_empty());
        addresses
    }

    /// Returns all addresses at which to try connecting to `peer`: the configured address, the address in the shard
    /// map, and the address that the peer announced.
    pub(crate) fn addresses_to_dial(&self, peer: NodeId) -> Vec<String> {
        let mut addresses = self.peer_addresses(peer);
        addresses.extend(self.addresses.of(peer).filter(|announced| !addresses.contains(announced)));
        addresses
    }

    /// Returns whether it is normal for `node` to be offline, because it is drained, leaving or known to be dead, or
    /// because the cluster is still bootstrapping.
    pub(crate) fn may_be_offline(&self, node: NodeId) -> bool {
        self.map.borrow().as_ref().is_none_or(|map| !map.map().members.standing(node).takes_replicas())
    }

    /// Waits until the shard map no longer contains `node` with the given incarnation.
    pub(crate) async fn until_not_member(&self, node: NodeId, incarnation: Incarnation) {
        let is_gone = |map: &CheckedMap| map.node(node).is_none_or(|known| known.incarnation != incarnation);
        let mut maps = self.map.subscribe();
        // The sender lives as long as `self`, so this only returns once the condition holds.
        let _closed = maps.wait_for(|map| map.as_deref().is_some_and(is_gone)).await;
    }

    /// Returns a message explaining that no peer has connected to this node, with troubleshooting advice.
    pub(crate) fn no_inbound_peer_message(&self) -> String {
        let usual = "check that address (--peer or --cluster) and firewalls. `kv node list` shows the peers' reasons";
        let advice = self.addresses.loopback_advice.get().map_or(usual, String::as_str);
        format!("no peer has connected to this node at {}; {advice}", self.addresses.own)
    }

    /// Writes each new shard map to disk, so that the node starts with it after a restart. Runs for the lifetime of the
    /// node. The event loop doesn't wait for these writes, and rapid changes are coalesced. The initial map (version 0)
    /// is not stored, because it can be derived from the bootstrap record.
    pub(crate) async fn persist_changes(&self, identity: &NodeIdentity, stop: &StopSignal) {
        identity.until_bootstrapped().await;
        let cluster = identity.cluster_id();
        let mut maps = self.subscribe();
        let mut stored = MapVersion(0);
        loop {
            let newest = maps.borrow_and_update().clone().filter(|map| map.map().version > stored);
            let mut is_disk_full = false;
            if let Some(map) = newest {
                let version = map.map().version;
                match self.files.write(move |files| store_map(files, cluster, map.map())).await {
                    Ok(true) => stored = version,
                    Ok(false) => is_disk_full = true,
                    Err(error) => return stop.fail_with(error.into()),
                }
            }
            tokio::select! {
                changed = maps.changed() => if changed.is_err() { return },
                () = sleep(DISK_FULL_RETRY_DELAY), if is_disk_full => {}
            }
        }
    }
}
