//! This node's view of the cluster: the newest map, the addresses of peers, and the leaders of shards.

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
    level::Level,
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

/// Pause until the next attempt to store the map if the disk has no room.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The cluster as this node sees it.
pub(crate) struct ClusterView {
    map: watch::Sender<Option<Arc<CheckedMap>>>,
    /// Members with their configured peer addresses. The map may have others.
    members: BTreeMap<NodeId, String>,
    /// Whether their ids are only places in `--peers`, which say nothing once there is a map.
    are_listed: bool,
    /// Addresses for peers that the map may lack.
    pub(crate) addresses: PeerAddresses,
    /// Leaders on other nodes.
    pub(crate) leaders: KnownLeaders,
    /// Nodes to avoid for stale and bounded reads.
    pub(crate) failed_reads: FailedReads,
    /// Says why there is no map yet.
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

    /// The map, once there is one.
    pub(crate) fn map(&self) -> Option<Arc<CheckedMap>> {
        self.map.borrow().clone()
    }

    /// Follows the map.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<CheckedMap>>> {
        self.map.subscribe()
    }

    /// Replaces the map, and returns the new one. An invalid map is logged and dropped.
    pub(crate) fn publish(&self, map: ShardMap) -> Option<Arc<CheckedMap>> {
        let checked = match self.map() {
            Some(last) => last.followed_by(map),
            None => CheckedMap::new(map),
        };
        let checked = checked.inspect_err(|error| tracing::error!(%error, "the node's own map is not published"));
        let map = Arc::new(checked.ok()?);
        self.map.send_replace(Some(Arc::clone(&map)));
        Some(map)
    }

    /// The members in the configuration.
    pub(crate) fn configured_members(&self) -> BTreeSet<NodeId> {
        self.members.keys().copied().collect()
    }

    /// The map.
    ///
    /// # Errors
    /// If the cluster is not founded yet.
    pub(crate) fn known_map(&self) -> Result<Arc<CheckedMap>, Error> {
        self.map().ok_or_else(|| self.lifecycle.not_bootstrapped())
    }

    /// The version of the map; 0 if there is none yet.
    pub(crate) fn map_version(&self) -> MapVersion {
        self.map.borrow().as_ref().map_or(MapVersion(0), |map| map.map().version)
    }

    /// Number of nodes in the cluster, as far as this one knows.
    pub(crate) fn nodes_known(&self) -> usize {
        self.map.borrow().as_ref().map_or(self.members.len(), |map| map.map().nodes.len())
    }

    /// A node's addresses for peers: the configured one, and the one in the map.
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

    /// These addresses, and the one that the node has announced itself.
    pub(crate) fn addresses_to_dial(&self, peer: NodeId) -> Vec<String> {
        let mut addresses = self.peer_addresses(peer);
        addresses.extend(self.addresses.of(peer).filter(|announced| !addresses.contains(announced)));
        addresses
    }

    /// Whether a node may be off without a fault: it is drained, on its way out or known to be dead, or the founding
    /// still waits for it.
    pub(crate) fn may_be_offline(&self, node: NodeId) -> bool {
        self.map.borrow().as_ref().is_none_or(|map| !map.map().members.standing(node).takes_replicas())
    }

    /// Waits until the map no longer has a node with this incarnation.
    pub(crate) async fn until_no_member(&self, node: NodeId, incarnation: Incarnation) {
        let is_gone = |map: &CheckedMap| map.node(node).is_none_or(|known| known.incarnation != incarnation);
        let mut maps = self.map.subscribe();
        // The sender lives as long as `self`, so the wait ends only when the condition holds.
        let _closed = maps.wait_for(|map| map.as_deref().is_some_and(is_gone)).await;
    }

    /// Says that no peer has connected to this node, and what to do.
    pub(crate) fn no_inbound_peer_message(&self) -> String {
        let usual = "check that address (--peer or --cluster) and firewalls. `kv node list` shows the peers' reasons";
        let advice = self.addresses.loopback_advice.get().map_or(usual, String::as_str);
        format!("no peer has connected to this node at {}; {advice}", self.addresses.own)
    }

    /// Stores each new map for as long as the node runs, so that it begins with that at its next start. The event loop does
    /// not wait for it, and several changes in a row are stored as one. The map of the founding has version 0 and follows from the
    /// founding record.
    pub(crate) async fn persist_changes(&self, identity: &NodeIdentity, stop: &StopSignal) {
        if identity.level < Level::MEMBERS {
            return;
        }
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
