//! Adds and removes nodes of a [`TestCluster`], as an operator does.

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

/// Pause between two looks at what is still waited for.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl TestCluster {
    /// Adds a node, and waits until it is a member and ready. Returns its id. Replicas come to it later.
    ///
    /// # Errors
    /// If the node can't be started, or the cluster does not take it.
    pub async fn join(&mut self) -> Result<u64, Failure> {
        self.join_with(|_| {}, |_| {}).await
    }

    /// Adds a node whose configuration is that of the first one, changed by `change`. `tell` hears what is waited for,
    /// each time that it changes.
    ///
    /// # Errors
    /// If the node can't be started, or the cluster does not take it.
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

    /// Has all replicas and leaderships of a node moved to others, and waits until they are. The node stays a member.
    ///
    /// # Errors
    /// If there is no such node.
    pub async fn drain(&self, node: u64) -> Result<(), Failure> {
        self.drain_with(node, |_| {}).await
    }

    /// The same. `tell` hears what is waited for, each time that it changes.
    ///
    /// # Errors
    /// If there is no such node.
    pub async fn drain_with(&self, node: u64, mut on_progress: impl FnMut(&str)) -> Result<(), Failure> {
        self.change_node(node, v1::Standing::Draining, &mut on_progress).await?;
        self.until(&mut on_progress, |map| remaining_replicas(map, NodeId(node))).await;
        Ok(())
    }

    /// Removes a node for good, running or not: its replicas are made anew on others first. Waits until it is no member
    /// any more, and ends it. Its data stays where it is.
    ///
    /// # Errors
    /// If there is no such node.
    pub async fn remove(&mut self, node: u64) -> Result<(), Failure> {
        self.remove_with(node, |_| {}).await
    }

    /// The same. `tell` hears what is waited for, each time that it changes.
    ///
    /// # Errors
    /// If there is no such node.
    pub async fn remove_with(&mut self, node: u64, mut on_progress: impl FnMut(&str)) -> Result<(), Failure> {
        self.change_node(node, v1::Standing::Leaving, &mut on_progress).await?;
        let id = NodeId(node);
        self.until(&mut on_progress, |map| remaining_replicas(map, id)).await;
        // It would end by itself once the others refuse it.
        if let Some(slot) = self.nodes.get_mut(&id) {
            slot.server = None;
        }
        let is_left = |map: &CheckedMap| map.map().members.standing(id) != Standing::Removed;
        self.until(&mut on_progress, |map| is_left(map).then(|| format!("node {id} has no replicas left, and leaves")))
            .await;
        self.nodes.remove(&id);
        Ok(())
    }

    /// Changes the standing of a node, and retries while the cluster refuses for now.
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
            // A node that is to leave may be down, or about to go.
            let others = self.nodes.iter().filter(|(id, _)| **id != NodeId(node));
            let mut running = others.chain(self.nodes.iter()).filter_map(|(_, slot)| slot.server.as_ref());
            let Some(server) = running.next() else {
                return Err(Failure::new(Trouble::Configuration, "no node is running to handle the operation"));
            };
            match membership::change(server.shared(), AdminOperation::ChangeNode(request)).await {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    return Err(Failure::new(Trouble::Configuration, error.message().to_owned()));
                }
                Err(error) => report_if_changed(Some(error.message().to_owned()), &mut last_reported, on_progress),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the newest map leaves nothing to wait for.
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

    /// A directory for a new node. The cluster most likely gives it the id that the name says.
    fn free_directory(&self) -> std::path::PathBuf {
        let mut names = (1_u64..).map(|id| self.data.join(id.to_string()));
        names.find(|path| !path.exists()).unwrap_or_else(|| self.data.join("new"))
    }
}

/// Which replicas are still on a node or meant for it; `None` if there are none.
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

/// Tells a reason if it is not the last one.
fn report_if_changed(reason: Option<String>, last_reported: &mut Option<String>, on_progress: &mut impl FnMut(&str)) {
    if reason.is_some() && reason != *last_reported {
        on_progress(reason.as_deref().unwrap_or_default());
        *last_reported = reason;
    }
}
