//! Proxies in front of the nodes' client and HTTP ports. They can hold back the traffic of one copy of the application,
//! or the calls that one node forwards to other nodes.
//!
//! Giving each copy its own proxy addresses would not isolate it, because a client that gets no response falls back to
//! the address that the node advertises. Instead, all copies share the same proxies, the nodes advertise the proxy
//! addresses, and a proxy queries the kernel to find which process owns each connection.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::spawn_blocking,
    time::sleep,
};

use crate::chaos::application::processes::has_connection;

/// Maximum number of bytes forwarded at a time. This is also all that a proxy buffers in each direction of a
/// connection.
const PIECE_BYTES: usize = 32 * 1024;
/// How long the proxy waits after it forwards the first chunk of a connection that was stalled. By then the sender has
/// usually closed the connection. Without this gap, the request and the close would arrive together, and the receiver
/// would discard the request.
const RELEASE_GAP: Duration = Duration::from_millis(200);

/// How a proxy fault affects the connections of an application copy or a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// All traffic is held back, and is delivered when the fault ends, as after a network partition.
    Partitioned,
    /// Requests are delivered, but responses are lost. A connection hangs as soon as a response arrives, and is closed
    /// when the fault ends.
    AnswersLost,
    /// Traffic on existing connections is held back until the fault ends, as with `Partitioned`. Connections that are
    /// opened during the fault are not affected.
    Stall,
}

/// An active fault in the client proxies, which affects the connections of one process tree.
#[derive(Debug)]
pub(crate) struct Fault {
    /// Id of the process that the fault targets. The fault affects the connections of this process and of its
    /// descendants.
    keeper: u32,
    effect: Effect,
    /// Number of times that this fault held back a chunk of data.
    held: AtomicU64,
}

/// The fault-injecting proxies in front of all nodes' client and HTTP ports.
#[derive(Debug, Default)]
pub(crate) struct ClientProxies {
    /// The listen address of each proxy, keyed by the node address that it forwards to.
    addresses: BTreeMap<SocketAddr, SocketAddr>,
    faults: watch::Sender<Vec<Arc<Fault>>>,
}

impl ClientProxies {
    /// Starts a proxy that forwards to `target`. Must be called from within a Tokio runtime.
    pub(crate) fn add(&mut self, target: SocketAddr) -> io::Result<()> {
        let listener = std::net::TcpListener::bind(("127.0.0.1", 0))?;
        listener.set_nonblocking(true)?;
        self.addresses.insert(target, listener.local_addr()?);

        let listener = TcpListener::from_std(listener)?;
        let faults = self.faults.subscribe();
        tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((client, _)) => drop(tokio::spawn(proxy_connection(client, target, faults.clone()))),
                    Err(_) => sleep(Duration::from_millis(10)).await,
                }
            }
        });
        Ok(())
    }

    /// Returns the address of the proxy that forwards to `target`, if there is one.
    pub(crate) fn proxy_for(&self, target: SocketAddr) -> Option<SocketAddr> {
        self.addresses.get(&target).copied()
    }

    /// Starts injecting `effect` into the connections of the process with id `keeper` and of its descendants.
    pub(crate) fn begin(&self, keeper: u32, effect: Effect) -> Arc<Fault> {
        let fault = Arc::new(Fault { keeper, effect, held: AtomicU64::new(0) });
        self.faults.send_modify(|faults| faults.push(Arc::clone(&fault)));
        fault
    }

    /// Removes a fault, and returns the number of times that it held back data.
    pub(crate) fn end(&self, fault: &Arc<Fault>) -> u64 {
        self.faults.send_modify(|faults| faults.retain(|other| !Arc::ptr_eq(other, fault)));
        fault.held.load(Ordering::Relaxed)
    }
}

/// The state of one client connection that goes through a proxy.
struct Connection {
    client: SocketAddr,
    proxy: SocketAddr,
    faults: watch::Receiver<Vec<Arc<Fault>>>,
    /// The faults that were active when the connection was opened.
    earlier_faults: Vec<Arc<Fault>>,
    /// A cache that maps a process id to whether that process or one of its descendants owns this connection. Finding
    /// the owner takes milliseconds, so it is only done when a fault needs it.
    owners: Mutex<BTreeMap<u32, bool>>,
}

/// Forwards data between `client` and `target` until either side closes the connection.
async fn proxy_connection(
    mut client: TcpStream,
    target: SocketAddr,
    faults: watch::Receiver<Vec<Arc<Fault>>>,
) -> io::Result<()> {
    let mut node = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;

    let earlier_faults = faults.borrow().clone();
    let connection = Connection {
        client: client.peer_addr()?,
        proxy: client.local_addr()?,
        faults,
        earlier_faults,
        owners: Mutex::default(),
    };
    let (from_client, to_client) = client.split();
    let (from_node, to_node) = node.split();
    tokio::select! {
        ended = connection.forward(from_client, to_node, &[Effect::Partitioned, Effect::Stall]) => ended,
        ended = connection.forward(from_node, to_client, &[Effect::AnswersLost, Effect::Partitioned, Effect::Stall]) => ended,
    }
}

impl Connection {
    /// Forwards data in one direction of the connection, holding it back while a fault with one of the given `effects`
    /// applies.
    async fn forward(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        effects: &[Effect],
    ) -> io::Result<()> {
        let mut faults = self.faults.clone();
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            let length = from.read(&mut piece).await?;
            if length == 0 {
                return Ok(());
            }

            let lasting = faults.borrow().clone();
            let mut was_stalled = false;
            for fault in lasting.iter().filter(|fault| effects.contains(&fault.effect)) {
                let is_stall = fault.effect == Effect::Stall;
                let is_spared = is_stall && self.earlier_faults.iter().any(|earlier| Arc::ptr_eq(earlier, fault));
                if is_spared || !self.is_owned_by(fault.keeper).await {
                    continue;
                }
                fault.held.fetch_add(1, Ordering::Relaxed);
                let has_ended = |faults: &Vec<_>| !faults.iter().any(|other| Arc::ptr_eq(other, fault));
                if faults.wait_for(has_ended).await.is_err() || fault.effect == Effect::AnswersLost {
                    return Ok(());
                }
                was_stalled |= is_stall;
            }

            // A failed write closes both directions, so even then, wait for the other direction to deliver its chunk.
            let written = to.write_all(&piece[..length]).await;
            if was_stalled {
                sleep(RELEASE_GAP).await;
            }
            written?;
        }
    }

    async fn is_owned_by(&self, keeper: u32) -> bool {
        let owners = || self.owners.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = owners().get(&keeper) {
            return *known;
        }

        let Self { client, proxy, .. } = *self;
        let is_own = spawn_blocking(move || has_connection(keeper, client, proxy)).await.unwrap_or(false);
        owners().insert(keeper, is_own);
        is_own
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::unix::process::parent_id;

    use super::*;

    #[tokio::test]
    async fn a_fault_hits_only_the_connections_of_its_processes() {
        let node = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let target = node.local_addr().unwrap();
        let mut proxies = ClientProxies::default();
        proxies.add(target).unwrap();
        let mut near = TcpStream::connect(proxies.proxy_for(target).unwrap()).await.unwrap();
        let (mut far, _) = node.accept().await.unwrap();
        let has_held = async |fault: &Fault| {
            while fault.held.load(Ordering::Relaxed) == 0 {
                tokio::task::yield_now().await;
            }
        };

        let of_another = proxies.begin(u32::MAX, Effect::Partitioned);
        near.write_u8(1).await.unwrap();
        assert_eq!(far.read_u8().await.unwrap(), 1);
        assert_eq!(proxies.end(&of_another), 0);

        let cut = proxies.begin(parent_id(), Effect::Partitioned);
        near.write_u8(2).await.unwrap();
        has_held(&cut).await;
        proxies.end(&cut);
        assert_eq!(far.read_u8().await.unwrap(), 2, "it arrives late");

        let loss = proxies.begin(parent_id(), Effect::AnswersLost);
        near.write_u8(3).await.unwrap();
        assert_eq!(far.read_u8().await.unwrap(), 3, "the request arrives");
        far.write_u8(4).await.unwrap();
        has_held(&loss).await;
        proxies.end(&loss);
        assert!(near.read_u8().await.is_err(), "its answer never does");
    }

    #[tokio::test]
    async fn a_stall_spares_new_connections_and_delivers_the_bytes_of_a_closed_one() {
        let node = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let target = node.local_addr().unwrap();
        let mut proxies = ClientProxies::default();
        proxies.add(target).unwrap();
        let connect = async || {
            let mut near = TcpStream::connect(proxies.proxy_for(target).unwrap()).await.unwrap();
            let (mut far, _) = node.accept().await.unwrap();
            near.write_u8(1).await.unwrap();
            assert_eq!(far.read_u8().await.unwrap(), 1);
            (near, far)
        };

        let (mut near, mut far) = connect().await;
        let stall = proxies.begin(std::process::id(), Effect::Stall);
        near.write_u8(2).await.unwrap();
        while stall.held.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        drop(near);

        connect().await;
        assert_eq!(proxies.end(&stall), 1);
        assert_eq!(far.read_u8().await.unwrap(), 2);
    }
}
