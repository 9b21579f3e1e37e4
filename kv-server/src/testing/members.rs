//! Adds nodes to and removes nodes from a [`TestCluster`], the same way an operator would.

use std::{sync::Arc, time::Duration};

use kv_core::{
    error::ErrorKind,
    shard_map::{CheckedMap, Standing},
    types::{NodeId, ShardId},
};
use kv_proto::v1;
use tokio::time::sleep;

use super::cluster::{LOOPBACK, NodeSlot, TestCluster};
use crate::{
    admin::membership::{self, AdminOperation},
    config::{Config, Listeners},
    net::accept::listener,
    node::server::Server,
    support::{
        clock,
        faults::Faults,
        stop::{Ending, Failure, Trouble},
    },
};

/// Interval at which the progress of a membership change is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl TestCluster {
    /// Adds a node to the cluster, waits until it is a member and ready, and returns its id. Replicas are moved to it
    /// later, in the background.
    ///
    /// # Errors
    /// Fails if the node can't be started or the cluster rejects it.
    pub async fn join(&mut self) -> Result<u64, Failure> {
        self.join_with(|_| {}, |_| {}).await
    }

    /// Adds a node to the cluster, waits until it is ready, and returns its id. Its configuration is a copy of the
    /// first node's, modified by `change`. `on_progress` is called with a description of what the node is waiting for
    /// whenever that changes.
    ///
    /// # Errors
    /// Fails if the node can't be started or the cluster rejects it.
    pub async fn join_with(
        &mut self,
        change: impl FnOnce(&mut Config),
        mut on_progress: impl FnMut(&str),
    ) -> Result<u64, Failure> {
        let running = self.nodes.values().filter(|slot| slot.server.is_some());
        let join: Vec<_> = running.map(|slot| slot.addresses.peer.to_string()).collect();
        let Some(first) = self.nodes.values().next().filter(|_| !join.is_empty()) else {
            return Err(Failure::new(Trouble::Configuration, "no node is running for a new one to join"));
        };

        let peer = listener::bind("peers", LOOPBACK, false)?;
        let address = peer.local_addr().map_err(|error| Failure::new(Trouble::Address, error.to_string()))?;
        let mut config = Config { peer_listen: None, faults: Faults::default(), ..first.config.clone() };
        let like = Config::joining(join, address.to_string(), self.free_directory());
        config.node = like.node;
        config.members = like.members;
        config.data = like.data;
        config.join = like.join;
        config.peer_address = like.peer_address;
        change(&mut config);

        let http = config.http_listen.as_deref().map(|address| listener::bind("HTTP", address, false)).transpose()?;
        let listeners = Listeners { peer, client: listener::bind("clients", LOOPBACK, false)?, http };
        for member in self.nodes.values().filter_map(|slot| slot.server.as_ref()) {
            let invited = member.shared().security.invitations.add(&address.ip().to_string(), clock::now());
            invited.map_err(|error| Failure::new(Trouble::Internal, error.to_string()))?;
        }

        let server = Server::start_with(config.clone(), listeners)?;
        let mut last_reported = None;
        loop {
            if let Some(Ending::Failed(failure)) = server.ending() {
                return Err(failure);
            }
            let unready = server.unready();
            if let (None, Some(node)) = (&unready, server.node()) {
                let addresses = server.addresses();
                self.nodes.insert(node, NodeSlot { config, addresses, server: Some(server), reserved: Vec::new() });
                return Ok(node.0);
            }
            report_if_changed(unready, &mut last_reported, &mut on_progress);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Moves all replicas and leaderships off a node, and waits until that is done. The node remains a member of the
    /// cluster.
    ///
    /// # Errors
    /// Fails if the node doesn't exist, if no node is running, or if the cluster rejects the change as invalid.
    pub async fn drain(&self, node: u64) -> Result<(), Failure> {
        self.drain_with(node, |_| {}).await
    }

    /// Moves all replicas and leaderships off a node like [`TestCluster::drain`], and calls `on_progress` with a
    /// description of the remaining work whenever that changes.
    ///
    /// # Errors
    /// Fails if the node doesn't exist, if no node is running, or if the cluster rejects the change as invalid.
    pub async fn drain_with(&self, node: u64, mut on_progress: impl FnMut(&str)) -> Result<(), Failure> {
        self.change_node(node, v1::Standing::Draining, &mut on_progress).await?;
        self.until(&mut on_progress, |map| remaining_replicas(map, NodeId(node))).await;
        Ok(())
    }

    /// Permanently removes a node, whether or not it is running. Its replicas are first rebuilt on other nodes. The
    /// node is then stopped, and the call returns once it is no longer a member. Its data directory is left in place.
    ///
    /// # Errors
    /// Fails if the node doesn't exist, if no node is running, or if the cluster rejects the change as invalid.
    pub async fn remove(&mut self, node: u64) -> Result<(), Failure> {
        self.remove_with(node, |_| {}).await
    }

    /// Permanently removes a node like [`TestCluster::remove`], and calls `on_progress` with a description of the
    /// remaining work whenever that changes.
    ///
    /// # Errors
    /// Fails if the node doesn't exist, if no node is running, or if the cluster rejects the change as invalid.
    pub async fn remove_with(&mut self, node: u64, mut on_progress: impl FnMut(&str)) -> Result<(), Failure> {
        self.change_node(node, v1::Standing::Leaving, &mut on_progress).await?;
        let id = NodeId(node);
        self.until(&mut on_progress, |map| remaining_replicas(map, id)).await;
        // Stop the node now. It would otherwise exit on its own once its peers reject it.
        if let Some(slot) = self.nodes.get_mut(&id) {
            slot.server = None;
        }
        let is_left = |map: &CheckedMap| map.map().members.standing(id) != Standing::Removed;
        self.until(&mut on_progress, |map| is_left(map).then(|| format!("node {id} has no replicas left, and leaves")))
            .await;
        self.nodes.remove(&id);
        Ok(())
    }

    /// Changes a node's member state, retrying as long as the cluster returns transient errors.
    async fn change_node(
        &self,
        node: u64,
        standing: v1::Standing,
        on_progress: &mut impl FnMut(&str),
    ) -> Result<(), Failure> {
        if !self.nodes.contains_key(&NodeId(node)) {
            return Err(self.unknown_node(NodeId(node)));
        }
        let mut last_reported = None;
        let request = v1::ChangeNodeRequest { node, standing: standing.into(), forwarded: false };
        loop {
            // Prefer another node, because the departing node may be down or about to stop.
            let others = self.nodes.iter().filter(|(id, _)| **id != NodeId(node));
            let mut running = others.chain(self.nodes.iter()).filter_map(|(_, slot)| slot.server.as_ref());
            let Some(server) = running.next() else {
                return Err(Failure::new(Trouble::Configuration, "no node is running to handle the operation"));
            };
            match membership::change(server.shared(), AdminOperation::ChangeNode(request), None).await {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    return Err(Failure::new(Trouble::Configuration, error.message().to_owned()));
                }
                Err(error) => report_if_changed(Some(error.message().to_owned()), &mut last_reported, on_progress),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the latest shard map until `awaited` returns `None`. Any description that `awaited` returns in the
    /// meantime is reported to `on_progress`.
    async fn until(&self, on_progress: &mut impl FnMut(&str), awaited: impl Fn(&CheckedMap) -> Option<String>) {
        let mut last_reported = None;
        loop {
            let running = self.nodes.values().filter_map(|slot| slot.server.as_ref());
            let maps = running.filter_map(|server| server.shared().view.known_map().ok());
            let newest: Option<Arc<CheckedMap>> = maps.max_by_key(|map| map.map().version);
            if let Some(map) = newest {
                match awaited(&map) {
                    None => return,
                    reason => report_if_changed(reason, &mut last_reported, on_progress),
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns an unused data directory for a new node, named after the id that the node will most likely be assigned.
    fn free_directory(&self) -> std::path::PathBuf {
        let mut names = (1_u64..).map(|id| self.data.join(id.to_string()));
        names.find(|path| !path.exists()).unwrap_or_else(|| self.data.join("new"))
    }
}

/// Describes the replicas that are still on `node`, assigned to it or being deleted from it. Returns `None` if there
/// are none.
fn remaining_replicas(map: &CheckedMap, node: NodeId) -> Option<String> {
    let shards = map.map().shards.iter().map(|row| row.shard);
    let has_node = |shard: &ShardId| map.replicas_of(*shard).any(|place| place.node == node);
    let shards: Vec<_> = shards.filter(has_node).map(|shard| shard.to_string()).collect();
    let is_deleting = map.map().members.removed.values().any(|at| *at == node);
    match &shards[..] {
        [] if is_deleting => Some(format!("node {node} is deleting its former replicas")),
        [] => None,
        [shard] => Some(format!("node {node} still has a replica of shard {shard}")),
        shards => Some(format!("node {node} still has replicas of shards {}", shards.join(", "))),
    }
}

/// Calls `on_progress` with `reason` if it differs from the last one reported.
fn report_if_changed(reason: Option<String>, last_reported: &mut Option<String>, on_progress: &mut impl FnMut(&str)) {
    if reason.is_some() && reason != *last_reported {
        on_progress(reason.as_deref().unwrap_or_default());
        *last_reported = reason;
    }
}
