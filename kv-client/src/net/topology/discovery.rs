//! Finds the cluster at the addresses that the application gave.
//!
//! An address may have been given to a node of another cluster, and that node may be the first to answer. So without
//! the cluster's id, the first answer counts only when the other addresses have answered too, are in its map, or have had
//! their time.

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

/// Time between two rounds in which all addresses are asked.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time for which the slower addresses are heard once one has answered.
const GRACE: Duration = Duration::from_millis(20);
/// The same, if they are not the addresses that the nodes announce. Then only these answers show where the other nodes are.
const GRACE_ELSEWHERE: Duration = Duration::from_millis(500);

type Answer<'a> = (&'a str, std::result::Result<MapResponse, NotConnected>);

/// Asks all addresses at once, and repeats that until one of them has a map. Nodes of another cluster than the `expected`
/// one don't count.
///
/// # Errors
/// `Unavailable` with the last error of each address. `WrongCluster` if all addresses belong to other clusters than the
/// expected one; without one, if they belong to more than one cluster. `Denied`, at once, if this client and the nodes at all
/// addresses don't accept each other; at the deadline, if only some of them answer.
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
        let mut foreigners = 0;
        let mut asked = FuturesUnordered::new();
        for &endpoint in &all {
            asked.push(async move { (endpoint, request_map(endpoint, 0, dialer).await) });
        }

        while let Ok(Some((endpoint, found))) = timeout_at(deadline, asked.next()).await {
            awaited.remove(endpoint);
            let routing = found.and_then(|found| {
                if let Some(expected) = expected.filter(|expected| *expected != found.cluster) {
                    foreigners += 1;
                    return Err(wrong_cluster_error(found.cluster, expected));
                }
                let routing = Routing::new(found.cluster);
                routing.take(found.map).map_err(NotConnected::Unreachable)?;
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

        if foreigners == all.len() {
            return Err(Error::not_applied(ErrorKind::WrongCluster, describe_failures(&reasons).join("; ")));
        }

        // Asking again can't help if every address denies this client. At the end, a name that is still being resolved
        // is given as the reason for its silence.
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

/// The addresses that have not answered yet when the first one has.
struct PendingEndpoints<'a> {
    first: &'a str,
    awaited: BTreeSet<&'a str>,
    /// The first node announces another address than the one at which it has answered.
    is_elsewhere: bool,
    /// The application has named the cluster.
    is_expected: bool,
}

impl<'a> PendingEndpoints<'a> {
    /// Awaits the answers of the other addresses while they matter, and at most for half of the time that is left.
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
            // The first answer may come from a node of another cluster. So the client waits longest for the others
            // while nothing vouches for that answer and no majority of the addresses agrees with it.
            let is_vouched_for = self.is_expected || self.are_all_in_the_map(&routing);
            let grace = match (is_vouched_for, self.is_elsewhere) {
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
                    // The first answer has given a usable map, so a failure to take this one does no harm.
                    let _ = routing.take(found.map);
                }
                Ok(found) if !self.is_expected => {
                    let first = self.first;
                    let one = routing.cluster();
                    let other = found.cluster;
                    let message = format!(
                        "{endpoint} belongs to another cluster ({other}) than {first} ({one}); leave one of them out, or \
                         name the cluster with ?cluster=ID behind the addresses"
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

/// Each reason once, with its addresses.
fn describe_failures(reasons: &BTreeMap<&str, NotConnected>) -> Vec<String> {
    let mut told: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (endpoint, reason) in reasons {
        told.entry(reason.to_string()).or_default().push(endpoint);
    }
    told.iter().map(|(reason, endpoints)| format!("{}: {reason}", endpoints.join(", "))).collect()
}

fn is_denial(reason: &NotConnected) -> bool {
    matches!(reason, NotConnected::Denied(_) | NotConnected::Plain)
}

/// The error when no address has led to a map within `given`.
fn not_found(endpoints: &[String], reasons: &BTreeMap<&str, NotConnected>, given: Duration) -> Error {
    // Rounded up to the deadline that the caller set, of which a little had passed before `discover` began.
    let given = Duration::from_millis(given.as_micros().div_ceil(1_000).max(1).try_into().unwrap_or(u64::MAX));
    let told = describe_failures(reasons);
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
