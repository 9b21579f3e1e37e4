//! Rediscovers the cluster through the configured addresses when none of the node's known peers responds.
//!
//! While a node was offline, all the other nodes may have moved or been replaced. The shard map in its data directory
//! is then useless, and the only remaining hint comes from the operator: the addresses in `--join` and `--cluster`. The
//! node sends a join request there, as a new node would. The cluster recognizes the node's incarnation, so it doesn't
//! add a member and just responds with the latest map.

use std::{sync::Arc, time::Duration};

use kv_core::{
    error::ErrorKind,
    io::Input,
    message::PeerMessage,
    shard_map::CheckedMap,
    types::{META_SHARD, NodeId},
};
use kv_proto::v1;
use tokio::time::sleep;

use crate::{
    admin::membership,
    convert::{checked_map_from_wire, id_to_wire},
    shared::{Shared, inbox::Event},
    support::stop::{Failure, Trouble},
};

/// Interval between checks for a reachable peer. The node contacts a configured address after two consecutive checks
/// find none.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for a join request to one configured address.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Fetches the shard map from one of the addresses in `contacts` whenever no known peer is reachable. Runs for the
/// lifetime of the node.
///
/// The map is fetched by sending a join request, which the cluster answers with its latest map if the sender is already
/// a member. `own` is the template for that request.
pub(crate) async fn find_lost_peers(shared: Arc<Shared>, contacts: Vec<String>, own: v1::JoinRequest) {
    if contacts.is_empty() {
        return;
    }

    shared.identity.until_bootstrapped().await;
    let request = v1::JoinRequest {
        incarnation: id_to_wire(shared.identity.incarnation().0),
        level: shared.identity.level.0,
        ..own
    };

    let mut was_lost = false;
    for contact in contacts.iter().cycle() {
        sleep(CHECK_INTERVAL).await;
        let Some(trusted) = meta_node_if_isolated(&shared) else {
            was_lost = false;
            continue;
        };

        // Wait for two consecutive checks without a peer, so that a brief outage doesn't trigger a request.
        if !std::mem::replace(&mut was_lost, true) {
            continue;
        }

        match membership::send_join(&shared, contact, request.clone(), RESPONSE_TIMEOUT).await {
            Ok(response) => {
                if let Some(Ok(map)) = response.map.map(checked_map_from_wire) {
                    tracing::info!(%contact, "no known peer responds; using the shard map from a configured address");
                    // The operator configured this address, so the core can trust the map as if it came from the meta
                    // shard.
                    let message = PeerMessage::MapTell(map);
                    shared.inbox.push(Event::Input(Input::Peer { from: trusted, message }));
                }
            }
            // The cluster recognizes this data directory, and its node was removed.
            Err(error) if error.kind() == ErrorKind::Invalid => {
                return shared.stop.retire(Failure::new(Trouble::DataDirectory, error.message()));
            }
            Err(error) => tracing::debug!(%contact, %error, "no known peer or configured address responds"),
        }
    }
}

/// If this node can't reach any other server process, returns a node in another process that has a meta shard replica.
/// Otherwise returns `None`. Also returns `None` if a link was cut deliberately, to simulate a partition.
fn meta_node_if_isolated(shared: &Shared) -> Option<NodeId> {
    let map = shared.view.known_map().ok()?;
    let own = shared.identity.node();
    let mut others = map.map().nodes.iter().filter(|node| node.node != own);
    if shared.reaches_another_host() || others.any(|node| !shared.peering.links.allows(own, node.node)) {
        return None;
    }
    meta_node(&map, own)
}

fn meta_node(map: &CheckedMap, own: NodeId) -> Option<NodeId> {
    map.replicas_of(META_SHARD).map(|place| place.node).find(|node| !map.map().members.hosts.shares(own, &[*node]))
}
