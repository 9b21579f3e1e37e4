//! Keeps the client's shard map up to date.
//!
//! Nodes push new maps over the batch streams of links. A client with no such stream, because it is idle or only runs
//! watches, subscribes to map changes at one node instead. Whenever the current map turns out to be stale, the client
//! queries all nodes.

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

/// Minimum interval between shard map fetches.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Maximum number of rapid shard map fetches in a row while some node's map conflicts with the client's. The client
/// then polls more slowly, because a partitioned node may keep reporting a conflicting map for a long time.
const FAST_REFRESH_ROUNDS: u32 = 10;
/// Maximum delay between shard map fetches while some node reports a conflicting map. Also the maximum backoff before
/// retrying a failed subscription to map changes.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How long a client that has no open request stream to any node waits before it subscribes to shard map changes. Also
/// the minimum interval between map updates received through that subscription.
const SUBSCRIPTION_DELAY: Duration = Duration::from_secs(1);

/// A node's response to a request for its shard map.
pub(crate) struct MapResponse {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) map: ShardMap,
}

/// Keeps the client's shard map up to date until this task is aborted. Fetches the map on demand, and subscribes to map
/// changes whenever the client has no open request stream over which nodes could push them.
pub(crate) async fn keep_fresh(routing: Arc<Routing>, endpoints: Vec<String>, dialer: Arc<Dialer>) {
    tokio::join!(fetch_when_wanted(&routing, &endpoints, &dialer), subscribe_without_streams(&routing, &dialer));
}

async fn fetch_when_wanted(routing: &Routing, endpoints: &[String], dialer: &Dialer) {
    let mut disputed_rounds = 0;
    loop {
        // A restore can only be detected when nodes repeatedly report the same conflicting map, so keep polling for as
        // long as the map is disputed.
        disputed_rounds = if routing.is_map_disputed() { disputed_rounds + 1 } else { 0 };
        match disputed_rounds {
            0 => routing.map_wanted.notified().await,
            1..=FAST_REFRESH_ROUNDS => {}
            _ => drop(timeout(BACKOFF_MAX, routing.map_wanted.notified()).await),
        }
        fetch(routing, endpoints, dialer).await;
        // While a node is down, every failed call requests a newer map, so rate-limit the fetches.
        sleep(REFRESH_INTERVAL_MIN).await;
    }
}

/// Requests the shard map from all seed addresses and all addresses in the current map, and applies the responses.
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

    // An unresponsive node must not delay the next round, in which the other nodes may have a newer map.
    let mut until = Instant::now() + dialer.timeout;
    while let Ok(Some((address, found))) = timeout_at(until, asked.next()).await {
        match found {
            Ok(found) if found.cluster == routing.cluster() => {
                until = until.min(Instant::now() + REFRESH_INTERVAL_MIN);
                routing.node_answered_at(found.node, address);
                if let Err(error) = routing.handle_map_response(found.node, found.map) {
                    tracing::warn!(error, address, "a node sent an invalid shard map");
                }
            }
            Ok(_) => tracing::warn!(address, "the node belongs to another cluster"),
            Err(reason) => tracing::debug!(address, %reason, "could not get the shard map from the node"),
        }
    }
}

/// Subscribes to shard map changes while the client has no open request stream. Nodes normally push map changes over
/// those streams. Without the subscription, an idle client would only refresh its map after a failure, and by then
/// every node in the old map may be gone.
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
                tracing::debug!(%reason, "could not subscribe to the shard map");
                failures = failures.saturating_add(1);
                routing.map_wanted.notify_one();
            }
            () = has_stream() => {}
        }
    }
}

/// Subscribes to shard map changes at a random node and applies them. Returns only when that fails.
async fn subscribe(routing: &Routing, dialer: &Dialer, failures: &mut u32) -> Result<(), NotConnected> {
    let address = fastrand::choice(routing.members()).and_then(|node| routing.address(node));
    let mut client = ClusterClient::new(dialer.channel(&address.unwrap_or_default()).await?)
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    loop {
        let map_version = routing.router().map_version().0;
        let maps = client.watch_topology(dialer.request(WatchTopologyRequest { map_version })).await;
        let mut maps = maps.map_err(|status| describe(&status))?.into_inner();
        if std::mem::take(failures) > 0 {
            // The cluster may have been restored while the subscription was down.
            routing.want_whole_map();
        }
        let response = maps.message().await.map_err(|status| describe(&status))?;
        let map = response
            .filter(|response| convert::cluster(&response.cluster) == Some(routing.cluster()))
            .and_then(|response| response.map);
        let map = map.ok_or_else(|| "the node closed the stream".to_owned());
        map.and_then(|map| routing.apply_map(map)).map_err(NotConnected::Unreachable)?;
        // The stream would deliver a full map for every change. Closing it after one map skips the maps published
        // during the following delay.
        drop(maps);
        sleep(SUBSCRIPTION_DELAY).await;
    }
}

/// Converts the status of a failed topology request into a `NotConnected` error with a human-readable reason.
pub(crate) fn describe(status: &tonic::Status) -> NotConnected {
    if convert::is_denial(status) {
        return NotConnected::Denied(status.message().to_owned());
    }
    let error = convert::status(status);
    NotConnected::Unreachable(match status.code() {
        // The address is probably a node's peer or metrics port, or not a kv node at all.
        tonic::Code::Unimplemented => {
            "it does not respond like a kv node's client port; is this its address for clients?".to_owned()
        }
        code if error.message().is_empty() => code.description().to_owned(),
        _ => error.message().to_owned(),
    })
}

/// Requests the shard map from the node at `address`, regardless of which cluster it belongs to.
pub(crate) async fn request_map(
    address: &str,
    changes_since: u64,
    dialer: &Dialer,
) -> Result<MapResponse, NotConnected> {
    let query = async {
        let channel = dialer.unchecked(address).await?;
        let mut client = ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let answer = client.topology(dialer.request(TopologyRequest { changes_since })).await;
        let answer = answer.map_err(|status| describe(&status))?.into_inner();
        match (convert::cluster(&answer.cluster), answer.map) {
            (Some(cluster), Some(map)) => Ok(MapResponse { cluster, node: NodeId(answer.node), map }),
            _ => Err(NotConnected::Unreachable("it responded without a shard map".to_owned())),
        }
    };
    match timeout(dialer.timeout, query).await {
        Ok(answer) => answer,
        Err(_) => Err(NotConnected::Unreachable(explain_timeout(address, dialer.timeout).await)),
    }
}
