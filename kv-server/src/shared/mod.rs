//! State that the tasks and threads of one node share. Nothing here is global, since a process may run several nodes.
//!
//! [`Shared`] only holds the parts; each part has its own fields and methods. Code that needs one or two parts takes those.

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

/// The parts of a node that its tasks and threads share.
pub(crate) struct Shared {
    /// The node's identity.
    pub(crate) identity: NodeIdentity,
    /// The other members of its process.
    pub(crate) host: HostSlot<Self>,
    /// Decides when and why it ends.
    pub(crate) stop: Arc<StopSignal>,
    /// Whether it is ready or closing.
    pub(crate) lifecycle: Arc<Lifecycle>,
    /// Events that wait for the next turn.
    pub(crate) inbox: Arc<Inbox>,
    /// The map, addresses and leaders.
    pub(crate) view: Arc<ClusterView>,
    /// The values that the cluster has for its settings.
    pub(crate) settings: watch::Sender<ClusterSettings>,
    /// Its relations with its peers.
    pub(crate) peering: Peering,
    /// Opens connections to them.
    pub(crate) dialer: Arc<Dialer>,
    /// The state that the node holds for its clients.
    pub(crate) clients: Clients,
    /// Certificates, users and the audit log.
    pub(crate) security: Security,
    /// The small files of its data directory.
    pub(crate) files: SmallFiles,
    /// The files that other programs have destroyed there.
    pub(crate) guard: Arc<FileGuard>,
    /// Memory limits.
    pub(crate) memory: MemoryBudget,
    /// The limits that the next start must know; `None` until the node has begun.
    pub(crate) limits: watch::Sender<Option<RunLimits>>,
    /// Metrics.
    pub(crate) metrics: Arc<Metrics>,
    /// Its recent past.
    pub(crate) vitals: Arc<Vitals>,
    /// With `--traces`: their exporter.
    #[cfg(feature = "traces")]
    pub(crate) traces: std::sync::OnceLock<Arc<crate::telemetry::traces::Traces>>,
    /// Injected faults.
    pub(crate) faults: Faults,
}

impl Shared {
    /// State of a node that is not founded yet. It has no id yet if it is to join a cluster.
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

    /// The further members of its host that were not removed. One that waits to join has the id 0.
    pub(crate) fn extra_members(&self) -> impl Iterator<Item = Arc<Self>> {
        self.host.started().skip(1).filter(|member| !member.stop.is_retired())
    }

    /// Why this first member or a further one is not ready; `None` if all are.
    pub(crate) fn host_unready(&self) -> Option<String> {
        let of_further = |it: Arc<Self>| match (it.identity.node(), it.lifecycle.unready_for_host()?) {
            (NodeId(0), reason) => Some(format!("a new member: {reason}")),
            (member, reason) => Some(format!("member {member}: {reason}")),
        };
        let starts = || (!self.host.has_started()).then(|| "further members are starting".to_owned());
        self.lifecycle.unready().or_else(starts).or_else(|| self.extra_members().find_map(of_further))
    }

    /// Whether a node runs in this process. Connections to it say nothing about the network.
    pub(crate) fn is_on_host(&self, node: NodeId) -> bool {
        self.host.started().any(|member| member.identity.node() == node)
    }

    /// Whether a peer on another host answers on its main connection.
    pub(crate) fn reaches_another_host(&self) -> bool {
        self.peering.starts.connected_peers().into_iter().any(|peer| !self.is_on_host(peer))
    }

    /// Spawns a task that the node can't run without. If it panics, the node stops.
    pub(crate) fn spawn<Task>(self: &Arc<Self>, what: &'static str, task: impl FnOnce(Arc<Self>) -> Task)
    where
        Task: Future<Output = ()> + Send + 'static,
    {
        self.spawn_boxed(what, Box::pin(task(Arc::clone(self))));
    }

    /// It is not generic, so that tokio's code for a task is compiled once.
    fn spawn_boxed(&self, what: &'static str, task: BoxFuture<'static, ()>) {
        let stop = Arc::clone(&self.stop);
        tokio::spawn(async move {
            if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await {
                stop.panicked(what, panic.as_ref());
            }
        });
    }
}
