//! Creates a new cluster from nodes that are waiting for `kv init`.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use kv_proto::v1::{InitRequest, cluster_client::ClusterClient};
use tokio::time::{Instant, sleep, timeout};

use super::{
    discovery::{is_denial, not_found},
    refresh::request_map,
};
use crate::{
    model::error::{Error, ErrorKind, Outcome, Result},
    net::dial::dialer::Dialer,
};

/// Delay between rounds of requests.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Repeats the request to create a cluster until one of `endpoints` has a shard map. Returns `false` if the cluster
/// existed before this call asked for it.
///
/// All requests carry the first token that a node returned, so the call creates at most one cluster.
pub(crate) async fn init(endpoints: &[String], dialer: &Dialer, time: Duration) -> Result<bool> {
    let deadline = Instant::now() + time;
    let mut token = Bytes::new();
    loop {
        let mut reasons = BTreeMap::new();
        let maps = join_all(endpoints.iter().map(|endpoint| request_map(endpoint, 0, dialer))).await;
        for (endpoint, map) in endpoints.iter().zip(maps) {
            let Err(reason) = map else { return Ok(!token.is_empty()) };
            reasons.insert(endpoint.as_str(), reason);
        }

        let outcome = if token.is_empty() { Outcome::NotApplied } else { Outcome::Unknown };
        if Instant::now() >= deadline || reasons.values().all(is_denial) {
            return Err(not_found(endpoints, &reasons, time).with_outcome(outcome));
        }

        let answers = join_all(endpoints.iter().map(|endpoint| request_init(endpoint, &token, dialer))).await;
        for current in answers.into_iter().flatten().filter(|current| !current.is_empty()) {
            if !token.is_empty() && current != token {
                let message = "the nodes are not waiting to form the same cluster, or one has lost its directory \
                               meanwhile; check that all have the same --peers, and run `kv init` again";
                return Err(Error::not_applied(ErrorKind::WrongCluster, message).with_outcome(outcome));
            }
            token = current;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Sends one request, and returns the node's token. Errors are dropped, since the request for the map reports them.
async fn request_init(endpoint: &str, token: &Bytes, dialer: &Dialer) -> Option<Bytes> {
    let call = async {
        let mut client = ClusterClient::new(dialer.unchecked(endpoint).await.ok()?);
        client.init(dialer.request(InitRequest { token: token.clone() })).await.ok()
    };
    Some(timeout(dialer.timeout, call).await.ok()??.into_inner().token)
}
