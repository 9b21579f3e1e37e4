//! Finds peers whose addresses changed while the shard map can't be updated, for example when all nodes get new
//! addresses at the same time.
//!
//! While any peer is unreachable, a node sends probe handshakes to the addresses in `--cluster` and `--join`, and to
//! the peers it can reach. Each handshake announces the sender's address, and each response lists the addresses
//! announced to the responder. Members therefore find each other as long as their configured addresses link them, in
//! either direction and over any number of hops.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use kv_client::transport;
use kv_common::backoff;
use kv_core::types::NodeId;
use kv_proto::v1::{self, envelope::Content};
use tokio::time::{sleep, timeout};

use super::{handshake::search_hello, link::Link};
use crate::{
    convert::id_to_wire,
    net::dial::{CONNECT_TIMEOUT, PingFrequency},
    shared::Shared,
};

/// Initial delay between rounds of probes. It doubles up to [`BACKOFF_MAX`] while any peer is unreachable.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Maximum number of addresses probed per round, which keeps the cost of a dead node low in a large cluster.
const ROUND_ADDRESSES_MAX: usize = 4;
/// Minimum delay before this node warns that it can reach its peers but none of them connects back.
const INBOUND_WARNING_DELAY: Duration = Duration::from_secs(10);

/// Periodically probes for the new addresses of unreachable peers. Runs for the lifetime of the node.
pub(super) async fn find_moved_peers(shared: Arc<Shared>) {
    shared.identity.until_bootstrapped().await;
    let mut rounds = 0_u32;
    loop {
        sleep(backoff(BACKOFF_MIN..=BACKOFF_MAX, rounds)).await;
        let mut addresses = Vec::from_iter(addresses_to_probe(&shared));
        rounds = if addresses.is_empty() { 0 } else { rounds.saturating_add(1) };
        fastrand::shuffle(&mut addresses);
        let handshakes =
            addresses.iter().take(ROUND_ADDRESSES_MAX).map(|(address, to)| probe_address(&shared, address, *to));
        join_all(handshakes).await;
    }
}

/// Returns the addresses to probe in search of unreachable peers. Each address maps to the id of the node last known to
/// be there, or to 0 if that is unknown. The result is empty if all peers are connected.
fn addresses_to_probe(shared: &Shared) -> BTreeMap<String, NodeId> {
    let Ok(map) = shared.view.known_map() else { return BTreeMap::new() };
    let peers = || map.map().nodes.iter().map(|known| known.node).filter(|node| *node != shared.identity.node());
    // A deliberately cut link doesn't trigger a search.
    if peers().all(|peer| {
        shared.peering.starts.is_connected(peer) || !shared.peering.links.allows(shared.identity.node(), peer)
    }) {
        return BTreeMap::new();
    }

    // Probe the connected peers and the configured addresses. An unreachable peer's own addresses are already being
    // tried by its connection task.
    let mut addresses: BTreeMap<_, _> =
        shared.view.addresses.configured.iter().map(|address| (address.clone(), NodeId(0))).collect();
    for peer in peers() {
        for address in shared.view.addresses_to_dial(peer) {
            if shared.peering.starts.is_connected(peer) || addresses.contains_key(&address) {
                addresses.insert(address, peer);
            }
        }
    }
    addresses
}

/// Asks the node at `address` for the peer addresses that it knows, by sending it a probe handshake. Records the
/// addresses of the peers that this node can't reach.
///
/// `to` is the id that the probed node is expected to have. A node with a different id responds too.
async fn probe_address(shared: &Shared, address: &str, to: NodeId) {
    if transport::resolve(address).await.is_err() {
        return;
    }
    let handshake = || search_hello(shared, to);
    let answer =
        timeout(2 * CONNECT_TIMEOUT, Link::open_grpc(&shared.dialer, address, PingFrequency::Rare, handshake)).await;
    let (Ok(Ok((_, Some(Content::Welcome(welcome))))), Ok(map)) = (answer, shared.view.known_map()) else { return };
    if welcome.cluster != id_to_wire(shared.identity.cluster_id().0) {
        return;
    }
    for known in welcome.addresses {
        let node = NodeId(known.node);
        if map.node(node).is_some() && !shared.peering.starts.is_connected(node) {
            shared.view.addresses.record(node, &known.address);
        }
    }
}

/// Returns the addresses to include in the response to a probe: this node's own, and those announced by its connected
/// peers.
pub(super) fn known_addresses(shared: &Shared) -> Vec<v1::PeerAddress> {
    let Ok(map) = shared.view.known_map() else { return Vec::new() };
    let reached =
        map.map().nodes.iter().map(|known| known.node).filter(|node| shared.peering.starts.is_connected(*node));
    let announced = reached.filter_map(|node| Some((node, shared.view.addresses.of(node)?)));
    let all = announced.chain([(shared.identity.node(), shared.view.addresses.own.clone())]);
    all.map(|(node, address)| v1::PeerAddress { node: node.0, address }).collect()
}

/// Logs a single warning if this node can reach its peers but none of them connects to it.
pub(super) async fn warn_if_no_inbound_peer(shared: Arc<Shared>) {
    shared.identity.until_bootstrapped().await;
    let mut were_answering = false;
    while !shared.peering.contacts.had_inbound_peer() {
        // Peers must be reachable on two consecutive checks, so that they have had time to connect back.
        if std::mem::replace(&mut were_answering, shared.reaches_another_host()) && were_answering {
            return tracing::warn!(reason = shared.view.no_inbound_peer_message(), "peers can't reach this node");
        }
        sleep(INBOUND_WARNING_DELAY).await;
    }
}
