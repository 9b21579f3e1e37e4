//! Discovers the cluster through the seed addresses supplied by the application.
//!
//! A seed address may have been reassigned to a node of another cluster, and that node may be the first to respond.
//! Unless the cluster id is known, the first response is therefore only accepted once each of the other addresses has
//! responded too, appears in its shard map, or has timed out.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::{Stream, StreamExt, future::join_all, stream::FuturesUnordered};
use kv_core::types::{ClusterId, NodeId};
use tokio::time::{Instant, timeout_at};

use super::{
    refresh::{MapResponse, request_map},
    routing::Routing,
};
use crate::{
    model::error::{Error, ErrorKind, Result},
    net::{
        dial::dialer::{Dialer, unresolved, wrong_cluster_error},
        transport::NotConnected,
    },
};

/// Delay between rounds of querying all seed addresses.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for the remaining seed addresses after the first one responds.
const GRACE: Duration = Duration::from_millis(20);
/// How long to wait for the remaining seed addresses to respond if nodes advertise addresses other than the seeds, for
/// example behind NAT. In that case, the seeds' responses are the only way to learn how to reach each node.
const GRACE_ELSEWHERE: Duration = Duration::from_millis(500);

type Answer<'a> = (&'a str, std::result::Result<MapResponse, NotConnected>);

/// Queries all seed addresses concurrently, and retries until one of them returns a shard map. If `expected` is set,
/// nodes of other clusters are ignored.
///
/// # Errors
/// * `Unavailable` if no map was found before the deadline. The message includes each address's last error.
/// * `WrongCluster` if all addresses belong to clusters other than `expected` or, when `expected` is `None`, if they
///   belong to more than one cluster.
/// * `Denied` if the client and the nodes don't accept each other's credentials. This is returned immediately if it
///   applies to every address, and otherwise at the deadline.
pub(crate) async fn discover(
    endpoints: &[String],
    expected: Option<ClusterId>,
    dialer: &Dialer,
    deadline: Instant,
) -> Result<Routing> {
    let began = Instant::now();
    let all: BTreeSet<&str> = endpoints.iter().map(String::as_str).collect();
    let mut reasons = BTreeMap::new();

    loop {
        let mut awaited = all.clone();
        let mut foreign_nodes = 0;
        let mut asked = FuturesUnordered::new();
        for &endpoint in &all {
            asked.push(async move { (endpoint, request_map(endpoint, 0, dialer).await) });
        }

        while let Ok(Some((endpoint, found))) = timeout_at(deadline, asked.next()).await {
            awaited.remove(endpoint);
            let routing = found.and_then(|found| {
                if let Some(expected) = expected.filter(|expected| *expected != found.cluster) {
                    foreign_nodes += 1;
                    return Err(wrong_cluster_error(found.cluster, expected));
                }
                let routing = Routing::new(found.cluster);
                routing.apply_map(found.map).map_err(NotConnected::Unreachable)?;
                Ok((node_answered(&routing, found.node, endpoint), routing))
            });
            match routing {
                Ok((is_elsewhere, routing)) => {
                    let rest =
                        PendingEndpoints { first: endpoint, awaited, is_elsewhere, is_expected: expected.is_some() };
                    return rest.collect_responses(routing, asked, all.len(), dialer.timeout, deadline).await;
                }
                Err(reason) => drop(reasons.insert(endpoint, reason)),
            }
        }

        if foreign_nodes == all.len() {
            return Err(Error::not_applied(ErrorKind::WrongCluster, describe_failures(&reasons).join("; ")));
        }

        // Retrying can't help if every address denies this client. When giving up, report a DNS lookup that is still
        // pending as the reason why its address didn't respond.
        let is_denied = |endpoint: &String| reasons.get(endpoint.as_str()).is_some_and(is_denial);
        if Instant::now() + RETRY_DELAY >= deadline || endpoints.iter().all(is_denied) {
            let lookups = join_all(awaited.iter().map(|endpoint| unresolved(endpoint))).await;
            let late = awaited.into_iter().zip(lookups);
            reasons.extend(late.filter_map(|(endpoint, reason)| Some((endpoint, NotConnected::Unreachable(reason?)))));
            return Err(not_found(endpoints, &reasons, deadline.saturating_duration_since(began)));
        }

        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// The state of cluster discovery after the first seed address has responded, while other seed addresses are still
/// pending.
struct PendingEndpoints<'a> {
    first: &'a str,
    awaited: BTreeSet<&'a str>,
    /// Whether the first node to respond advertises an address other than the seed address at which the client reached
    /// it.
    is_elsewhere: bool,
    /// Whether the application specified the expected cluster id.
    is_expected: bool,
}

impl<'a> PendingEndpoints<'a> {
    /// After the first seed address has responded, waits for the remaining ones in order to confirm the cluster's
    /// identity and learn the nodes' addresses. Uses at most half of the time left until `deadline`.
    async fn collect_responses(
        mut self,
        routing: Routing,
        mut asked: impl Stream<Item = Answer<'a>> + Unpin,
        endpoints: usize,
        connect_timeout: Duration,
        deadline: Instant,
    ) -> Result<Routing> {
        let began = Instant::now();
        let mut agreeing = 1;
        loop {
            // The first response may come from a node of another cluster. Wait longest while nothing corroborates that
            // response and no majority of the addresses agrees with it.
            let is_confirmed = self.is_expected || self.are_all_in_the_map(&routing);
            let grace = match (is_confirmed, self.is_elsewhere) {
                (true, false) => GRACE,
                (false, _) if agreeing <= endpoints / 2 => connect_timeout,
                _ => GRACE_ELSEWHERE,
            };
            let until = began + grace.min(deadline.saturating_duration_since(began) / 2);
            let Ok(Some((endpoint, found))) = timeout_at(until, asked.next()).await else { return Ok(routing) };

            self.awaited.remove(endpoint);
            match found {
                Ok(found) if found.cluster == routing.cluster() => {
                    agreeing += 1;
                    node_answered(&routing, found.node, endpoint);
                    // The first response already provided a usable map, so an error for this one can be ignored.
                    let _ = routing.apply_map(found.map);
                }
                Ok(found) if !self.is_expected => {
                    let first = self.first;
                    let one = routing.cluster();
                    let other = found.cluster;
                    let message = format!(
                        "{endpoint} belongs to another cluster ({other}) than {first} ({one}); leave one of them out, \
                         or name the cluster with ?cluster=ID after the addresses"
                    );
                    return Err(Error::not_applied(ErrorKind::WrongCluster, message));
                }
                Ok(_) | Err(_) => {}
            }
        }
    }

    fn are_all_in_the_map(&self, routing: &Routing) -> bool {
        let router = routing.router();
        let nodes = router.map().map_or(&[][..], |map| &map.nodes);
        self.awaited.iter().all(|endpoint| nodes.iter().any(|node| node.client_address == *endpoint))
    }
}

/// Formats connection failures as one line per distinct reason, listing the addresses that it applies to.
fn describe_failures(reasons: &BTreeMap<&str, NotConnected>) -> Vec<String> {
    let mut descriptions: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (endpoint, reason) in reasons {
        descriptions.entry(reason.to_string()).or_default().push(endpoint);
    }
    descriptions.iter().map(|(reason, endpoints)| format!("{}: {reason}", endpoints.join(", "))).collect()
}

pub(super) fn is_denial(reason: &NotConnected) -> bool {
    matches!(reason, NotConnected::Denied(_) | NotConnected::Plain)
}

/// Builds the error for a failed cluster discovery, in which no seed address returned a shard map. `given` is the time
/// that the discovery was allowed to take.
pub(super) fn not_found(endpoints: &[String], reasons: &BTreeMap<&str, NotConnected>, given: Duration) -> Error {
    // Round up to recover the caller's timeout, a little of which elapsed before `discover` started.
    let given = Duration::from_millis(given.as_micros().div_ceil(1_000).max(1).try_into().unwrap_or(u64::MAX));
    let descriptions = describe_failures(reasons);
    let has_unresponsive = endpoints.iter().any(|endpoint| !reasons.contains_key(endpoint.as_str()));
    if (!has_unresponsive && reasons.values().all(is_denial))
        || reasons.values().any(|reason| matches!(reason, NotConnected::Denied(_)))
    {
        return Error::not_applied(ErrorKind::Denied, descriptions.join("; "));
    }
    let message = match (has_unresponsive, descriptions.is_empty()) {
        (false, _) => format!("no node could be reached: {}", descriptions.join("; ")),
        (true, true) => format!("no node answered within {given:?}"),
        (true, false) => format!("no node answered within {given:?}; {}", descriptions.join("; ")),
    };
    Error::not_applied(ErrorKind::Unavailable, message)
}

/// Records that `node` responded at the seed address `endpoint`, and returns whether the node advertises a different
/// address.
///
/// If it does, the other nodes may be unreachable at their advertised addresses. This function then requests a shard
/// map refresh, which finds a working address for each node.
fn node_answered(routing: &Routing, node: NodeId, endpoint: &str) -> bool {
    routing.node_answered_at(node, endpoint);
    let elsewhere = routing.announces_another_address(node);
    if elsewhere {
        routing.map_wanted.notify_one();
    }
    elsewhere
}
