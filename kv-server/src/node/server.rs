//! Runs one node, with its threads and listening ports, from startup to exit.
//!
//! Errors in the configuration or the data directory are detected before the node writes anything or serves requests. A
//! running node stops in one of three ways. A graceful shutdown transfers its leaderships and completes the requests it
//! accepted. A kill stops its threads immediately, without flushing. A failure stops it like a kill, and reports the
//! reason.

use std::{
    collections::BTreeMap,
    fmt, io,
    net::SocketAddr,
    sync::{Arc, Mutex, atomic::AtomicU64, mpsc},
    thread::JoinHandle,
    time::Duration,
};

use futures_util::{Stream, StreamExt};
use kv_client::transport::{host_of, names};
use kv_common::{mounts::missing_mount, text::shown_path};
use kv_core::{
    bootstrap::IDENTITY_PATH,
    checkpoint::newest_checkpoints,
    cluster_settings::{LOG_LEVELS, Setting},
    log::{Log, LogError, record::Recovered},
    node::{self, Node, OpenError, OpenLogError, OpenParams},
    shard_map::NodeDescription,
    state::record::Footer,
    types::{NodeId, ReplicaId},
    users::load_users,
};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;

use super::{event_loop::description::OwnDescription, last_run, run_history::RunHistory, running::LoopEnvironment};
use crate::{
    config::{Config, Listeners, resolve_peers},
    disk::{DataDirectory, GuardedFiles, GuardedLog, KeyIndex, exists, honor_lease_promises},
    net::tls::NodeTls,
    node::{
        entry::{ClusterEntry, known_cluster::Membership},
        event_loop::{EventLoopParts, OpenNode, OpenedNode},
        loop_thread::{LoopThread, OpenAtStart, spawn_failure},
        threads::{checkpoint_jobs, checkpoint_thread, log_thread},
    },
    shared::{Shared, host::HostSlot, run_limits::RunLimits, security::Security},
    support::{
        clock,
        locks::lock,
        stop::{Ending, Failure, Trouble},
    },
    telemetry::{audit::Writer, metrics::LOG_LINES_LOST},
};

/// How often [`Server::init`] repeats its request.
const INIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The addresses that a server listens on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The address on which the server accepts connections from other nodes.
    pub peer: SocketAddr,
    /// The address on which the server accepts client connections.
    pub client: SocketAddr,
    /// The HTTP address for health checks and metrics, if one is configured.
    pub http: Option<SocketAddr>,
}

/// A handle to a running node. Dropping the handle kills the node.
pub struct Server {
    shared: Arc<Shared>,
    addresses: Addresses,
    ended: watch::Receiver<bool>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server")
            .field("node", &self.shared.identity.node())
            .field("addresses", &self.addresses)
            .finish()
    }
}

impl Server {
    /// Binds the ports and starts the node. The node serves requests once its shards have leaders. A new cluster also
    /// needs one call of [`Server::init`].
    ///
    /// # Errors
    /// Fails if the configuration is invalid, an address can't be bound, or the data directory can't be used.
    pub fn start(config: Config) -> Result<Self, Failure> {
        config.check()?;
        let listeners = Listeners::bind(&config)?;
        Self::start_with(config, listeners)
    }

    /// Starts the node on listeners that are already bound.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or the data directory can't be used.
    pub fn start_with(config: Config, listeners: Listeners) -> Result<Self, Failure> {
        Self::start_in(HostSlot::new(1), config, listeners)
    }

    /// Makes the checks of a start that change nothing on disk, and returns the node's loaded TLS files.
    pub(super) fn check_before_writing(config: &Config) -> Result<Option<Arc<NodeTls>>, Failure> {
        config.check()?;
        let tls = config.tls.as_ref().map(|tls| NodeTls::open(tls, host_of(config.own_address().unwrap_or_default())));
        let tls = tls.transpose().map_err(|reason| Failure::new(Trouble::Configuration, reason))?;

        if !exists(&config.data.join(IDENTITY_PATH))?
            && let Some(missing) = missing_mount(&config.data)
        {
            let message =
                format!("{} holds no node, and {missing}; mount it, or remove that entry", shown_path(&config.data));
            return Err(Failure::new(Trouble::Disk, message));
        }
        Ok(tls)
    }

    /// Starts the node on listeners that are already bound, in the given slot of a process that may run several nodes.
    pub(super) fn start_in(host: HostSlot<Shared>, mut config: Config, listeners: Listeners) -> Result<Self, Failure> {
        let tls = Self::check_before_writing(&config)?;
        let addresses = addresses(&listeners).map_err(|error| Failure::new(Trouble::Address, error.to_string()))?;

        // The directory is locked before anything reads it, and stays locked until the last thread exits.
        let mut directory = open_directory(&mut config)?;
        honor_lease_promises(directory.root(), &mut config.settings)?;
        let known = directory.identity().map(|identity| identity.node).filter(|node| *node != NodeId(0));
        let node = known.or(config.join.is_empty().then_some(config.node));
        let shared = Shared::new(&config, directory.root().clone(), node, tls, host)?;
        directory.guard_with(shared.files.at_start());
        if let Some(advice) = config.loopback_advice(addresses.peer, addresses.client) {
            shared.view.addresses.loopback_advice.get_or_init(|| advice);
        }
        let audit = init_security(&config, &directory, &shared.security)?;

        let data = directory.path().to_owned();
        let directory_lock = directory.lock();
        let last_limits = RunLimits::load(&mut directory.files());
        let (log, recovered) = open_log(&directory, last_limits, &shared)?;
        let mut files = GuardedFiles::checkpoints(&shared.guard, shared.host.files_max())?;
        let (footers, compaction_bytes) = newest_checkpoints(&mut files)?;
        let store = KeyIndex::open(
            files.inventory(),
            shared.memory.index_bytes as u64,
            shared.host.files_max(),
            &shared.metrics,
        );

        let description = describe(&config, &addresses, shared.security.tls.as_deref());
        if let Some(tls) = &shared.security.tls {
            tls.serve_clients_at(host_of(&description.client_address));
        }

        // This must come after `open_log`: `ClusterEntry::begin` may write the identity file, and a directory with an
        // identity but no WAL is considered corrupt.
        let entry = ClusterEntry::begin(&config, directory, u128::from_le_bytes(random()?), &shared, &description)?;

        let (batches, batches_in) = mpsc::channel();
        let (jobs, jobs_in) = checkpoint_jobs::channel();
        let open = node_opener(recovered, footers, &shared, store.clone().with_faults(config.faults.clone()))?;
        // If the node already belongs to a cluster, open it now, so that errors in its data surface before anything
        // runs.
        let (open_now, open): (OpenAtStart, _) = match entry.membership()? {
            Some(membership) => {
                membership.check_host(&shared, &data)?;
                (Box::new(move || open(membership).map(Some)), None)
            }
            None => (Box::new(|| Ok(None)), Some(open)),
        };
        let loop_thread = LoopThread::open(format!("loop-{}", shared.identity.node()), open_now)?;

        let parts = EventLoopParts {
            shared: Arc::clone(&shared),
            entry,
            open,
            batches,
            jobs,
            index: store.clone(),
            tick: Duration::from_micros(config.settings.tick_micros),
            description: OwnDescription::new(description, &config),
            headroom_inputs: last_run::headroom_inputs(last_limits, &config, compaction_bytes),
        };

        let inbox = Arc::clone(&shared.inbox);
        let stop = Arc::clone(&shared.stop);
        let guard = Arc::clone(&shared.guard);
        let disks = checkpoint_thread::Disks {
            files,
            guard: Arc::clone(&guard),
            index: store.clone(),
            compresses: config.compression,
        };
        let workers = log_thread::start(log, batches_in, Arc::clone(&shared)).and_then(|log| {
            Ok([log, checkpoint_thread::start(disks, jobs_in, &shared.identity, &shared.metrics, inbox, stop)?])
        });
        let workers = match workers {
            Ok(workers) => workers,
            Err(error) => {
                loop_thread.abandon();
                return Err(spawn_failure(error));
            }
        };

        let history = RunHistory::begin(guard.root(), clock::seconds(), &shared.vitals.disruptions);
        let stop = Arc::clone(&shared.stop);
        let (ended, has_ended) = watch::channel(false);
        let thread = loop_thread.run(parts, LoopEnvironment { config, listeners }, move || {
            // The event loop has dropped its channel senders, which makes the other threads exit.
            guard.stop_waiting();
            for worker in workers {
                // Any panic in these threads was already caught and reported.
                let _joined = worker.join();
            }
            store.close();
            drop(audit);
            guard.report_at_shutdown();
            history.end(stop.ending());
            // Nothing writes to the directory after this point.
            guard.close();
            drop(directory_lock);
            ended.send_replace(true);
        });
        shared.host.register(&shared);
        Ok(Self { shared, addresses, ended: has_ended, thread: Mutex::new(Some(thread)) })
    }

    /// Returns the process-wide counter of log lines that the application's logger dropped. Every node in the process
    /// exports it as a metric.
    #[must_use]
    pub fn log_lines_lost() -> &'static AtomicU64 {
        &LOG_LINES_LOST
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Returns the node's id, or `None` if the node is joining a cluster and has not been admitted yet.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        Some(self.shared.identity.node()).filter(|node| *node != NodeId(0))
    }

    /// Returns whether authentication is enabled, as far as this node knows.
    #[must_use]
    pub fn has_users(&self) -> bool {
        self.shared.security.users.is_auth_enabled()
    }

    /// Returns the addresses that the server listens on.
    #[must_use]
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Returns the reason the server is not ready, or `None` if it is serving requests.
    #[must_use]
    pub fn unready(&self) -> Option<String> {
        self.shared.lifecycle.unready()
    }

    /// Creates a new cluster, as `kv init` does, and waits until this node belongs to it. Call it on any one of the
    /// initial nodes; it waits until all of them run. It changes nothing if the cluster exists.
    ///
    /// Call it when your application is installed, and not at every start. Otherwise, nodes that have lost their
    /// directories would serve a new, empty cluster.
    ///
    /// # Errors
    /// Fails if the node stops, or if the first initial node's directory is replaced during the call.
    pub async fn init(&self) -> Result<(), Failure> {
        let mut token = None;
        while self.shared.identity.cluster().is_none() {
            match self.ending() {
                Some(Ending::Failed(failure)) => return Err(failure),
                Some(_) => return Err(Failure::new(Trouble::Internal, "the node stopped before it had a cluster")),
                None => {}
            }
            if let Some(current) = self.shared.inbox.init(token).await
                && *token.get_or_insert(current) != current
            {
                let message =
                    "the first initial node's directory was replaced meanwhile; check it, and call `init` again";
                return Err(Failure::new(Trouble::DataDirectory, message));
            }
            tokio::time::sleep(INIT_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the server is ready to serve requests or has stopped.
    pub async fn ready(&self) {
        let mut unready = self.shared.lifecycle.subscribe();
        let mut ended = self.ended.clone();
        tokio::select! {
            _ = unready.wait_for(Option::is_none) => {}
            _ = ended.wait_for(|ended| *ended) => {}
        }
    }

    /// Reloads the TLS certificate files immediately, and returns whether they changed. The node also reloads them
    /// automatically every second. Open connections are not affected.
    ///
    /// # Errors
    /// Fails if the files can't be used, in which case the node keeps its previous certificates.
    pub fn reload_certificates(&self) -> Result<bool, Failure> {
        let reloaded = self.shared.security.tls.as_ref().map_or(Ok(false), |tls| tls.reload());
        reloaded.map_err(|reason| Failure::new(Trouble::Configuration, reason))
    }

    /// Returns a stream of the cluster's `log-level` setting, which yields the current value and then yields again
    /// whenever any setting changes. An item is `None` if the setting is unset. The application owns the logger, so it
    /// must apply the level itself.
    pub fn log_levels(&self) -> impl Stream<Item = Option<&'static str>> + Send + Unpin + use<> {
        let levels = WatchStream::new(self.shared.settings.subscribe());
        levels.map(|settings| LOG_LEVELS.get(settings.get(Setting::LogLevel)? as usize).copied())
    }

    /// Returns the reason the server stopped or is stopping, or `None` if it is running normally.
    #[must_use]
    pub fn ending(&self) -> Option<Ending> {
        self.shared.stop.ending()
    }

    /// Checks whether the node's event loop still responds.
    pub async fn is_responsive(&self) -> bool {
        self.shared.inbox.report(&self.shared.stop).await.is_ok()
    }

    /// Permanently marks the node as not ready while it keeps serving requests, so that load balancers remove it before
    /// it shuts down.
    pub fn announce_shutdown(&self) {
        self.shared.lifecycle.announce_stop();
    }

    /// Starts a graceful shutdown: the node transfers its leaderships, completes the requests it accepted, and stops.
    /// From now on it reports that it is not ready. Returns immediately; use [`Server::ended`] to wait for completion.
    pub fn shutdown(&self) {
        self.shared.stop.request(Ending::Shutdown);
        // Once a stop is requested, the reason becomes "the node is shutting down" regardless of the argument.
        self.shared.lifecycle.set_unready(None);
    }

    /// Stops the node's threads immediately, without flushing, and waits for them to exit.
    pub fn kill(&self) {
        self.shared.stop.request(Ending::Kill);
        let thread = lock(&self.thread).take();
        if let Some(thread) = thread {
            // Any panic in the event loop was already reported.
            let _joined = thread.join();
        }
    }

    /// Waits until all of the node's threads have exited, and returns the reason the node stopped.
    pub async fn ended(&self) -> Ending {
        let mut ended = self.ended.clone();
        // An error means that the thread is gone, so the node has stopped in that case too.
        let _gone = ended.wait_for(|ended| *ended).await;
        self.shared.stop.ending().unwrap_or(Ending::Kill)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Starts enforcing the user table stored on disk and opens the audit log. Runs before any port serves requests.
fn init_security(config: &Config, directory: &DataDirectory, security: &Security) -> Result<Option<Writer>, Failure> {
    if let Some(users) = load_users(&mut directory.files())?.map(Arc::new) {
        security.enforce(Arc::clone(&users))?;
        // Store the table again: the previous process may have exited before the file's directory entry was synced.
        security.users.store(users);
    }
    let Some(log) = &config.audit_log else { return Ok(None) };
    security.audit.open(log).map(Some).map_err(|error| {
        let file = log.file.clone().unwrap_or_default();
        Failure::new(Trouble::Configuration, format!("the audit log {} can't be used: {error}", shown_path(file)))
    })
}

/// Returns a closure that opens the node from its recovered WAL and checkpoints. Call the closure once the node's
/// cluster membership is known.
fn node_opener(
    recovered: Recovered,
    footers: BTreeMap<ReplicaId, Footer>,
    shared: &Arc<Shared>,
    store: KeyIndex,
) -> Result<OpenNode, Failure> {
    let seed = u64::from_le_bytes(random()?);
    let run = u64::from_le_bytes(random()?);
    let settings = shared.memory.settings.clone();
    let tables = shared.security.users.subscribe();
    Ok(Box::new(move |membership: Membership| {
        let cluster = membership.cluster();
        let Membership { node: id, record, map, .. } = membership;
        let now = clock::now();
        let users = tables.borrow().clone();
        let opening = OpenParams { node: id, record, map, users, recovered, footers, settings, seed, run, now };
        let mut outputs = Vec::new();
        let node = Node::open(opening, Box::new(store), &mut outputs).map_err(open_failure)?;
        Ok(OpenedNode { node, outputs, id, cluster })
    }))
}

/// Opens and validates the data directory. If `--peers` is set, also updates `config` to either bootstrap or join a
/// cluster, depending on whether the directory already belongs to one.
fn open_directory(config: &mut Config) -> Result<DataDirectory, Failure> {
    let mut directory = DataDirectory::open_to_serve(&config.data, config.node, config.members.is_empty())?;
    // A mistyped address may have caused an initial member to send a join request.
    if config.peer_address.as_ref().is_some_and(|own| config.peers.contains(own)) {
        directory.forget_unanswered_join();
    }

    let stored = directory.identity().and_then(|identity| identity.record.as_ref()).map(|record| record.cluster_id());
    let path = shown_path(directory.path());
    let refuse = |message| Err(Failure::new(Trouble::DataDirectory, message));
    match (config.cluster_id, stored) {
        (Some(wanted), Some(stored)) if wanted != stored => {
            return refuse(format!(
                "{path} belongs to cluster {stored}, not to {wanted}; correct --cluster-id or --data"
            ));
        }
        (Some(wanted), None) if !config.members.is_empty() => {
            return refuse(format!(
                "{path} is empty; to add it to cluster {wanted}, use --peers or --join. If the node has run before, \
                 mount its disk or put the directory back instead"
            ));
        }
        _ => {}
    }

    if !config.peers.is_empty() {
        resolve_peers(config, stored.is_none());
    }
    Ok(directory)
}

fn open_log(
    directory: &DataDirectory,
    last_limits: Option<RunLimits>,
    shared: &Shared,
) -> Result<(Log<GuardedLog>, Recovered), Failure> {
    let disk = || GuardedLog::open(&shared.guard);
    let has_checkpoints = directory.has_checkpoints()?;
    let settings = last_run::log_settings(last_limits, shared);
    node::open_log(disk, settings, directory.identity().is_some(), has_checkpoints).map_err(|error| {
        let place = match &error {
            OpenLogError::Log(LogError::TooLarge { bytes }) => return last_run::budget_too_small(*bytes, shared),
            OpenLogError::Log(_) => directory.join("log"),
            OpenLogError::WithoutIdentity { .. } => directory.path().to_owned(),
        };
        let failure = Failure::from(error);
        Failure { message: format!("{}: {failure}", shown_path(place)), ..failure }
    })
}

fn open_failure(error: OpenError) -> Failure {
    match error {
        OpenError::Corrupt { .. } => Failure::damaged(format!("{error}. Nothing was changed")),
        OpenError::NotMember => Failure::new(Trouble::DataDirectory, error.to_string()),
    }
}

fn random<const N: usize>() -> Result<[u8; N], Failure> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| {
        Failure::new(Trouble::Internal, format!("can't get random numbers from the system: {error}"))
    })?;
    Ok(bytes)
}

fn addresses(listeners: &Listeners) -> io::Result<Addresses> {
    Ok(Addresses {
        peer: listeners.peer.local_addr()?,
        client: listeners.client.local_addr()?,
        http: listeners.http.as_ref().map(std::net::TcpListener::local_addr).transpose()?,
    })
}

/// Builds the description that the node advertises to the cluster: its addresses, zone and weight.
fn describe(config: &Config, addresses: &Addresses, tls: Option<&NodeTls>) -> NodeDescription {
    let is_uncertified = |address: &str| tls.is_some_and(|tls| !names(&tls.keys().own, host_of(address)));
    let peer_address = config.own_address().unwrap_or_default().to_owned();
    let client_address = config.client_address.clone().unwrap_or_else(|| {
        let client = addresses.client;
        match (peer_address.rsplit_once(':'), config.client_listen.rsplit_once(':')) {
            // Clients can't connect to a wildcard address, so advertise the host that peers use.
            (Some((host, _)), _) if client.ip().is_unspecified() => format!("{host}:{}", client.port()),
            // Clients verify the certificate against this host, so keep the configured name instead of its IP address.
            (_, Some((host, _))) if is_uncertified(&client.to_string()) => {
                format!("{host}:{}", client.port())
            }
            _ => client.to_string(),
        }
    });
    NodeDescription {
        node: config.node,
        incarnation: Default::default(),
        peer_address,
        client_address,
        zone: config.zone.clone(),
        weight: config.weight,
    }
}
