//! Polls all nodes for their status, but only while the web UI is open. Polling doesn't depend on any leader.
//!
//! The cost of a poll grows with the number of replicas, so a large cluster is polled less often. Whatever the
//! cluster's size, a peer that connects or disconnects triggers a few quick polls.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::{
    FutureExt,
    future::{self, BoxFuture, join_all},
};
use kv_client::admin::{ADDRESS_TAKEN, doctor::Answer};
use kv_core::{
    shard_map::{CheckedMap, NodeDescription},
    types::NodeId,
};
use kv_proto::{
    limits::MESSAGE_BYTES_MAX,
    v1::{self, cluster_client::ClusterClient},
};
use tokio::{
    sync::{Notify, watch},
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until, timeout},
};
use tonic::{Code, transport::Channel};

use super::{
    journal::reachable_peers,
    view::{TOO_OLD, View},
};
use crate::{admin::status, convert::id_to_wire, net::dial::PingFrequency, shared::Shared};

/// Minimum interval at which the web UI polls the nodes for their status. In a large cluster, the interval grows to
/// `PERIOD_PER_REPLICA` times the number of replicas.
const PERIOD_MIN: Duration = Duration::from_secs(1);
const PERIOD_PER_REPLICA: Duration = Duration::from_micros(600);
/// Number of status polls that run at the minimum interval after a peer connects or disconnects. This is enough for any
/// resulting elections to finish.
const QUICK_POLLS: u32 = 4;
/// Timeout for one node's status response, so that a hung node doesn't hide the others.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);
/// How long the web UI's connections to other nodes and its chart history are kept after the last viewer disconnects. A
/// viewer also disconnects briefly whenever they switch screens.
const LINGER: Duration = Duration::from_secs(2);

/// A connection to a node, possibly still being opened. Successive status polls share it, because connecting may take
/// longer than one poll.
type Connection = future::Shared<BoxFuture<'static, Result<Channel, String>>>;

#[derive(Default)]
pub(super) struct StatusPoller {
    views: watch::Sender<Option<Arc<View>>>,
    opened: Notify,
}

impl StatusPoller {
    /// Subscribes to updates of the cluster's status, starting with the latest one. Starts polling the nodes if the
    /// poller was idle.
    pub(super) fn subscribe(&self) -> watch::Receiver<Option<Arc<View>>> {
        let mut views = self.views.subscribe();
        if views.borrow().is_some() {
            views.mark_changed();
        }
        self.opened.notify_one();
        views
    }

    pub(super) async fn run(self: Arc<Self>, shared: Arc<Shared>) {
        loop {
            self.opened.notified().await;
            let mut connections = BTreeMap::new();
            let mut peers = reachable_peers(&shared);
            let mut quick = 1;
            let mut due = Instant::now();
            while !self.views.is_closed() || timeout(LINGER, self.opened.notified()).await.is_ok() {
                let began = Instant::now();
                if std::mem::replace(&mut peers, reachable_peers(&shared)) != peers {
                    quick = QUICK_POLLS;
                }
                let Some(map) = shared.view.map().filter(|_| quick > 0 || began >= due) else {
                    sleep(PERIOD_MIN / 4).await;
                    continue;
                };
                let replicas: usize = map.map().shards.iter().map(|row| row.replicas.len()).sum();
                quick = quick.saturating_sub(1);
                due = began + PERIOD_PER_REPLICA * replicas as u32;
                self.publish(&shared, map, &mut connections).await;
                sleep_until(began + PERIOD_MIN).await;
            }
            self.views.send_replace(None);
        }
    }

    async fn publish(
        &self,
        shared: &Arc<Shared>,
        map: Arc<CheckedMap>,
        connections: &mut BTreeMap<NodeId, Option<Connection>>,
    ) {
        let nodes = &map.map().nodes;
        *connections = nodes.iter().map(|node| (node.node, connections.remove(&node.node).flatten())).collect();
        let questions: Vec<_> = nodes
            .iter()
            .zip(connections.values_mut())
            .map(|(node, connection)| poll_node(shared, node, connection))
            .collect();
        let answers = join_all(questions).await.into_iter().collect();
        let (cluster, node) = (shared.identity.cluster_id(), shared.identity.node());
        let before = self.views.borrow().clone();
        // With thousands of shards, building the view would block the event loop.
        if let Ok(view) = spawn_blocking(move || View::new(cluster, node, map.map(), answers, before.as_deref())).await
        {
            self.views.send_replace(Some(Arc::new(view)));
        }
    }
}

async fn poll_node(
    shared: &Arc<Shared>,
    node: &NodeDescription,
    connection: &mut Option<Connection>,
) -> (NodeId, Answer) {
    let began = SystemTime::now();
    let status = match timeout(RESPONSE_TIMEOUT, ask(shared, node, connection)).await {
        Ok(status) => status.inspect_err(|_| *connection = None),
        Err(_) => Err(format!("timed out after {} ms", RESPONSE_TIMEOUT.as_millis())),
    };
    (node.node, status.map(|status| (status, began..SystemTime::now())))
}

async fn ask(
    shared: &Arc<Shared>,
    node: &NodeDescription,
    connection: &mut Option<Connection>,
) -> Result<v1::StatusResponse, String> {
    if node.node == shared.identity.node() {
        return status::node_status(shared).await.map_err(|error| error.message().to_owned());
    }
    let channel = connection.get_or_insert_with(|| connect(shared, node)).clone().await?;
    let mut client = ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    match client.status(v1::StatusRequest {}).await.map(tonic::Response::into_inner) {
        Ok(status) if status.incarnation == id_to_wire(node.incarnation.0) => Ok(status),
        Ok(_) => Err(ADDRESS_TAKEN.to_owned()),
        Err(refusal) if refusal.code() == Code::Unimplemented => Err(TOO_OLD.to_owned()),
        Err(refusal) => Err(refusal.message().to_owned()),
    }
}

fn connect(shared: &Arc<Shared>, node: &NodeDescription) -> Connection {
    let dialer = Arc::clone(&shared.dialer);
    let peers = shared.view.peer_addresses(node.node);
    let address = node.client_address.clone();
    let task = tokio::spawn(async move { dialer.connect_member(peers, &address, PingFrequency::Frequent).await });
    task.map(|ended| ended.map_err(|error| error.to_string())?.map_err(|reason| reason.to_string())).boxed().shared()
}
