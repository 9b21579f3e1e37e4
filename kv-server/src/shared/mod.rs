//! State that the tasks and threads of one node share. Nothing here is global, since a process may run several nodes.

pub(crate) mod directory_starts;
pub(crate) mod inbox;
mod invitations;
mod leaders;
pub(crate) mod newest_map;
mod peer_addresses;
pub(crate) mod peer_contacts;
mod refused_messages;
pub(crate) mod users;

use std::{
    cell::LazyCell,
    collections::BTreeMap,
    panic::AssertUnwindSafe,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use kv_core::{
    error::{Error, ErrorKind},
    founding::FoundingRecord,
    level::Level,
    shard_map::{CheckedMap, ShardMap},
    types::{ClusterId, Incarnation, MapVersion, NodeId, Time},
};
use metrics::Counter;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use self::{
    directory_starts::DirectoryStarts, invitations::Invitations, leaders::KnownLeaders, peer_addresses::PeerAddresses,
    peer_contacts::PeerContacts, refused_messages::RefusedMessages, users::KnownUsers,
};
use crate::{
    config::{Config, Sites, memory_budget::MemoryBudget},
    convert::{map_to_wire, map_to_wire_since},
    net::{
        limits::memory::PortMemory,
        replies::{mailbox::Watches, response_stream::OpenStreams},
        tls::NodeTls,
    },
    shared::inbox::{Event, Inbox},
    support::{
        clock,
        faults::Faults,
        log_rate_limit::LogRateLimit,
        partitions::Links,
        stop::{Stop, stopping},
    },
    telemetry::{audit::Audit, metrics::Metrics, status::Report},
};

/// The cluster, once it is founded.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// Its id.
    pub(crate) id: ClusterId,
    /// The founding record.
    pub(crate) record: FoundingRecord,
    /// If this node joined after the founding: the version of the map that admitted it.
    pub(crate) admitted: Option<MapVersion>,
}

/// State that the tasks and threads of a node share.
pub(crate) struct Shared {
    /// The node's id; 0 until the cluster has admitted a node that joins.
    node: AtomicU64,
    /// The span of all log messages of this node.
    span: tracing::Span,
    /// The level of this build.
    pub(crate) level: Level,
    /// The level that the builds of peers need.
    pub(crate) level_needed: watch::Sender<Level>,
    /// Incarnation of the data directory. It may change until the cluster is founded.
    pub(crate) incarnation: Mutex<Incarnation>,
    /// Members with their configured peer addresses. The map may have others.
    pub(crate) members: BTreeMap<NodeId, String>,
    /// Addresses for peers that the map may lack.
    pub(crate) addresses: PeerAddresses,
    /// Events that wait for the next turn.
    pub(crate) inbox: Inbox,
    /// Decides when and why the node ends.
    pub(crate) stop: Stop,
    /// Cancelled when the port for clients closes. Accepted requests are still answered.
    pub(crate) closing: CancellationToken,
    /// Cancelled when that is done and this node needs its peers no longer. The ports for peers and HTTP close then.
    pub(crate) closing_last: CancellationToken,
    /// Memory limits.
    pub(crate) memory: MemoryBudget,
    /// Metrics.
    pub(crate) metrics: Metrics,
    /// Publishes the log lines that the process has lost.
    pub(crate) log_lines_lost: Counter,
    /// Memory that client connections hold.
    pub(crate) client_memory: Arc<PortMemory>,
    /// Limit of client connections.
    pub(crate) connections_max: usize,
    /// The names and origins for which the HTTP port serves data; `None` if it serves none.
    pub(crate) http_sites: Option<Sites>,
    /// Open batch streams of clients.
    pub(crate) client_streams: OpenStreams,
    /// The watches that this node serves.
    pub(crate) watches: Arc<Watches>,
    /// State of the connections to and from peers.
    pub(crate) contacts: PeerContacts,
    /// Starts of this node's and its peers' data directories.
    pub(crate) starts: DirectoryStarts,
    /// Leaders on other nodes.
    pub(crate) leaders: KnownLeaders,
    /// Logs and counts refused messages of peers.
    pub(crate) refused_messages: RefusedMessages,
    /// Which links to peers are allowed.
    pub(crate) links: Links,
    /// The certificates, if the node has TLS.
    pub(crate) tls: Option<Arc<NodeTls>>,
    /// The users, once authentication is on.
    pub(crate) users: KnownUsers,
    /// The audit log.
    pub(crate) audit: Arc<Audit>,
    /// Hosts on which new nodes may join.
    pub(crate) invitations: Invitations,
    /// Limits the log messages about denied calls.
    pub(crate) denials: LogRateLimit,
    /// Limits those about failed TLS handshakes with peers.
    pub(crate) failed_dials: LogRateLimit,
    /// Injected faults.
    pub(crate) faults: Faults,
    /// When the node started.
    pub(crate) started: Time,
    /// Free bytes on the disk at the last check.
    pub(crate) disk_free_bytes: AtomicU64,
    /// Why the node is not ready; `None` if it is.
    pub(crate) unready: watch::Sender<Option<String>>,
    /// Whether the node may stop as of the last tick: it leads nothing that another node could take over, and no write
    /// is undecided.
    pub(crate) is_idle: watch::Sender<bool>,
    /// The map, once there is one.
    pub(crate) map: watch::Sender<Option<Arc<CheckedMap>>>,
    /// Cancelled when the cluster is founded. Connections from before are opened again.
    pub(crate) founded: CancellationToken,
    pub(crate) cluster: OnceLock<Cluster>,
    /// The runtimes of the loops beside the first, once they run.
    pub(crate) client_loops: OnceLock<Vec<Handle>>,
}

/// Lines of log and output that the process has lost. All nodes of a process publish the same number.
pub(crate) static LOG_LINES_LOST: AtomicU64 = AtomicU64::new(0);

/// Time limit for the event loop to return a report.
const REPORT_WAIT: Duration = Duration::from_secs(2);

impl Shared {
    /// State of a node that is not founded yet. It has no id yet if it is to join a cluster.
    pub(crate) fn new(config: &Config, node: Option<NodeId>, tls: Option<Arc<NodeTls>>) -> Arc<Self> {
        let metrics = Metrics::new();
        let memory = MemoryBudget::new(config.memory_bytes, config.unread_bytes_max, &config.settings);
        memory.publish(&metrics);
        let client_memory = PortMemory::new(memory.unread_bytes_max, metrics.unread_closed());
        let span = tracing::error_span!("node", id = tracing::field::Empty);
        let shared = Self {
            node: AtomicU64::new(0),
            span,
            level: config.settings.level,
            level_needed: watch::Sender::new(Level::FIRST),
            incarnation: Mutex::default(),
            members: config.members.clone(),
            addresses: PeerAddresses::new(config),
            inbox: Inbox::new(memory.inbox),
            watches: Watches::new(memory.thousandths, &metrics),
            memory,
            stop: Stop::default(),
            closing: CancellationToken::new(),
            closing_last: CancellationToken::new(),
            log_lines_lost: metrics.own_counter(
                "kv_log_lines_lost_total",
                "Lines of the log and of other output that were lost because nobody read them.",
            ),
            audit: Audit::new(
                metrics.own_counter("kv_audit_lines_lost_total", "Lines of the audit log that were lost."),
            ),
            users: KnownUsers::default(),
            metrics,
            client_memory,
            connections_max: config.connections_max,
            http_sites: Sites::of(config),
            client_streams: OpenStreams::default(),
            contacts: PeerContacts::default(),
            starts: DirectoryStarts::default(),
            leaders: KnownLeaders::default(),
            refused_messages: RefusedMessages::default(),
            links: config.links.clone(),
            tls,
            invitations: Invitations::default(),
            denials: LogRateLimit::default(),
            failed_dials: LogRateLimit::default(),
            faults: config.faults.clone(),
            started: clock::now(),
            disk_free_bytes: AtomicU64::new(0),
            unready: watch::Sender::new(Some("the node is starting".to_owned())),
            is_idle: watch::Sender::new(false),
            map: watch::Sender::new(None),
            founded: CancellationToken::new(),
            cluster: OnceLock::new(),
            client_loops: OnceLock::new(),
        };
        if let Some(node) = node {
            shared.set_node(node);
        }
        Arc::new(shared)
    }

    /// The node's id; 0 until the cluster has admitted a node that joins.
    pub(crate) fn node(&self) -> NodeId {
        NodeId(self.node.load(Ordering::Relaxed))
    }

    /// Sets the id that the cluster has given to this node.
    pub(crate) fn set_node(&self, node: NodeId) {
        self.node.store(node.0, Ordering::Relaxed);
        self.span.record("id", node.0);
    }

    /// The span of all log messages of this node. It tells the nodes of one process apart.
    pub(crate) fn span(&self) -> tracing::Span {
        self.span.clone()
    }

    /// Spawns a task that the node can't run without. If it panics, the node stops.
    pub(crate) fn spawn(self: &Arc<Self>, what: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await {
                shared.stop.panicked(what, panic.as_ref());
            }
        });
    }

    /// The loops that serve the connections of clients; none if the first loop does.
    pub(crate) fn client_loops(&self) -> &[Handle] {
        self.client_loops.get().map_or(&[], Vec::as_slice)
    }

    /// Waits until these loops have run all tasks that are ready now.
    pub(crate) async fn until_client_loops_ran(&self) {
        for runtime in self.client_loops() {
            // A task from another thread may overtake the loop's own. One that yields comes after them.
            let _ended = runtime.spawn(tokio::task::yield_now()).await;
        }
    }

    /// The incarnation of the data directory.
    pub(crate) fn incarnation(&self) -> Incarnation {
        *self.incarnation.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the incarnation of the data directory.
    pub(crate) fn set_incarnation(&self, incarnation: Incarnation) {
        *self.incarnation.lock().unwrap_or_else(PoisonError::into_inner) = incarnation;
    }

    /// Notes that the node belongs to a cluster, from now or from an earlier run.
    pub(crate) fn set_cluster(&self, cluster: Cluster) {
        if self.cluster.set(cluster).is_ok() {
            self.founded.cancel();
        }
    }

    /// The cluster's id; zero if it is not founded.
    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.cluster.get().map(|cluster| cluster.id).unwrap_or_default()
    }

    /// The map.
    ///
    /// # Errors
    /// If the cluster is not founded yet.
    pub(crate) fn known_map(&self) -> Result<Arc<CheckedMap>, Error> {
        self.map.borrow().clone().ok_or_else(|| self.not_founded())
    }

    /// A node's addresses for peers: the configured one, and the one in the map.
    pub(crate) fn peer_addresses(&self, peer: NodeId) -> Vec<String> {
        let mut addresses: Vec<_> = self.members.get(&peer).cloned().into_iter().collect();
        if let Some(map) = &*self.map.borrow()
            && let Some(node) = map.node(peer)
        {
            addresses.push(node.peer_address.clone());
        }
        addresses.dedup();
        addresses.retain(|address| !address.is_empty());
        addresses
    }

    /// These addresses, and the one that the node has announced itself.
    pub(crate) fn addresses_to_dial(&self, peer: NodeId) -> Vec<String> {
        let mut addresses = self.peer_addresses(peer);
        addresses.extend(self.addresses.of(peer).filter(|announced| !addresses.contains(announced)));
        addresses
    }

    /// Whether a node may be off without a fault: it is drained, on its way out or known to be dead, or the founding
    /// still waits for it.
    pub(crate) fn may_be_off(&self, node: NodeId) -> bool {
        self.map.borrow().as_ref().is_none_or(|map| !map.map().members.standing(node).takes_replicas())
    }

    /// Says that no peer has connected to this node, and what to do.
    pub(crate) fn not_called(&self) -> String {
        format!(
            "no peer has connected to this node at {}; check that address (--peer or --cluster) and firewalls. `kv node \
             list` shows the peers' reasons",
            self.addresses.own
        )
    }

    /// The version of the map; 0 if there is none yet.
    pub(crate) fn map_version(&self) -> MapVersion {
        self.map.borrow().as_ref().map_or(MapVersion(0), |map| map.map().version)
    }

    /// Number of nodes in the cluster, as far as this one knows.
    pub(crate) fn nodes_known(&self) -> usize {
        self.map.borrow().as_ref().map_or(self.members.len(), |map| map.map().nodes.len())
    }

    /// Waits until the map no longer has a node with this incarnation.
    pub(crate) async fn until_no_member(&self, node: NodeId, incarnation: Incarnation) {
        let is_gone = |map: &CheckedMap| map.node(node).is_none_or(|known| known.incarnation != incarnation);
        let mut maps = self.map.subscribe();
        // The sender lives as long as `self`, so the wait ends only when the condition holds.
        let _closed = maps.wait_for(|map| map.as_deref().is_some_and(is_gone)).await;
    }

    /// Waits until a peer's build of this level is too old.
    pub(crate) async fn until_too_old(&self, level: Level) {
        let mut needed = self.level_needed.subscribe();
        let _closed = needed.wait_for(|needed| *needed > level).await;
    }

    /// The error for a request before the cluster is founded.
    pub(crate) fn not_founded(&self) -> Error {
        let reason = self.unready.borrow().clone().unwrap_or_else(|| "the node is starting".to_owned());
        Error::not_applied(ErrorKind::NoQuorum, reason).with(|detail| detail.retry_after_ms = Some(200))
    }

    /// Publishes a new map and sends it to clients. An invalid map is not published.
    pub(crate) fn publish_map(&self, map: ShardMap) {
        let since = self.map_version();
        let checked = match self.map.borrow().as_ref() {
            Some(last) => last.followed_by(map),
            None => CheckedMap::new(map),
        };
        match checked.map(Arc::new) {
            Ok(map) => {
                self.map.send_replace(Some(Arc::clone(&map)));
                let (changes, whole) = (map_to_wire_since(&map, since), LazyCell::new(|| map_to_wire(map.map())));
                self.client_streams.each(|stream| {
                    stream.push_map(if stream.takes_map_changes() { changes.clone() } else { whole.clone() });
                });
            }
            Err(error) => tracing::error!(%error, "the node's own map is not published"),
        }
    }

    /// Sets why the node is not ready. After a request to stop, that is always the reason.
    pub(crate) fn set_unready(&self, reason: Option<String>) {
        let reason = if self.stop.ending().is_some() { Some("the node stops".to_owned()) } else { reason };
        self.unready.send_if_modified(|current| {
            let changed = *current != reason;
            *current = reason;
            changed
        });
    }

    /// Asks the event loop for the node's status.
    ///
    /// # Errors
    /// If it does not answer within two seconds.
    pub(crate) async fn report(&self) -> Result<Report, Error> {
        let (asked, answered) = oneshot::channel();
        self.inbox.push(Event::Status(asked));
        match tokio::time::timeout(REPORT_WAIT, answered).await {
            Ok(Ok(report)) => Ok(report),
            _ if self.stop.ending().is_some() => Err(stopping()),
            _ => Err(Error::not_applied(ErrorKind::Timeout, "the node is too busy to report its status")),
        }
    }

    /// Free bytes on the disk at the last check.
    pub(crate) fn disk_free(&self) -> u64 {
        self.disk_free_bytes.load(Ordering::Relaxed)
    }
}
