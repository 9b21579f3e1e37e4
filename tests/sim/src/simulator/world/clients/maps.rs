//! Maps of clients. A client asks for a map when its router wants one, nodes may push maps with their answers, and some
//! clients begin with an old map.
//!
//! *Never produced here*: invalid maps (the decoder and its checks have tests of their own); arcs that move between two
//! maps, and epochs that have ended, since no arc moves yet. An old map differs in the owners of shards only.

use kv_core::{shard_map::ShardMap, types::MapVersion};

use crate::simulator::world::{Event, World, cluster::network::Delivery};

/// A client that got no map asks again after so many microseconds.
const RETRY_DELAY_MICROS: u64 = 250_000;

/// An event in the transfer of a map.
#[derive(Debug)]
pub(crate) enum MapEvent {
    /// A client's request for a map arrives at a node.
    Request { client: usize, node: usize },
    /// A map arrives at a client.
    Response { client: usize, map: Box<ShardMap> },
    /// The client stops waiting for a map.
    Timeout { client: usize },
}

/// A map that is older than the cluster's first, in which every shard has another owner.
pub(crate) fn stale_map(map: &ShardMap) -> ShardMap {
    let mut old = map.clone();
    old.version = MapVersion(0);
    for row in &mut old.shards {
        row.replicas.rotate_left(1);
    }
    old
}

impl World {
    /// Asks a node for a map, if the client's router wants one and no such request is under way.
    pub(crate) fn ask_for_map_if_wanted(&mut self, client: usize) {
        if self.clients[client].router.map_wanted() {
            self.ask_for_map(client);
        }
    }

    /// Asks a node for a map, unless such a request is under way.
    pub(crate) fn ask_for_map(&mut self, client: usize) {
        let nodes = self.machines.len();
        let here = &mut self.clients[client];
        if here.is_fetching_map {
            return;
        }
        here.is_fetching_map = true;
        // A client with a map may ask any node; a client without one asks only the node that it was configured with.
        // That node may be lost for good, so that in the quiet phase the user names the others too.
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

    /// Sends a map ahead of an answer, if nodes push maps and this connection has not carried one as new.
    pub(crate) fn push_map(&mut self, client: usize, node: usize) {
        let Some(process) = self.machines[node].process.as_ref().filter(|_| self.plan.clients.pushes) else { return };
        let version = process.node.map().version;
        let told = self.maps_pushed.entry((client, node, self.machines[node].start)).or_default();
        if version > *told {
            *told = version;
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
