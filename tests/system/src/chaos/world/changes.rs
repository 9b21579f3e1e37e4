//! Requests cluster changes and waits for them to complete, for the nemeses that change membership or split shards.
//!
//! Other faults can delay a change indefinitely. A change therefore only fails once no fault has been injected for
//! [`FAULT_FREE_TIMEOUT`], which happens at the end of the run at the latest.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    time::{Duration, Instant},
};

use kv_client::{
    NodeId,
    admin::{Layout, Standing},
};
use kv_proto::v1::{self, ChangeNodeRequest, cluster_client::ClusterClient};
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

use super::World;

/// Maximum time for a membership change or shard split to complete, measured from the most recent fault.
const FAULT_FREE_TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between polls of the cluster layout.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for a request to change a node's state.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Coordinates the membership changes that nemeses have in progress.
#[derive(Default)]
pub(crate) struct Changes {
    /// A mutex that is held while a node is being removed from the cluster. Some shards may have only two replicas
    /// during that time, so they couldn't survive the loss of a disk.
    pub(crate) leaving: Mutex<()>,
    /// Nodes whose member state a nemesis is currently changing. Other nemeses must not request changes to them.
    requested: RefCell<BTreeSet<usize>>,
}

/// Tracks one membership or shard change while a nemesis waits for it to complete.
pub(crate) struct Change<'a> {
    world: &'a World,
    /// The node that this membership change has reserved, if any. No other change may target that node.
    node: Option<usize>,
    /// The number of faults injected so far, as of the last poll, and the time at which that number last increased. The
    /// timeout of the cluster change is measured from that time.
    last_fault: (u64, Instant),
    /// Maximum time that the membership change or split may take, measured from the most recent fault.
    time_limit: Duration,
    /// Number of requests sent so far, used to pick the node for the next request in round-robin order.
    operations: usize,
    /// The error from the most recent request for this membership change, if that request failed.
    refused: Option<String>,
}

/// Returns the cluster layout if membership changes and splits are currently possible: no node is permanently down,
/// and the run isn't stopping.
pub(crate) async fn layout_if_changeable(world: &World) -> Option<Layout> {
    let layout = world.layout().await.ok()?;
    (world.permanently_down.borrow().is_empty() && !world.is_stopping.get()).then_some(layout)
}

/// Records the outcome of a membership change or shard split, and returns whether it succeeded.
///
/// A successful change counts as an injected fault. A failed or timed-out change counts as a missed deadline, and stops
/// the run because the cluster's membership is then unknown. Failures are ignored if a node is permanently down, since
/// that can block a change forever.
pub(crate) fn record(world: &World, name: &str, from: u64, nodes: &[usize], done: Result<String, String>) -> bool {
    match done {
        Ok(detail) => {
            world.record(name, from, nodes, detail);
            return true;
        }
        // A node that is permanently down can block a change forever.
        Err(_) if !world.permanently_down.borrow().is_empty() => {}
        Err(why) => {
            world.record_missed_deadline(format!("{name}: {why}"));
            world.is_stopping.set(true);
        }
    }
    false
}

/// Waits until the membership is stable: no change is in progress, the cluster's hosts are exactly the running
/// processes, and all of their members have joined.
pub(crate) async fn settle(world: &World) -> Result<(), String> {
    let mut change = Change::new(world);
    let ids: BTreeSet<_> = world.nodes().into_iter().map(|node| world.cluster.borrow().id(node)).collect();
    let aim = format!("the nodes {ids:?} are the hosts, all their members have joined, and no change is under way");
    loop {
        let layout = change.poll(&aim).await?;
        if BTreeSet::from_iter(layout.nodes.iter().map(|node| node.host.0)) == ids
            && layout.nodes.iter().all(|node| node.standing == Standing::Active)
            && layout.shards.iter().all(|shard| shard.reason.is_none())
            && let answered = world.detail().await?.nodes
            && ids.iter().all(|id| answered.contains_key(&NodeId(*id)))
            && answered.iter().all(|(id, node)| {
                node.host_members.is_none_or(|running| running == layout.members_of(layout.host_of(*id)).len())
            })
        {
            return Ok(());
        }
    }
}

impl<'a> Change<'a> {
    /// Starts tracking a cluster change that doesn't target a particular node, such as a shard split.
    pub(crate) fn new(world: &'a World) -> Self {
        Self {
            world,
            node: None,
            last_fault: (0, Instant::now()),
            time_limit: FAULT_FREE_TIMEOUT,
            operations: 0,
            refused: None,
        }
    }

    /// Extends the timeout of this cluster change by `pause`. Use this if the cluster deliberately waits before it
    /// makes the change.
    pub(crate) fn after(mut self, pause: Duration) -> Self {
        self.time_limit += pause;
        self
    }

    /// Starts tracking a membership change for `node`, and reserves the node so that no other change can target it.
    /// Returns `None` if another change to that node is in progress.
    pub(crate) fn of(world: &'a World, node: usize) -> Option<Self> {
        let mut change = Self::new(world);
        change.node = Some(world.changes.requested.borrow_mut().insert(node).then_some(node)?);
        Some(change)
    }

    /// Sleeps for one poll interval, then returns the current cluster layout.
    ///
    /// # Errors
    /// Fails if the layout can't be fetched or the change's time limit has expired. `aim` describes the awaited
    /// condition in the error message.
    pub(crate) async fn poll(&mut self, aim: &str) -> Result<Layout, String> {
        sleep(POLL_INTERVAL).await;
        let layout = self.world.layout().await?;
        let faults = self.world.faults.borrow().values().sum();
        if faults != self.last_fault.0 {
            self.last_fault = (faults, Instant::now());
        }
        if self.last_fault.1.elapsed() > self.time_limit {
            let nodes = layout.nodes.iter().map(|node| format!("node {} is {}", node.node, node.standing.name()));
            let seen: Vec<_> = nodes.chain(layout.sentences()).chain(self.refused.take()).collect();
            return Err(format!("waited {:?} without a fault until {aim}: {}", self.time_limit, seen.join("; ")));
        }
        // A drain request that was queued at a paused node can take effect after the drain was cancelled, so cancel it
        // again.
        for node in layout.nodes.iter().filter(|node| node.standing == Standing::Draining) {
            let number = self.world.cluster.borrow().node_of(node.node.0);
            if number.is_some_and(|number| !self.world.changes.requested.borrow().contains(&number)) {
                self.request(node.node, v1::Standing::Active).await;
            }
        }
        Ok(layout)
    }

    /// Requests that a node's membership state be changed to `standing`, such as draining or leaving, without retrying.
    /// Returns whether the cluster accepted the request.
    pub(crate) async fn request(&mut self, node: NodeId, standing: v1::Standing) -> bool {
        let nodes = self.world.nodes();
        self.operations += 1;
        let contact = nodes[self.operations % nodes.len()];
        let request = ChangeNodeRequest { node: node.0, standing: standing.into(), forwarded: false };
        let asked = async {
            let channel = self.world.channel(contact).await?;
            ClusterClient::new(channel).change_node(request).await.map_err(|status| status.message().to_owned())
        };
        let answer = timeout(OPERATION_TIMEOUT, asked).await.unwrap_or_else(|_| Err("no answer".to_owned()));
        self.refused = answer.err().map(|why| format!("the last operation was not taken: {why}"));
        self.refused.is_none()
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        if let Some(node) = self.node {
            self.world.changes.requested.borrow_mut().remove(&node);
        }
    }
}
