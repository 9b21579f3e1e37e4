//! Fetches the shard map from nodes: when the client connects, and whenever the known map has proved stale.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use kv_core::types::{ClusterId, NodeId};
use kv_proto::{
    limits::MESSAGE_BYTES_MAX,
    v1::{ShardMap, TopologyRequest, cluster_client::ClusterClient},
};
use tokio::time::{Instant, timeout};

use crate::{
    convert,
    dialer::Dialer,
    error::{Error, ErrorKind, Result},
    routing::Routing,
    transport::NotConnected,
};

/// Time between two rounds in which all addresses are asked.
const PAUSE: Duration = Duration::from_millis(100);

/// Shortest time between two fetches of a newer map.
const REFRESH_PAUSE: Duration = Duration::from_millis(500);

/// The answer of a node.
struct Found {
    cluster: ClusterId,
    node: NodeId,
    map: ShardMap,
}

/// Asks all addresses at once, and repeats that until one of them has a map.
///
/// # Errors
/// `Unavailable` with the last error of each address; `WrongCluster` if the addresses belong to more than one cluster.
/// `Denied`, at once, if this client and the nodes at all addresses don't accept each other; at the deadline, if only some
/// of them answer.
pub(crate) async fn discover(endpoints: &[String], dialer: &Dialer, deadline: Instant) -> Result<Routing> {
    let began = Instant::now();
    let mut reasons = BTreeMap::new();
    loop {
        let mut asked: FuturesUnordered<_> =
            endpoints.iter().map(|endpoint| async move { (endpoint, ask(endpoint, 0, dialer).await) }).collect();
        while let Some(Some((endpoint, found))) = timeout_at(deadline, asked.next()).await {
            let routing = found.and_then(|found| {
                let routing = Routing::new(found.cluster);
                routing.take(found.map).map_err(NotConnected::Unreachable)?;
                let grace = if node_answered(&routing, found.node, endpoint) { GRACE_ELSEWHERE } else { GRACE };
                Ok((routing, (Instant::now() + grace).min(deadline)))
            });
            match routing {
                Ok((routing, until)) => {
                    // Keep listening to the other addresses for a moment: their answers show whether the list mixes
                    // clusters.
                    let rest = asked.map(|(endpoint, found)| found.map(|found| (endpoint.clone(), found)));
                    return check_rest(routing, until, rest.filter_map(|found| async { found.ok() })).await;
                }
                Err(reason) => {
                    reasons.insert(endpoint.as_str(), reason);
                }
            }
        }
        let is_denied = |endpoint: &String| reasons.get(endpoint.as_str()).is_some_and(is_denial);
        if Instant::now() + PAUSE >= deadline || endpoints.iter().all(is_denied) {
            return Err(not_found(endpoints, &reasons, deadline.saturating_duration_since(began)));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn is_denial(reason: &NotConnected) -> bool {
    matches!(reason, NotConnected::Denied(_) | NotConnected::Plain)
}

/// The error when no address has led to a map within `given`.
fn not_found(endpoints: &[String], reasons: &BTreeMap<&str, NotConnected>, given: Duration) -> Error {
    // Rounded up to the deadline that the caller set, of which a little had passed before `discover` began.
    let given = Duration::from_millis(given.as_micros().div_ceil(1_000).max(1).try_into().unwrap_or(u64::MAX));
    let mut told: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (endpoint, reason) in reasons {
        told.entry(reason.to_string()).or_default().push(endpoint);
    }
    let told: Vec<_> = told.iter().map(|(reason, endpoints)| format!("{}: {reason}", endpoints.join(", "))).collect();
    let silent = endpoints.iter().any(|endpoint| !reasons.contains_key(endpoint.as_str()));
    if (!silent && reasons.values().all(is_denial))
        || reasons.values().any(|reason| matches!(reason, NotConnected::Denied(_)))
    {
        return Error::not_applied(ErrorKind::Denied, told.join("; "));
    }
    let message = match (silent, told.is_empty()) {
        (false, _) => format!("no node could be reached: {}", told.join("; ")),
        (true, true) => format!("no node answered within {given:?}"),
        (true, false) => format!("no node answered within {given:?}; {}", told.join("; ")),
    };
    Error::not_applied(ErrorKind::Unavailable, message)
}

/// Records that a node answered at one of the given addresses. Returns whether the node announces a different one. In
/// that case the other nodes may not be reachable at their announced addresses either, so this also starts a fetch,
/// which asks where each of them answers.
fn node_answered(routing: &Routing, node: NodeId, endpoint: &str) -> bool {
    routing.node_answered_at(node, endpoint);
    let elsewhere = routing.announces_another_address(node);
    if elsewhere {
        routing.map_wanted.notify_one();
    }
    elsewhere
}

/// Takes in the answers of the other addresses that arrive until then.
async fn check_rest(
    routing: Routing,
    until: Instant,
    rest: impl futures_util::Stream<Item = (String, Found)>,
) -> Result<Routing> {
    let mut rest = std::pin::pin!(rest);
    while let Some(Some((endpoint, found))) = timeout_at(until, rest.next()).await {
        if found.cluster != routing.cluster() {
            let message =
                format!("{endpoint} belongs to another cluster than the other addresses; leave one of them out");
            return Err(Error::not_applied(ErrorKind::WrongCluster, message));
        }
        node_answered(&routing, found.node, &endpoint);
        let _an_older_map_changes_nothing = routing.take(found.map);
    }
    Ok(routing)
}

/// Time for which the slower addresses are heard once one has answered.
const GRACE: Duration = Duration::from_millis(20);

/// The same, if nodes are not reachable at the addresses that they announce. Then only these answers show where the
/// other nodes are.
const GRACE_ELSEWHERE: Duration = Duration::from_millis(500);

async fn timeout_at<T>(deadline: Instant, future: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout_at(deadline, future).await.ok()
}

/// Fetches a newer map whenever one is wanted, from the given addresses and those of the map. Runs until it is aborted.
pub(crate) async fn keep_fresh(routing: Arc<Routing>, endpoints: Vec<String>, dialer: Arc<Dialer>) {
    let dialer = &*dialer;
    loop {
        routing.map_wanted.notified().await;
        let mut addresses = endpoints.clone();
        if let Some(map) = routing.router().map() {
            addresses
                .extend(map.nodes.iter().map(|node| node.client_address.clone()).filter(|address| !address.is_empty()));
        }
        addresses.sort();
        addresses.dedup();
        fastrand::shuffle(&mut addresses);
        let since = routing.changes_since();
        let mut asked: FuturesUnordered<_> =
            addresses.iter().map(|address| async move { (address, ask(address, since, dialer).await) }).collect();
        // A node that is silent must not delay the next round, in which the others may have a newer map.
        let mut until = Instant::now() + dialer.timeout;
        while let Some(Some((address, found))) = timeout_at(until, asked.next()).await {
            until = until.min(Instant::now() + REFRESH_PAUSE);
            match found {
                Ok(found) if found.cluster == routing.cluster() => {
                    routing.node_answered_at(found.node, address);
                    if let Err(error) = routing.take(found.map) {
                        tracing::warn!(error, address, "a node sent a map that can't be used");
                    }
                }
                Ok(_) => tracing::warn!(address, "the node belongs to another cluster"),
                Err(reason) => tracing::debug!(address, %reason, "no map from the node"),
            }
        }
        // While a node is down, every failed call wants a newer map. This limits the rate.
        tokio::time::sleep(REFRESH_PAUSE).await;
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

async fn ask(address: &str, changes_since: u64, dialer: &Dialer) -> std::result::Result<Found, NotConnected> {
    let question = async {
        let channel = dialer.channel(address).await?;
        let mut client = ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let answer = client.topology(dialer.request(TopologyRequest { changes_since })).await;
        let answer = answer.map_err(|status| describe(&status))?.into_inner();
        match (convert::cluster(&answer.cluster), answer.map) {
            (Some(cluster), Some(map)) => Ok(Found { cluster, node: NodeId(answer.node), map }),
            _ => Err(NotConnected::Unreachable(
                "it has no map yet: the cluster is being founded, which needs all its members".to_owned(),
            )),
        }
    };
    timeout(dialer.timeout, question).await.unwrap_or_else(|_| Err(dialer.silent()))
}
