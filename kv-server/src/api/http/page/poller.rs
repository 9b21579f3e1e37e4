//! Polls all nodes for their status, but only while the web UI is open. Polling doesn't depend on any leader.
//!
//! The cost of a poll grows with the number of replicas, so a large cluster is polled less often. Whatever the
//! cluster's size, a peer that connects or disconnects triggers a few quick polls.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use kv_core::{shard_map::CheckedMap, types::NodeId};
use tokio::{
    sync::{Notify, watch},
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{journal::reachable_peers, view::View};
use crate::{
    admin::member_status::{Connection, poll_node},
    shared::Shared,
};

/// Minimum interval at which the web UI polls the nodes for their status. In a large cluster, the interval grows to
/// `PERIOD_PER_REPLICA` times the number of replicas.
const PERIOD_MIN: Duration = Duration::from_secs(1);
const PERIOD_PER_REPLICA: Duration = Duration::from_micros(600);
/// Number of status polls that run at the minimum interval after a peer connects or disconnects. This is enough for any
/// resulting elections to finish.
const QUICK_POLLS: u32 = 4;
/// How long the web UI's connections to other nodes and its chart history are kept after the last viewer disconnects. A
/// viewer also disconnects briefly whenever they switch screens.
const LINGER: Duration = Duration::from_secs(2);
/// How long a starting node withholds the cluster's status while any node is not ready. Until the first elections are
/// over, a new cluster looks like one that has lost its quorum.
const STARTUP_GRACE: Duration = Duration::from_secs(10);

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
        while shared.view.map().is_none() {
            sleep(PERIOD_MIN / 4).await;
        }
        let grace_ends = Instant::now() + STARTUP_GRACE;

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
                self.publish(&shared, map, &mut connections, began < grace_ends).await;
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
        is_starting: bool,
    ) {
        let nodes = &map.map().nodes;
        *connections = nodes.iter().map(|node| (node.node, connections.remove(&node.node).flatten())).collect();
        let questions: Vec<_> = nodes
            .iter()
            .zip(connections.values_mut())
            .map(|(node, connection)| poll_node(shared, node, connection))
            .collect();
        let answers: BTreeMap<_, _> = join_all(questions).await.into_iter().collect();
        let before = self.views.borrow().clone();
        if is_starting && before.is_none() && answers.values().flatten().any(|(status, _)| !status.ready) {
            return;
        }

        let (cluster, node) = (shared.identity.cluster_id(), shared.identity.node());
        // With thousands of shards, building the view would block the event loop.
        if let Ok(view) = spawn_blocking(move || View::new(cluster, node, map.map(), answers, before.as_deref())).await
        {
            self.views.send_replace(Some(Arc::new(view)));
        }
    }
}
