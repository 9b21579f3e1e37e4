//! Runs the event loop with the ports and the tasks of a node, and shuts them down in order.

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
    admin::{cluster_events, socket},
    api::{grpc, http},
    config::{Config, Listeners, Sites},
    disk::FileGuard,
    net::{
        accept::listener::PortListener,
        port::{Capacity, Port},
    },
    shared::{Shared, run_limits::RunLimits},
};

/// How long a shutdown waits for the repair of lost files.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(4);
/// How long it waits until the leaderships are transferred.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it then waits for open calls, including those that it has forwarded. After that they are aborted.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two looks at the streams of other nodes meanwhile.
const STREAMS_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long it waits in the end for connections of peers to close.
const PEER_CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The ports and tasks around the event loop, as the configuration has them.
pub(super) struct LoopEnvironment {
    pub(super) config: Config,
    pub(super) listeners: Listeners,
}

/// Runs the event loop until the node ends.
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

    // The runtime is shut down without waiting, after a panic too. Otherwise a blocking task could delay the node's
    // end.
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
    // A port's task drops its guard when it ends, in whatever way. `shut_down` waits for that.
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

/// Starts the tasks that run as long as the node. `own` is the request with which it would join its cluster.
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

/// Each is cancelled when its port and all connections of it are closed.
#[derive(Default)]
struct ClosedPorts {
    clients: CancellationToken,
    peers: CancellationToken,
    /// The HTTP port stays open for health checks. This is cancelled when it has answered its last request for data.
    http_data: CancellationToken,
}

/// Log rotation truncates files and restarts the service in one go, before any regular check has seen that.
async fn until_repaired(guard: &Arc<FileGuard>) {
    loop {
        let guard = Arc::clone(guard);
        if !spawn_blocking(move || guard.has_truncated_segment() || guard.has_missing_files()).await.unwrap_or(false) {
            return;
        }
        sleep(STREAMS_POLL_INTERVAL).await;
    }
}

/// Shuts the node down in order: transfers leaderships, answers accepted requests, closes connections.
async fn shut_down(shared: &Shared, closed: &ClosedPorts) {
    shared.stop.requested().await;
    if shared.stop.is_abrupt() {
        // The event loop ends by itself, without a shutdown.
        return std::future::pending().await;
    }

    if shared.identity.cluster().is_some() {
        tracing::info!("transferring leaderships and shutting down");
    } else {
        tracing::info!("the node is shutting down; its cluster is not bootstrapped yet, or has not admitted it");
    }

    // The repair of a shortened segment needs the node's memory and its peers, and no start would succeed without it.
    let _or_it_fails_below = timeout(REPAIR_TIMEOUT, until_repaired(&shared.guard)).await;

    // The ports stay open during the hand-over, which needs the peers, and clients still get answers meanwhile.
    shared.inbox.transfer_leadership();
    if timeout(LEADER_TRANSFER_TIMEOUT, shared.lifecycle.until_idle()).await.is_err() {
        tracing::warn!("not all leaderships could be transferred in time");
    }

    // Tells clients to send further requests to other nodes.
    shared.lifecycle.closing.cancel();
    let calls_ended = async {
        closed.clients.cancelled().await;
        closed.http_data.cancelled().await;
        // With TLS, other nodes pass calls on at the port for peers.
        while shared.clients.streams.any_from_node() {
            sleep(STREAMS_POLL_INTERVAL).await;
        }
    };
    if timeout(DRAIN_TIMEOUT, calls_ended).await.is_err() {
        tracing::warn!("aborting calls that did not finish in time");
    }

    // Answers that are still queued leave before their streams close. The connections of peers go last, since open
    // calls may need them.
    shared.clients.streams.for_each(|sink| {
        sink.flush();
        sink.close(None);
    });
    shared.lifecycle.closing_last.cancel();
    // Clients that are still connected lose their connection when the process ends.
    let _closed = timeout(PEER_CLOSE_TIMEOUT, closed.peers.cancelled()).await;
    #[cfg(feature = "traces")]
    if let Some(traces) = shared.traces.get() {
        traces.finish().await;
    }
}
