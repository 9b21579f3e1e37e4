//! Finds peers that have moved while the map can't say so, as when all nodes get new addresses at once.
//!
//! While it misses a peer, a node greets the addresses in `--cluster` and `--join`, and the peers that it reaches. Each
//! greeting announces its address, and each answer lists those that the other node has heard. So the members find each
//! other if their configured addresses connect them, in either direction and over any number of steps.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use kv_client::transport;
use kv_core::{level::Level, types::NodeId};
use kv_proto::v1::{self, envelope::Content};
use tokio::time::{sleep, timeout};

use super::{handshake::search_hello, link::Link};
use crate::{
    convert::id_to_wire,
    net::dial::{CONNECT_TIMEOUT, PingFrequency},
    shared::Shared,
};

/// Pause before the first round. It doubles up to [`BACKOFF_MAX`] while peers are missing.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Addresses that are greeted in one round, so that a dead node costs a large cluster little.
const ROUND_ADDRESSES_MAX: usize = 4;
/// For at least so long peers may answer without calling back before the node warns.
const INBOUND_WARNING_DELAY: Duration = Duration::from_secs(10);

/// Searches for as long as the node runs.
pub(super) async fn find_moved_peers(shared: Arc<Shared>) {
    if shared.identity.level < Level::MEMBERS {
        return;
    }
    shared.identity.until_bootstrapped().await;
    let mut backoff = BACKOFF_MIN;
    loop {
        sleep(backoff).await;
        let mut addresses = Vec::from_iter(addresses_to_probe(&shared));
        backoff = if addresses.is_empty() { BACKOFF_MIN } else { (backoff * 2).min(BACKOFF_MAX) };
        fastrand::shuffle(&mut addresses);
        let handshakes =
            addresses.iter().take(ROUND_ADDRESSES_MAX).map(|(address, to)| probe_address(&shared, address, *to));
        join_all(handshakes).await;
    }
}

/// Each address with the node that was there last, or node 0. Empty unless a peer is missing.
fn addresses_to_probe(shared: &Shared) -> BTreeMap<String, NodeId> {
    let Ok(map) = shared.view.known_map() else { return BTreeMap::new() };
    let peers = || map.map().nodes.iter().map(|known| known.node).filter(|node| *node != shared.identity.node());
    // A link that was cut on request is no reason to search.
    if peers().all(|peer| {
        shared.peering.starts.is_connected(peer) || !shared.peering.links.allows(shared.identity.node(), peer)
    }) {
        return BTreeMap::new();
    }

    // The peers that answer are asked, and the configured addresses. A missing peer's own addresses are left to its
    // connection task.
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

/// Greets whichever node has this address, and notes where it knows the missing peers. Older builds accept the greeting
/// only if they are node `to`.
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

/// The answer to a node that searches: this node's address, and those that the peers that it reaches have announced.
pub(super) fn known_addresses(shared: &Shared) -> Vec<v1::PeerAddress> {
    let Ok(map) = shared.view.known_map() else { return Vec::new() };
    let reached =
        map.map().nodes.iter().map(|known| known.node).filter(|node| shared.peering.starts.is_connected(*node));
    let announced = reached.filter_map(|node| Some((node, shared.view.addresses.of(node)?)));
    let all = announced.chain([(shared.identity.node(), shared.view.addresses.own.clone())]);
    all.map(|(node, address)| v1::PeerAddress { node: node.0, address }).collect()
}

/// Warns once if peers answer this node, and none connects to it.
pub(super) async fn warn_if_no_inbound_peer(shared: Arc<Shared>) {
    shared.identity.until_bootstrapped().await;
    let mut were_answering = false;
    while !shared.peering.contacts.had_inbound_peer() {
        // Peers must have answered at two looks in a row, so that they have had time to call back.
        if std::mem::replace(&mut were_answering, shared.reaches_another_host()) && were_answering {
            return tracing::warn!(reason = shared.view.no_inbound_peer_message(), "peers can't reach this node");
        }
        sleep(INBOUND_WARNING_DELAY).await;
    }
}
