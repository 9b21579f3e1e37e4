//! Sends operations to the cluster and follows them, for the nemeses that change members and shards.
//!
//! Other faults may delay a change for as long as they go on. It has failed once no fault was made for [`FAULT_FREE_TIMEOUT`],
//! which is so at the end of a run at the latest.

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

/// A change must be carried out within this time without a further fault.
const FAULT_FREE_TIMEOUT: Duration = Duration::from_secs(90);
/// Pause between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Longest wait for an answer to an operation.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The changes that are under way.
#[derive(Default)]
pub(crate) struct Changes {
    /// Held while a node leaves. Shards may have two replicas meanwhile, and would not bear the loss of a disk.
    pub(crate) leaving: Mutex<()>,
    /// Nodes whose standing a nemesis is changing. No other nemesis sends operations about them.
    requested: RefCell<BTreeSet<usize>>,
}

/// A change that is followed.
pub(crate) struct Change<'a> {
    world: &'a World,
    /// The node that is reserved for it.
    node: Option<usize>,
    /// The number of faults of the run, and when it last grew.
    last_fault: (u64, Instant),
    /// The time that it may take without a further fault.
    time_limit: Duration,
    /// The number of operations so far. Each goes to another node than the one before.
    operations: usize,
    /// The reason why the last operation was not taken.
    refused: Option<String>,
}

/// The layout, if members and shards can change: the cluster has the level for that, and no node stays out.
pub(crate) async fn layout_if_changeable(world: &World) -> Option<Layout> {
    let layout = world.layout().await.ok()?;
    let has_level = layout.level >= kv_core::level::Level::MEMBERS.0;
    (has_level && world.permanently_down.borrow().is_empty() && !world.is_stopping.get()).then_some(layout)
}

/// Records a change, or that it was not carried out in time. That ends the run: its members are not known then.
pub(crate) fn record(world: &World, name: &str, from: u64, nodes: &[usize], done: Result<String, String>) -> bool {
    match done {
        Ok(detail) => {
            world.record(name, from, nodes, detail);
            return true;
        }
        // A node that stays out can hold a change up for ever.
        Err(_) if !world.permanently_down.borrow().is_empty() => {}
        Err(why) => {
            world.record_missed_deadline(format!("{name}: {why}"));
            world.is_stopping.set(true);
        }
    }
    false
}

/// Waits until no change is under way, the hosts are exactly the processes that run, and all their members have joined.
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
    /// A change that reserves no node.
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

    /// Allows time for a pause that the cluster makes on purpose.
    pub(crate) fn after(mut self, pause: Duration) -> Self {
        self.time_limit += pause;
        self
    }

    /// A change of a node; `None` if another one is under way.
    pub(crate) fn of(world: &'a World, node: usize) -> Option<Self> {
        let mut change = Self::new(world);
        change.node = Some(world.changes.requested.borrow_mut().insert(node).then_some(node)?);
        Some(change)
    }

    /// The layout after a short pause.
    ///
    /// # Errors
    /// The time for `aim` is over.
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
        // An operation to drain that lay at a stopped node can take effect after it was cancelled.
        for node in layout.nodes.iter().filter(|node| node.standing == Standing::Draining) {
            let number = self.world.cluster.borrow().node_of(node.node.0);
            if number.is_some_and(|number| !self.world.changes.requested.borrow().contains(&number)) {
                self.request(node.node, v1::Standing::Active).await;
            }
        }
        Ok(layout)
    }

    /// Requests another standing of a node, once. Returns whether the cluster has recorded it.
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
