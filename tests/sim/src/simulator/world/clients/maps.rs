//! Shard maps of the simulated clients. A client fetches a map when its router needs one, nodes may push maps along
//! with their responses, and some clients start with a stale map. That initial map has the correct shards, but with the
//! wrong owners.
//!
//! *Never produced here*: invalid maps (the decoder and its validation have their own tests).

use kv_core::{shard_map::ShardMap, types::MapVersion};

use crate::simulator::world::{Event, World, cluster::network::Delivery};

/// Time after which a client retries a request for the shard map, in microseconds.
const RETRY_DELAY_MICROS: u64 = 250_000;

/// An event in a client's fetch of the shard map.
#[derive(Debug)]
pub(crate) enum MapEvent {
    /// A client's request for the shard map arrives at a node.
    Request { client: usize, node: usize },
    /// A shard map arrives at a client.
    Response { client: usize, map: Box<ShardMap> },
    /// A client's request for the shard map times out.
    Timeout { client: usize },
}

/// Returns a stale version of the cluster's initial shard map, in which each shard's replicas are rotated so that its
/// preferred leader is wrong.
pub(crate) fn stale_map(map: &ShardMap) -> ShardMap {
    let mut old = map.clone();
    old.version = MapVersion(0);
    for row in &mut old.shards {
        row.replicas.rotate_left(1);
    }
    old
}

impl World {
    /// Requests the shard map from a node if the client's router needs it and no such request is in flight.
    pub(crate) fn ask_for_map_if_wanted(&mut self, client: usize) {
        if self.clients[client].router.map_wanted() {
            self.ask_for_map(client);
        }
    }

    /// Requests the shard map from a node, unless such a request is already in flight.
    pub(crate) fn ask_for_map(&mut self, client: usize) {
        let nodes = self.machines.len();
        let here = &mut self.clients[client];
        if here.is_fetching_map {
            return;
        }
        here.is_fetching_map = true;
        // A client with a map may contact any node, but a client without one contacts only its configured node. That
        // node may be permanently lost, so in the quiet phase the user configures the other nodes too.
        let knows_more = here.router.map().is_some() || !self.plan.clients.one_endpoint || self.quiet;
        let node = if knows_more { here.rng.usize(..nodes) } else { here.endpoint };
        if let Delivery::Arrives(at, _) = self.network.send(self.now, nodes + client, node, 0) {
            self.queue.push(at, Event::Map(MapEvent::Request { client, node }));
        }
        self.queue.push(self.now + RETRY_DELAY_MICROS, Event::Map(MapEvent::Timeout { client }));
    }

    pub(crate) fn map_event(&mut self, event: MapEvent) {
        match event {
            MapEvent::Request { client, node } => self.send_map(client, node),
            MapEvent::Response { client, map } => {
                self.counts.maps += 1;
                if let Err(error) = self.clients[client].router.update_map(&map) {
                    self.fail("a node's map can be right", error.to_string());
                }
            }
            MapEvent::Timeout { client } => {
                self.clients[client].is_fetching_map = false;
                if !self.clients[client].is_idle() {
                    self.ask_for_map_if_wanted(client);
                }
            }
        }
    }

    /// Sends the node's shard map to the client ahead of a response, unless the client's connection has already carried
    /// that version or a newer one. Does nothing if the plan disables pushing shard maps.
    pub(crate) fn push_map(&mut self, client: usize, node: usize) {
        let Some(process) = self.machines[node].process.as_ref().filter(|_| self.plan.clients.pushes) else { return };
        let version = process.node.map().version;
        let pushed = self.maps_pushed.entry((client, node, self.machines[node].start)).or_default();
        if version > *pushed {
            *pushed = version;
            self.send_map(client, node);
        }
    }

    fn send_map(&mut self, client: usize, node: usize) {
        let Some(process) = &self.machines[node].process else { return };
        let map = Box::new(process.node.map().clone());
        if let Delivery::Arrives(at, _) = self.network.send(self.now, node, self.machines.len() + client, 0) {
            self.queue.push(at, Event::Map(MapEvent::Response { client, map }));
        }
    }
}
