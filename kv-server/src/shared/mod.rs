//! State shared by the tasks and threads of one node. Nothing here is global, because a process may run several nodes.
//!
//! [`Shared`] is only a container: each component has its own fields and methods. Code that needs just one or two
//! components takes those as arguments.

pub(crate) mod clients;
pub(crate) mod host;
pub(crate) mod identity;
pub(crate) mod inbox;
pub(crate) mod lifecycle;
pub(crate) mod peering;
pub(crate) mod run_limits;
pub(crate) mod security;
mod small_files;
pub(crate) mod view;

use std::{panic::AssertUnwindSafe, sync::Arc};

use futures_util::{FutureExt, future::BoxFuture};
use kv_core::{cluster_settings::ClusterSettings, disk::DiskError, types::NodeId};
use tokio::sync::watch;

use self::{
    clients::Clients, host::HostSlot, identity::NodeIdentity, inbox::Inbox, lifecycle::Lifecycle, peering::Peering,
    run_limits::RunLimits, security::Security, small_files::SmallFiles, view::ClusterView,
};
use crate::{
    config::{Config, memory_budget::MemoryBudget},
    disk::{DataPath, FileGuard},
    net::{dial::Dialer, tls::NodeTls},
    support::{faults::Faults, stop::StopSignal},
    telemetry::{metrics::Metrics, vitals::Vitals},
};

/// The components of a node that are shared by its tasks and threads.
pub(crate) struct Shared {
    /// The node's id, incarnation and cluster.
    pub(crate) identity: NodeIdentity,
    /// The node's slot in its process, which gives access to the other nodes in the process.
    pub(crate) host: HostSlot<Self>,
    /// Signals that the node must stop, and records the reason.
    pub(crate) stop: Arc<StopSignal>,
    /// The node's readiness and shutdown phase.
    pub(crate) lifecycle: Arc<Lifecycle>,
    /// The queue of events waiting for the next event loop turn.
    pub(crate) inbox: Arc<Inbox>,
    /// The node's view of the cluster: the shard map, peer addresses and shard leaders.
    pub(crate) view: Arc<ClusterView>,
    /// The current values of the cluster-wide settings.
    pub(crate) settings: watch::Sender<ClusterSettings>,
    /// State about the node's peers that persists across connections.
    pub(crate) peering: Peering,
    /// Opens connections to peers.
    pub(crate) dialer: Arc<Dialer>,
    /// Node-wide state for clients, such as their streams and watches.
    pub(crate) clients: Clients,
    /// The node's TLS certificates, user table and audit log.
    pub(crate) security: Security,
    /// Writes the small metadata files in the data directory, such as the shard map and the user table.
    pub(crate) files: SmallFiles,
    /// Protects the data directory from other programs, and tracks which of the node's files have been lost.
    pub(crate) guard: Arc<FileGuard>,
    /// The node's memory budget and the limits derived from it.
    pub(crate) memory: MemoryBudget,
    /// The node's memory budget and reserved disk headroom, which are persisted for use after a restart. `None` until
    /// the node is running.
    pub(crate) limits: watch::Sender<Option<RunLimits>>,
    /// The node's metrics, as exported on its HTTP port.
    pub(crate) metrics: Arc<Metrics>,
    /// The node's recent statistics, such as request rates and slow operations, for `kv doctor` and the web UI.
    pub(crate) vitals: Arc<Vitals>,
    /// The trace exporter, if `--traces` is set.
    #[cfg(feature = "traces")]
    pub(crate) traces: std::sync::OnceLock<Arc<crate::telemetry::traces::Traces>>,
    /// Fault injection hooks for tests.
    pub(crate) faults: Faults,
}

impl Shared {
    /// Creates the shared state of a node that has no cluster yet. `node` is `None` if the node will get its id by
    /// joining a cluster.
    pub(crate) fn new(
        config: &Config,
        root: DataPath,
        node: Option<NodeId>,
        tls: Option<Arc<NodeTls>>,
        host: HostSlot<Self>,
    ) -> Result<Arc<Self>, DiskError> {
        let metrics = Arc::new(Metrics::new());
        let stop = Arc::default();
        let guard = Arc::new(FileGuard::new(root, &stop, &metrics)?);
        let files = SmallFiles::new(&guard)?;
        let memory = config.memory_budget();
        memory.publish(&metrics);
        let lifecycle = Arc::new(Lifecycle::new(&stop));

        Ok(Arc::new(Self {
            identity: NodeIdentity::new(node, config),
            inbox: Arc::new(Inbox::new(memory.inbox)),
            view: Arc::new(ClusterView::new(config, &lifecycle, files.clone())),
            peering: Peering::new(config, files.clone()),
            dialer: Arc::new(Dialer::new(tls.clone())),
            clients: Clients::new(&memory, &metrics),
            security: Security::new(tls, files.clone(), &metrics),
            settings: watch::Sender::default(),
            limits: watch::Sender::default(),
            vitals: Arc::default(),
            #[cfg(feature = "traces")]
            traces: Default::default(),
            faults: config.faults.clone(),
            files,
            guard,
            host,
            stop,
            lifecycle,
            memory,
            metrics,
        }))
    }

    /// Iterates over the nodes in this process other than the first, skipping those that were removed from the cluster.
    /// A node that is still waiting to join has id 0.
    pub(crate) fn extra_members(&self) -> impl Iterator<Item = Arc<Self>> {
        self.host.started().skip(1).filter(|member| !member.stop.is_retired())
    }

    /// Returns the reason some node in this process is not ready, or `None` if all are ready. Must be called on the
    /// process's first node.
    pub(crate) fn host_unready(&self) -> Option<String> {
        let extra_member_reason = |it: Arc<Self>| match (it.identity.node(), it.lifecycle.unready()?) {
            (NodeId(0), reason) => Some(format!("a new member: {reason}")),
            (member, reason) => Some(format!("member {member}: {reason}")),
        };
        let starts = || (!self.host.has_started()).then(|| "additional members are starting".to_owned());
        self.lifecycle.unready().or_else(starts).or_else(|| self.extra_members().find_map(extra_member_reason))
    }

    /// Returns whether `node` runs in this process. Connections to such a node say nothing about the health of the
    /// network.
    pub(crate) fn is_on_host(&self, node: NodeId) -> bool {
        self.host.started().any(|member| member.identity.node() == node)
    }

    /// Returns whether this node has a live main connection to a peer in another process.
    pub(crate) fn reaches_another_host(&self) -> bool {
        self.peering.starts.connected_peers().into_iter().any(|peer| !self.is_on_host(peer))
    }

    /// Spawns a critical task. If the task panics, the node stops.
    pub(crate) fn spawn<Task>(self: &Arc<Self>, what: &'static str, task: impl FnOnce(Arc<Self>) -> Task)
    where
        Task: Future<Output = ()> + Send + 'static,
    {
        self.spawn_boxed(what, Box::pin(task(Arc::clone(self))));
    }

    /// Spawns a boxed critical task. This is the non-generic part of `spawn`, so that tokio's task code is only
    /// compiled once.
    fn spawn_boxed(&self, what: &'static str, task: BoxFuture<'static, ()>) {
        let stop = Arc::clone(&self.stop);
        tokio::spawn(async move {
            if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await {
                stop.panicked(what, panic.as_ref());
            }
        });
    }
}
