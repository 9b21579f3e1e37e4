//! Proxies before the nodes' ports for clients and for HTTP, which can hold back the traffic of one copy of the application.
//!
//! Addresses of its own would not isolate a copy: a client that gets no answer tries the address that the node announces.
//! So all copies share the proxies, the nodes announce them, and a proxy asks the kernel whose connection it carries.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::spawn_blocking,
};

use crate::chaos::application::processes::has_connection;

/// Maximum number of bytes that are passed on at a time. A proxy holds no more in each direction of a connection.
const PIECE_BYTES: usize = 32 * 1024;

/// The effect of a fault on the connections of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Nothing passes. The bytes arrive when the fault ends, as after a partition.
    CutOff,
    /// Requests pass. A connection on which an answer comes is silent, and is closed when the fault ends.
    AnswersLost,
}

/// A fault that lasts.
#[derive(Debug)]
pub(crate) struct Fault {
    /// The process from which those of the copy descend.
    keeper: u32,
    effect: Effect,
    /// How often bytes were held back.
    held: AtomicU64,
}

/// The proxies of all nodes.
#[derive(Debug, Default)]
pub(crate) struct ClientProxies {
    /// By the address behind each.
    addresses: BTreeMap<SocketAddr, SocketAddr>,
    faults: watch::Sender<Vec<Arc<Fault>>>,
}

impl ClientProxies {
    /// Puts a proxy before an address. Must be called in a runtime.
    pub(crate) fn add(&mut self, target: SocketAddr) -> io::Result<()> {
        let listener = std::net::TcpListener::bind(("127.0.0.1", 0))?;
        listener.set_nonblocking(true)?;
        self.addresses.insert(target, listener.local_addr()?);

        let listener = TcpListener::from_std(listener)?;
        let faults = self.faults.subscribe();
        tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((client, _)) => drop(tokio::spawn(carry(client, target, faults.clone()))),
                    Err(_) => tokio::time::sleep(std::time::Duration::from_millis(10)).await,
                }
            }
        });
        Ok(())
    }

    /// The proxy before an address, if it has one.
    pub(crate) fn before(&self, target: SocketAddr) -> Option<SocketAddr> {
        self.addresses.get(&target).copied()
    }

    /// Begins a fault for the descendants of a process.
    pub(crate) fn begin(&self, keeper: u32, effect: Effect) -> Arc<Fault> {
        let fault = Arc::new(Fault { keeper, effect, held: AtomicU64::new(0) });
        self.faults.send_modify(|faults| faults.push(Arc::clone(&fault)));
        fault
    }

    /// Ends a fault, and returns how often it has held bytes back.
    pub(crate) fn end(&self, fault: &Arc<Fault>) -> u64 {
        self.faults.send_modify(|faults| faults.retain(|other| !Arc::ptr_eq(other, fault)));
        fault.held.load(Ordering::Relaxed)
    }
}

/// A client's connection to a proxy.
struct Connection {
    client: SocketAddr,
    proxy: SocketAddr,
    faults: watch::Receiver<Vec<Arc<Fault>>>,
    /// Whether it is of the descendants of each of these processes. A look takes milliseconds, so only faults cause one.
    owners: Mutex<BTreeMap<u32, bool>>,
}

/// Carries a connection until either end closes it.
async fn carry(mut client: TcpStream, target: SocketAddr, faults: watch::Receiver<Vec<Arc<Fault>>>) -> io::Result<()> {
    let mut node = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;

    let connection =
        Connection { client: client.peer_addr()?, proxy: client.local_addr()?, faults, owners: Mutex::default() };
    let (from_client, to_client) = client.split();
    let (from_node, to_node) = node.split();
    tokio::select! {
        ended = connection.pass(from_client, to_node, &[Effect::CutOff]) => ended,
        ended = connection.pass(from_node, to_client, &[Effect::AnswersLost, Effect::CutOff]) => ended,
    }
}

impl Connection {
    /// Passes the bytes of one direction on, which these effects hold back.
    async fn pass(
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
            for fault in lasting.iter().filter(|fault| effects.contains(&fault.effect)) {
                if !self.is_of(fault.keeper).await {
                    continue;
                }
                fault.held.fetch_add(1, Ordering::Relaxed);
                let has_ended = |faults: &Vec<_>| !faults.iter().any(|other| Arc::ptr_eq(other, fault));
                if faults.wait_for(has_ended).await.is_err() || fault.effect == Effect::AnswersLost {
                    return Ok(());
                }
            }
            to.write_all(&piece[..length]).await?;
        }
    }

    async fn is_of(&self, keeper: u32) -> bool {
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
        let mut near = TcpStream::connect(proxies.before(target).unwrap()).await.unwrap();
        let (mut far, _) = node.accept().await.unwrap();
        let has_held = async |fault: &Fault| {
            while fault.held.load(Ordering::Relaxed) == 0 {
                tokio::task::yield_now().await;
            }
        };

        let of_another = proxies.begin(u32::MAX, Effect::CutOff);
        near.write_u8(1).await.unwrap();
        assert_eq!(far.read_u8().await.unwrap(), 1);
        assert_eq!(proxies.end(&of_another), 0);

        let cut = proxies.begin(parent_id(), Effect::CutOff);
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
}
