//! Keeps the shard map fresh. Nodes push new maps on the streams of links. A client without such a stream, one that is
//! idle or only watches, subscribes to the map at one node. Whenever the known map has proved stale, all nodes are asked.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use kv_core::types::{ClusterId, NodeId};
use kv_proto::{
    limits::MESSAGE_BYTES_MAX,
    v1::{ShardMap, TopologyRequest, WatchTopologyRequest, cluster_client::ClusterClient},
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::routing::Routing;
use crate::net::{
    convert,
    dial::dialer::{Dialer, explain_timeout},
    transport::NotConnected,
};

/// Shortest time between two fetches of a newer map.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Fetches at that pace while a node contradicts the map. A node that is cut off may do so for long.
const FAST_REFRESH_ROUNDS: u32 = 10;
/// Longest pause between two fetches while a node contradicts the map, and between two subscriptions that fail.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// A client subscribes after this long without a stream, and takes at most one map in this time.
const SUBSCRIPTION_DELAY: Duration = Duration::from_secs(1);

/// The answer of a node.
pub(crate) struct MapResponse {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) map: ShardMap,
}

/// Runs until it is aborted.
pub(crate) async fn keep_fresh(routing: Arc<Routing>, endpoints: Vec<String>, dialer: Arc<Dialer>) {
    tokio::join!(fetch_when_wanted(&routing, &endpoints, &dialer), subscribe_without_streams(&routing, &dialer));
}

async fn fetch_when_wanted(routing: &Routing, endpoints: &[String], dialer: &Dialer) {
    let mut doubting_rounds = 0;
    loop {
        // A restore shows only when nodes keep telling the same other map. So while there is doubt, the client asks
        // again unprompted.
        doubting_rounds = if routing.is_map_disputed() { doubting_rounds + 1 } else { 0 };
        match doubting_rounds {
            0 => routing.map_wanted.notified().await,
            1..=FAST_REFRESH_ROUNDS => {}
            _ => drop(timeout(BACKOFF_MAX, routing.map_wanted.notified()).await),
        }
        fetch(routing, endpoints, dialer).await;
        // While a node is down, every failed call wants a newer map. This limits the rate.
        sleep(REFRESH_INTERVAL_MIN).await;
    }
}

/// Asks the given addresses and those of the map.
async fn fetch(routing: &Routing, endpoints: &[String], dialer: &Dialer) {
    let mut addresses = endpoints.to_vec();
    if let Some(map) = routing.router().map() {
        addresses
            .extend(map.nodes.iter().map(|node| node.client_address.clone()).filter(|address| !address.is_empty()));
    }
    addresses.sort();
    addresses.dedup();
    fastrand::shuffle(&mut addresses);

    let since = routing.take_changes_since();
    let mut asked: FuturesUnordered<_> =
        addresses.iter().map(|address| async move { (address, request_map(address, since, dialer).await) }).collect();

    // A node that is silent must not delay the next round, in which the others may have a newer map.
    let mut until = Instant::now() + dialer.timeout;
    while let Ok(Some((address, found))) = timeout_at(until, asked.next()).await {
        match found {
            Ok(found) if found.cluster == routing.cluster() => {
                until = until.min(Instant::now() + REFRESH_INTERVAL_MIN);
                routing.node_answered_at(found.node, address);
                if let Err(error) = routing.handle_map_response(found.node, found.map) {
                    tracing::warn!(error, address, "a node sent a map that can't be used");
                }
            }
            Ok(_) => tracing::warn!(address, "the node belongs to another cluster"),
            Err(reason) => tracing::debug!(address, %reason, "no map from the node"),
        }
    }
}

/// Without this, such a client would ask for a map only after a failure, when all nodes that it knows may be gone.
async fn subscribe_without_streams(routing: &Routing, dialer: &Dialer) {
    let has_stream = async || {
        while !routing.streams.is_any_open() {
            sleep(SUBSCRIPTION_DELAY).await;
        }
    };
    let mut failures = 0_u32;
    loop {
        sleep((SUBSCRIPTION_DELAY * failures.max(1)).min(BACKOFF_MAX)).await;
        if routing.streams.is_any_open() {
            failures = 0;
            continue;
        }
        tokio::select! {
            Err(reason) = subscribe(routing, dialer, &mut failures) => {
                tracing::debug!(%reason, "no subscription to the map");
                failures = failures.saturating_add(1);
                routing.map_wanted.notify_one();
            }
            () = has_stream() => {}
        }
    }
}

/// Takes the new maps of a random node, until that fails.
async fn subscribe(routing: &Routing, dialer: &Dialer, failures: &mut u32) -> Result<(), NotConnected> {
    let address = fastrand::choice(routing.members()).and_then(|node| routing.address(node));
    let mut client = ClusterClient::new(dialer.channel(&address.unwrap_or_default()).await?)
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    loop {
        let map_version = routing.router().map_version().0;
        let maps = client.watch_topology(dialer.request(WatchTopologyRequest { map_version })).await;
        let mut maps = maps.map_err(|status| describe(&status))?.into_inner();
        if std::mem::take(failures) > 0 {
            // The cluster may have been restored meanwhile.
            routing.want_whole_map();
        }
        let told = maps.message().await.map_err(|status| describe(&status))?;
        let map =
            told.filter(|told| convert::cluster(&told.cluster) == Some(routing.cluster())).and_then(|told| told.map);
        let map = map.ok_or_else(|| "the node has ended it".to_owned());
        map.and_then(|map| routing.take(map)).map_err(NotConnected::Unreachable)?;
        // The call would bring a whole map for each change. Ending it after one map skips those that come during the
        // pause.
        drop(maps);
        sleep(SUBSCRIPTION_DELAY).await;
    }
}

/// Describes for people why a node has refused a question.
pub(crate) fn describe(status: &tonic::Status) -> NotConnected {
    if convert::is_denial(status) {
        return NotConnected::Denied(status.message().to_owned());
    }
    let error = convert::status(status);
    NotConnected::Unreachable(match status.code() {
        // The address is probably a node's port for peers or metrics, or not a kv node at all.
        tonic::Code::Unimplemented => {
            "it does not answer as a kv node answers clients; is this its address for clients?".to_owned()
        }
        code if error.message().is_empty() => code.description().to_owned(),
        _ => error.message().to_owned(),
    })
}

/// Asks the node at an address for its map, whichever cluster it belongs to.
pub(crate) async fn request_map(
    address: &str,
    changes_since: u64,
    dialer: &Dialer,
) -> Result<MapResponse, NotConnected> {
    let question = async {
        let channel = dialer.unchecked(address).await?;
        let mut client = ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let answer = client.topology(dialer.request(TopologyRequest { changes_since })).await;
        let answer = answer.map_err(|status| describe(&status))?.into_inner();
        match (convert::cluster(&answer.cluster), answer.map) {
            (Some(cluster), Some(map)) => Ok(MapResponse { cluster, node: NodeId(answer.node), map }),
            _ => Err(NotConnected::Unreachable(
                "it has no map yet: the cluster is being founded, which needs all its members".to_owned(),
            )),
        }
    };
    match timeout(dialer.timeout, question).await {
        Ok(answer) => answer,
        Err(_) => Err(NotConnected::Unreachable(explain_timeout(address, dialer.timeout).await)),
    }
}
