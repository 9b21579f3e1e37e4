//! Finds the cluster again through the configured addresses, if no node that this one knows answers any more.
//!
//! While a node was away, all others may have moved or been replaced. Then the map in its data directory leads nowhere,
//! and only a person knows better: the addresses in `--join` and `--cluster`. The node asks there as a new one would.
//! The cluster knows its incarnation, so it admits nobody, and answers with the newest map.

use std::{sync::Arc, time::Duration};

use kv_core::{
    error::ErrorKind,
    io::Input,
    level::Level,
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

/// Pause between two looks at whether any peer answers. A node that finds none at two looks in a row asks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long one address may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Looks for the cluster for as long as the node runs. `own` is this node's request, without an incarnation.
pub(crate) async fn find_lost_peers(shared: Arc<Shared>, contacts: Vec<String>, own: v1::JoinRequest) {
    if shared.identity.level < Level::MEMBERS || contacts.is_empty() {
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

        // The node asks only after two looks in a row have found no peer, so that a short gap costs no call.
        if !std::mem::replace(&mut was_lost, true) {
            continue;
        }

        match membership::send_join(&shared, contact, request.clone(), RESPONSE_TIMEOUT).await {
            Ok(response) => {
                if let Some(Ok(map)) = response.map.map(checked_map_from_wire) {
                    tracing::info!(%contact, "no known peer answers; the node takes the map from a configured address");
                    // The operator has configured this address, so the core may trust the map like one from the meta shard.
                    let message = PeerMessage::MapTell(map);
                    shared.inbox.push(Event::Input(Input::Peer { from: trusted, message }));
                }
            }
            // The cluster knows this data directory, and has removed its node.
            Err(error) if error.kind() == ErrorKind::Invalid => {
                return shared.stop.retire(Failure::new(Trouble::DataDirectory, error.message()));
            }
            Err(error) => tracing::debug!(%contact, %error, "no known peer answers, nor does a configured address"),
        }
    }
}

/// If there are peers and none answers: a node with a replica of the meta shard. A link that was cut on request is no
/// reason to look for others.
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
