//! Runs the event loops with the ports and the tasks of a node, and shuts them down in order.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
    time::Duration,
};

use kv_proto::v1;
use tokio::{
    runtime,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    event_loop::{EventLoop, EventLoopParts},
    tasks::{contact_list, disk_space},
    threads::client_loops::ClientLoops,
};
use crate::{
    admin::{cluster_events, socket},
    api::{grpc, http},
    config::Listeners,
    net::port::Port,
    shared::{Shared, newest_map, users},
};

/// How long a shutdown waits until the leaderships are transferred.
const HAND_OVER_WAIT: Duration = Duration::from_secs(5);
/// How long it then waits for open calls, including those that it has forwarded. After that they are aborted.
const CALLS_WAIT: Duration = Duration::from_secs(5);
/// Pause between two looks at the streams of other nodes meanwhile.
const STREAMS_PAUSE: Duration = Duration::from_millis(10);
/// How long it waits in the end for connections of peers to close.
const CLOSE_WAIT: Duration = Duration::from_millis(200);

/// Runs so many event loops until the node ends.
pub(crate) fn run_loops(
    parts: EventLoopParts,
    listeners: Listeners,
    loops: usize,
    data: std::path::PathBuf,
    (contacts, own): (Vec<String>, v1::JoinRequest),
    shared: &Arc<Shared>,
) -> io::Result<()> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let mut client_loops = ClientLoops::default();
    let serves = async {
        client_loops.start(loops - 1, runtime.handle(), shared)?;
        let open = |listener, port: Port| {
            port.open(listener, &shared.client_memory, shared.connections_max, shared.tls.clone(), &shared.metrics)
        };
        let (peers, clients) = (open(listeners.peer, Port::Peers)?, open(listeners.client, Port::Clients)?);
        let clients = clients.on_loops(shared.client_loops());
        let closed = ClosedPorts::default();
        shared.spawn("the port for peers", {
            let (serves, is_open) = (grpc::serve_peers(peers, Arc::clone(shared)), closed.peers.clone().drop_guard());
            async move {
                serves.await;
                drop(is_open);
            }
        });
        shared.spawn("the port for clients", {
            let (serves, is_open) =
                (grpc::serve_clients(clients, Arc::clone(shared)), closed.clients.clone().drop_guard());
            async move {
                serves.await;
                drop(is_open);
            }
        });
        match (listeners.http, closed.http_data.clone().drop_guard()) {
            (Some(listener), is_open) => {
                shared.spawn("the HTTP port", http::serve(open(listener, Port::Http)?, Arc::clone(shared), is_open));
            }
            (None, is_open) => drop(is_open),
        }
        if let Some(tls) = shared.tls.clone() {
            let own = Arc::clone(shared);
            shared.spawn("the monitor of certificates", async move { tls.follow_files(&own.metrics).await });
        }
        shared.spawn("the audit of events", cluster_events::record(Arc::clone(shared)));
        shared.spawn("the copy of the users on the disk", users::keep_stored(Arc::clone(shared)));
        shared.spawn("the socket for a new administrator", socket::serve(data.clone(), Arc::clone(shared)));
        shared.spawn("the monitor of disk space", disk_space::watch_disk(data, Arc::clone(shared)));
        shared.spawn("the copy of the map on the disk", newest_map::keep_stored(Arc::clone(shared)));
        let finds = contact_list::find_lost_peers(Arc::clone(shared), contacts, own);
        shared.spawn("the search for lost peers", finds);
        let node = EventLoop::new(parts);
        tokio::select! {
            () = node.run() => {}
            () = shut_down(shared, &closed) => {}
        }
        Ok(())
    };
    let ran = catch_unwind(AssertUnwindSafe(|| runtime.block_on(serves)));
    client_loops.end_with(runtime);
    ran.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Each is cancelled when its port and all connections of it are closed.
#[derive(Default)]
struct ClosedPorts {
    clients: CancellationToken,
    peers: CancellationToken,
    /// The HTTP port stays open for health checks. This is cancelled when it has answered its last request for data.
    http_data: CancellationToken,
}

/// Shuts the node down in order: transfers leaderships, answers accepted requests, closes connections.
async fn shut_down(shared: &Shared, closed: &ClosedPorts) {
    shared.stop.requested().await;
    if shared.stop.is_abrupt() {
        // The event loop ends by itself, without a shutdown.
        return std::future::pending().await;
    }
    if shared.cluster.get().is_some() {
        tracing::info!("the node hands its leaderships over and stops");
    } else {
        tracing::info!("the node stops; its cluster is not founded yet, or has not admitted it");
    }
    // The next tick may report the state from before the transfer.
    shared.is_idle.send_replace(false);
    let mut is_idle = shared.is_idle.subscribe();
    if timeout(HAND_OVER_WAIT, is_idle.wait_for(|is_idle| *is_idle)).await.is_err() {
        tracing::warn!("not all leaderships could be handed over in time");
    }
    // Tells clients to send further requests to other nodes.
    shared.closing.cancel();
    let calls_ended = async {
        closed.clients.cancelled().await;
        closed.http_data.cancelled().await;
        // With TLS, other nodes pass calls on at the port for peers.
        while shared.client_streams.any_from_node() {
            sleep(STREAMS_PAUSE).await;
        }
    };
    if timeout(CALLS_WAIT, calls_ended).await.is_err() {
        tracing::warn!("calls that did not end in time are aborted");
    }
    shared.client_streams.each(|sink| {
        sink.flush();
        sink.close(None);
    });
    shared.closing_last.cancel();
    // Clients that are still connected lose their connection when the process ends.
    let _closed = timeout(CLOSE_WAIT, closed.peers.cancelled()).await;
}
