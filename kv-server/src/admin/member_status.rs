//! Fetches the status of any member of the cluster, for the web UI and for checks that precede an admin operation.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::future::{self, BoxFuture, FutureExt};
use kv_client::{
    admin::{doctor::Answer, query_failure},
    transport::NotConnected,
};
use kv_core::{shard_map::NodeDescription, types::NodeId};
use kv_proto::{
    limits::MESSAGE_BYTES_MAX,
    v1::{self, cluster_client::ClusterClient},
};
use tokio::time::timeout;
use tonic::transport::Channel;

use super::status;
use crate::{convert::id_to_wire, net::dial::PingFrequency, shared::Shared};

/// Timeout for one node's status response, so that a hung node doesn't hide the others.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);

/// A connection to a node, possibly still being opened. Successive status polls share it, because connecting may take
/// longer than one poll.
pub(crate) type Connection = future::Shared<BoxFuture<'static, Result<Channel, NotConnected>>>;

/// Returns the status of `node`, or the reason why it is unavailable. Opens `connection` if it is `None`.
pub(crate) async fn poll_node(
    shared: &Arc<Shared>,
    node: &NodeDescription,
    connection: &mut Option<Connection>,
) -> (NodeId, Answer) {
    let began = SystemTime::now();
    let status = match timeout(RESPONSE_TIMEOUT, ask(shared, node, connection)).await {
        Ok(status) => status.inspect_err(|_| *connection = None),
        Err(_) => Err(NotConnected::Unreachable(format!("timed out after {} ms", RESPONSE_TIMEOUT.as_millis()))),
    };
    (node.node, status.map(|status| (status, began..SystemTime::now())))
}

async fn ask(
    shared: &Arc<Shared>,
    node: &NodeDescription,
    connection: &mut Option<Connection>,
) -> Result<v1::StatusResponse, NotConnected> {
    if node.node == shared.identity.node() {
        return status::node_status(shared)
            .await
            .map_err(|error| NotConnected::Unreachable(error.message().to_owned()));
    }
    let channel = connection.get_or_insert_with(|| connect(shared, node)).clone().await?;
    let mut client = ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let status = client.status(v1::StatusRequest {}).await.map_err(|status| query_failure(&status))?.into_inner();
    if status.incarnation == id_to_wire(node.incarnation.0) { Ok(status) } else { Err(NotConnected::AddressTaken) }
}

fn connect(shared: &Arc<Shared>, node: &NodeDescription) -> Connection {
    let dialer = Arc::clone(&shared.dialer);
    let peers = shared.view.peer_addresses(node.node);
    let address = node.client_address.clone();
    let task = tokio::spawn(async move { dialer.connect_member(peers, &address, PingFrequency::Frequent).await });
    task.map(|ended| ended.map_err(|error| NotConnected::Unreachable(error.to_string()))?).boxed().shared()
}
