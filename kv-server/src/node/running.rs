//! Runs a node's event loop together with its ports and background tasks, and shuts them down gracefully.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
    time::Duration,
};

use kv_proto::v1;
use tokio::{
    runtime,
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    event_loop::{EventLoop, EventLoopParts, OpenedNode},
    tasks::{contact_list, disk_space, vitals},
};
use crate::{
    admin::{cluster_events, old_tokens, socket},
    api::{grpc, http},
    config::{Config, Listeners, Sites},
    disk::FileGuard,
    net::{
        accept::listener::PortListener,
        port::{Capacity, Port},
    },
    shared::{Shared, run_limits::RunLimits},
};

/// Maximum time that a shutdown waits for lost data files to be restored.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum time that a shutdown waits for the node's leaderships to be transferred.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that a shutdown waits for in-flight calls, including forwarded ones, after the leadership transfer. Any
/// remaining calls are aborted.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval used during shutdown while waiting for other nodes' streams to close or for lost files to be
/// restored.
const STREAMS_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time that a shutdown waits, as its last step, for peer connections to close.
const PEER_CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The configuration and listening sockets from which the event loop's ports and background tasks are started.
pub(super) struct LoopEnvironment {
    pub(super) config: Config,
    pub(super) listeners: Listeners,
}

/// Runs the event loop, the ports and the background tasks on the current thread until the node stops.
pub(super) fn run_loop(
    parts: EventLoopParts,
    node: Option<OpenedNode>,
    environment: LoopEnvironment,
) -> io::Result<()> {
    let shared = Arc::clone(&parts.shared);
    let LoopEnvironment { config, listeners } = environment;
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let serves = async {
        #[cfg(feature = "traces")]
        if let Some(traces) = config.traces.as_deref().map(crate::telemetry::traces::Traces::start).transpose()? {
            shared.traces.get_or_init(|| traces);
        }
        let closed = serve_ports(listeners, &config, &shared)?;
        spawn_tasks(&config, parts.description.join_request(), &shared);
        let node = EventLoop::new(parts, node);
        tokio::select! {
            () = node.run() => {}
            () = shut_down(&shared, &closed) => {}
        }
        Ok(())
    };

    // The event loop is the runtime's main future, because a spawned task would wait behind the tasks of all
    // connections during a flood of requests. The trade-off is that Tokio polls the sockets before each iteration.
    //
    // Shut the runtime down without waiting, even after a panic. Otherwise a blocking task could delay the node's exit.
    let ran = catch_unwind(AssertUnwindSafe(|| runtime.block_on(serves)));
    runtime.shutdown_background();
    ran.unwrap_or_else(|panic| resume_unwind(panic))
}

fn serve_ports(listeners: Listeners, config: &Config, shared: &Arc<Shared>) -> io::Result<ClosedPorts> {
    let capacity = Capacity {
        clients: config.connections_max,
        http: config.http_connections(),
        files: usize::try_from(shared.host.files_max()).unwrap_or(usize::MAX),
    };
    let open = |listener, port: Port| {
        let tls = shared.security.tls.clone();
        PortListener::open(port, listener, port.limits(capacity), &shared.clients.memory, tls, &shared.metrics)
    };
    let peers = open(listeners.peer, Port::Peers)?;
    let clients = open(listeners.client, Port::Clients)?;

    let closed = ClosedPorts::default();
    // Each port's task drops its guard when it exits for any reason, which is what `shut_down` waits for.
    let [peers_open, clients_open, http_data_open] =
        [&closed.peers, &closed.clients, &closed.http_data].map(|closed| closed.clone().drop_guard());

    shared.spawn("the peer port", |shared| async move {
        grpc::serve_peers(peers, shared).await;
        drop(peers_open);
    });
    shared.spawn("the client port", |shared| async move {
        grpc::serve_clients(clients, shared).await;
        drop(clients_open);
    });

    if let Some(listener) = listeners.http {
        let listener = open(listener, Port::Http)?;
        if config.http_connections_max.is_some_and(|wanted| wanted > listener.connections_max()) {
            tracing::warn!(
                connections = listener.connections_max(),
                "the open file limit allows fewer connections than --http-connections-max; raise it (ulimit -n), or \
                 lower --connections-max"
            );
        }
        shared.spawn("the HTTP port", |shared| http::serve(listener, Sites::of(config), shared, http_data_open));
    }
    Ok(closed)
}

/// Spawns the background tasks that run for the lifetime of the node. `own` is this node's join request, which one of
/// the tasks uses when it searches for lost peers.
fn spawn_tasks(config: &Config, own: v1::JoinRequest, shared: &Arc<Shared>) {
    if let Some(tls) = shared.security.tls.clone() {
        shared.spawn("the certificate monitor", |shared| async move { tls.watch_files(&shared.metrics).await });
    }
    let minute =
        Duration::from_micros(config.settings.tick_micros.saturating_mul(config.settings.silence_ticks.max(1)));
    shared.spawn("the rate monitor", vitals::sample_rates);
    shared.spawn("the data growth monitor", |shared| vitals::sample_sizes(shared, minute));
    shared.spawn("the cluster event auditor", cluster_events::record);
    shared.spawn("the task that persists the user table", |shared| async move {
        shared.security.users.persist_changes(&shared.identity, &shared.stop).await;
    });
    shared.spawn("the task that deletes expired tokens", old_tokens::delete_expired);
    shared.spawn("the new-administrator socket", socket::serve);
    shared.spawn("the disk space monitor", |shared| async move {
        disk_space::watch_disk(shared.guard.root(), &shared.inbox, &shared.metrics, &shared.faults).await;
    });
    shared.spawn("the metadata file guard", |shared| shared.files.clone().check_periodically());
    shared.spawn("the task that persists the shard map", |shared| async move {
        shared.view.persist_changes(&shared.identity, &shared.stop).await;
    });
    shared.spawn("the task that persists the limits", |shared| {
        RunLimits::persist_changes(shared.limits.subscribe(), shared.files.clone())
    });
    shared.spawn("the search for lost peers", |shared| {
        contact_list::find_lost_peers(shared, config.seed_addresses(), own)
    });
}

/// Tokens that are each cancelled once the corresponding port and all its connections have closed.
#[derive(Default)]
struct ClosedPorts {
    clients: CancellationToken,
    peers: CancellationToken,
    /// Cancelled once the HTTP port has finished its last key-value API request. The port itself stays open for health
    /// checks.
    http_data: CancellationToken,
}

/// Waits until no data files are missing or truncated. This inspects the WAL segments directly instead of relying on
/// the periodic file check, because a tool like logrotate can truncate the files and restart the service before that
/// check runs.
async fn until_repaired(guard: &Arc<FileGuard>) {
    loop {
        let guard = Arc::clone(guard);
        if !spawn_blocking(move || guard.has_truncated_segment() || guard.has_missing_files()).await.unwrap_or(false) {
            return;
        }
        sleep(STREAMS_POLL_INTERVAL).await;
    }
}

/// Waits for a stop request and then shuts the node down gracefully: transfers its leaderships, finishes accepted
/// requests, and closes connections.
async fn shut_down(shared: &Shared, closed: &ClosedPorts) {
    shared.stop.requested().await;
    if shared.stop.is_abrupt() {
        // On an abrupt stop, the event loop exits on its own, without a graceful shutdown.
        return std::future::pending().await;
    }

    if shared.identity.cluster().is_some() {
        tracing::info!("transferring leaderships and shutting down");
    } else {
        tracing::info!("the node is shutting down; its cluster is not bootstrapped yet, or has not admitted it");
    }

    // Repairing a truncated segment requires the node's in-memory state and its peers, and the node could not restart
    // without the repair.
    let _or_it_fails_below = timeout(REPAIR_TIMEOUT, until_repaired(&shared.guard)).await;

    // Keep the ports open during the leadership transfer, which needs the peers. Clients are still served in the
    // meantime.
    shared.inbox.transfer_leadership();
    if timeout(LEADER_TRANSFER_TIMEOUT, shared.lifecycle.until_idle()).await.is_err() {
        tracing::warn!("not all leaderships could be transferred in time");
    }

    // Signal clients to send further requests to other nodes.
    shared.lifecycle.closing.cancel();
    let calls_ended = async {
        closed.clients.cancelled().await;
        closed.http_data.cancelled().await;
        // With TLS, other nodes forward calls through the peer port.
        while shared.clients.streams.all().iter().any(|stream| stream.is_from_node() && !stream.is_closed()) {
            sleep(STREAMS_POLL_INTERVAL).await;
        }
    };
    if timeout(DRAIN_TIMEOUT, calls_ended).await.is_err() {
        tracing::warn!("aborting calls that did not finish in time");
    }

    // Flush queued responses before closing their streams. Peer connections are closed last, since open calls may need
    // them.
    for stream in shared.clients.streams.all() {
        stream.flush();
        stream.close(None);
    }
    shared.lifecycle.closing_last.cancel();
    // Any clients that are still connected are disconnected when the process exits.
    let _closed = timeout(PEER_CLOSE_TIMEOUT, closed.peers.cancelled()).await;
    #[cfg(feature = "traces")]
    if let Some(traces) = shared.traces.get() {
        traces.finish().await;
    }
}
