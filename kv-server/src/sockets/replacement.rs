//! Detects that a different cluster has replaced the server's own at the same addresses, for example after a restore.
//!
//! The server doesn't switch over automatically, because an unrelated cluster at a reused address looks exactly the
//! same.

use std::time::Duration;

use kv_client::{Client, ClientBuilder, ErrorKind, ticket::TICKETS};
use tokio::time::sleep;

use super::service::Service;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const READ_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) const REPLACED: &str =
    "another cluster answers at --endpoints; if it is the right one, update any ?cluster=ID and restart this server";

/// Periodically checks whether a different cluster now responds at the configured endpoints, for example after a
/// restore, and updates [`Service::is_cluster_replaced`]. `builder` must be the builder that created `client`.
pub(super) async fn watch(builder: ClientBuilder, client: Client, service: Service) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let is_replaced = is_replaced(&builder, &client).await;
        let was_replaced = service.is_cluster_replaced.replace(is_replaced);
        if is_replaced && !was_replaced {
            tracing::error!("{REPLACED}");
        }
    }
}

async fn is_replaced(builder: &ClientBuilder, client: &Client) -> bool {
    if client.get(TICKETS).deadline(READ_TIMEOUT).await.is_ok() {
        return false;
    }

    // To the existing client, a different cluster just looks like an outage, so check with a new client.
    match builder.clone().connect().await {
        Ok(fresh) => {
            matches!((client.cluster_id().await, fresh.cluster_id().await), (Ok(own), Ok(found)) if own != found)
        }
        Err(error) => error.kind() == ErrorKind::WrongCluster,
    }
}
