//! Proxies between nodes. The connections from each node to each other node go through a separate proxy, which can hold
//! back data, delay it, or close the connection.
//!
//! A proxy runs in the network namespace of the dialling node, if there is one. Packets between namespaces therefore
//! carry their nodes' addresses, and firewall rules also apply to proxied connections. Since this is TCP, data that is
//! held back stays in order: the proxies *can't* reorder, duplicate or corrupt messages.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, TcpListener, TcpStream as StdStream},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{mpsc, watch},
    time::sleep,
};

/// Maximum number of bytes forwarded at a time. Apart from socket buffers, this is all that a link buffers in each
/// direction.
const PIECE_BYTES: usize = 32 * 1024;
/// Timeout for a proxy to connect to its target node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of accepted connections waiting for a forwarding task. Any others wait in the kernel's listen
/// backlog.
const WAITING_MAX: usize = 64;

/// The faults that currently apply to a proxied link from one node to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Link {
    /// Number of active faults that block data sent by the node that opened the connection. Data flows again when this
    /// drops to 0.
    pub(crate) outbound_blocks: u32,
    /// Number of active faults that block data sent back to the node that opened the connection.
    pub(crate) inbound_blocks: u32,
    /// Delay added before each chunk of data is forwarded.
    pub(crate) delay: Duration,
    /// Number of times the link was cut. Incrementing this closes all of its open connections.
    pub(crate) cuts: u64,
}

/// The proxied links between nodes, keyed by source and destination node.
#[derive(Debug, Default)]
pub(crate) struct Links {
    links: BTreeMap<(usize, usize), watch::Sender<Link>>,
    touched: Arc<AtomicU64>,
}

impl Links {
    /// Starts a proxy for connections from node `from` to node `to`. It listens on `listen`, inside `namespace` if one
    /// is given, and forwards to `target`. Returns the bound address. Must be called from within a Tokio runtime.
    pub(crate) fn add(
        &mut self,
        (from, to): (usize, usize),
        listen: SocketAddr,
        target: SocketAddr,
        namespace: Option<String>,
    ) -> Result<SocketAddr, String> {
        let (link, seen) = watch::channel(Link::default());
        let (accepted, mut carried) = mpsc::channel(WAITING_MAX);
        let (bound, is_bound) = std::sync::mpsc::channel();

        // Entering a network namespace is per thread, so the listener needs its own thread.
        thread::spawn(move || {
            let listener = enter(namespace.as_deref()).and_then(|()| TcpListener::bind(listen));
            let address = listener
                .as_ref()
                .map_err(|error| error.to_string())
                .and_then(|listener| listener.local_addr().map_err(|error| error.to_string()));
            // `add` is blocked waiting for this address.
            let _asked = bound.send(address);
            if let Ok(listener) = listener {
                accept_all(&listener, target, &accepted);
            }
        });

        let address = is_bound.recv().map_err(|error| error.to_string())??;
        let touched = Arc::clone(&self.touched);
        tokio::spawn(async move {
            while let Some((near, far)) = carried.recv().await {
                tokio::spawn(proxy_connection(near, far, seen.clone(), Arc::clone(&touched)));
            }
        });
        self.links.insert((from, to), link);
        Ok(address)
    }

    /// Returns the total number of times that any link held back data, delayed it, or cut a connection. A fault that
    /// doesn't change this counter had no effect.
    pub(crate) fn touched(&self) -> u64 {
        self.touched.load(Ordering::Relaxed)
    }

    /// Holds back all data from node `from` to node `to`, regardless of which node opened the connection.
    pub(crate) fn block(&self, from: usize, to: usize) {
        self.change((from, to), |link| link.outbound_blocks += 1);
        self.change((to, from), |link| link.inbound_blocks += 1);
    }

    /// Undoes one call to `block` with the same arguments.
    pub(crate) fn unblock(&self, from: usize, to: usize) {
        self.change((from, to), |link| link.outbound_blocks = link.outbound_blocks.saturating_sub(1));
        self.change((to, from), |link| link.inbound_blocks = link.inbound_blocks.saturating_sub(1));
    }

    /// Applies `change` to the faults on the proxied link that carries connections from node `from` to node `to`, if
    /// that link exists.
    pub(crate) fn change(&self, (from, to): (usize, usize), change: impl FnOnce(&mut Link)) {
        if let Some(link) = self.links.get(&(from, to)) {
            link.send_modify(change);
        }
    }
}

/// Moves the current thread into `namespace`, if one is given. Sockets that the thread creates stay in that network
/// namespace, whichever thread uses them.
#[cfg(target_os = "linux")]
fn enter(namespace: Option<&str>) -> io::Result<()> {
    let Some(namespace) = namespace else { return Ok(()) };
    let file = std::fs::File::open(namespace)?;
    let kind = rustix::thread::LinkNameSpaceType::Network;
    rustix::thread::move_into_link_name_space(std::os::fd::AsFd::as_fd(&file), Some(kind)).map_err(io::Error::from)
}

#[cfg(not(target_os = "linux"))]
fn enter(namespace: Option<&str>) -> io::Result<()> {
    namespace.map_or(Ok(()), |_| Err(io::Error::other("only Linux has network namespaces")))
}

fn accept_all(listener: &TcpListener, target: SocketAddr, accepted: &mpsc::Sender<(StdStream, StdStream)>) {
    for near in listener.incoming().flatten() {
        // If the target is unreachable, drop the connection so that the dialling node notices.
        let Ok(far) = StdStream::connect_timeout(&target, CONNECT_TIMEOUT) else { continue };
        // Send small messages immediately. Errors are ignored, since the connection still works without this.
        let _ = near.set_nodelay(true);
        let _ = far.set_nodelay(true);
        if accepted.blocking_send((near, far)).is_err() {
            return;
        }
    }
}

/// Forwards data between the connecting node (`near`) and the target node (`far`), until either side closes the
/// connection or a fault cuts the link.
async fn proxy_connection(near: StdStream, far: StdStream, seen: watch::Receiver<Link>, touched: Arc<AtomicU64>) {
    let cuts = seen.borrow().cuts;
    let asynchronous = |stream: StdStream| {
        stream.set_nonblocking(true)?;
        TcpStream::from_std(stream)
    };
    let (Ok(near), Ok(far)) = (asynchronous(near), asynchronous(far)) else { return };
    let (near_read, near_write) = near.into_split();
    let (far_read, far_write) = far.into_split();
    let mut cut = seen.clone();
    let forth = forward(near_read, far_write, seen.clone(), &touched, |link| link.outbound_blocks > 0);
    let back = forward(far_read, near_write, seen, &touched, |link| link.inbound_blocks > 0);
    tokio::select! {
        _ = forth => {}
        _ = back => {}
        _ = cut.wait_for(|link| link.cuts > cuts) => {
            touched.fetch_add(1, Ordering::Relaxed);
        }
    }
}

async fn forward(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    mut seen: watch::Receiver<Link>,
    touched: &AtomicU64,
    holds: impl Fn(&Link) -> bool,
) -> io::Result<()> {
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        let length = from.read(&mut piece).await?;
        if length == 0 {
            return Ok(());
        }

        if holds(&seen.borrow()) {
            touched.fetch_add(1, Ordering::Relaxed);
        }
        let link = match seen.wait_for(|link| !holds(link)).await {
            Ok(link) => *link,
            Err(_) => return Ok(()),
        };

        if link.delay > Duration::ZERO {
            touched.fetch_add(1, Ordering::Relaxed);
            sleep(link.delay).await;
        }
        to.write_all(&piece[..length]).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn delayed_blocked_and_cut_traffic_is_counted() {
        let node = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let mut links = Links::default();
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        let proxy = links.add((1, 2), listen, node.local_addr().unwrap(), None).unwrap();
        let mut near = TcpStream::connect(proxy).await.unwrap();
        let (mut far, _) = node.accept().await.unwrap();
        let mut byte = [0];
        near.write_all(b"a").await.unwrap();
        far.read_exact(&mut byte).await.unwrap();
        assert_eq!((byte, links.touched()), (*b"a", 0));

        links.block(1, 2);
        near.write_all(b"b").await.unwrap();
        while links.touched() == 0 {
            tokio::task::yield_now().await;
        }
        far.write_all(b"c").await.unwrap();
        near.read_exact(&mut byte).await.unwrap();
        assert_eq!((byte, links.touched()), (*b"c", 1), "the other direction goes on");
        links.unblock(1, 2);
        far.read_exact(&mut byte).await.unwrap();
        assert_eq!((byte, links.touched()), (*b"b", 1));

        links.change((1, 2), |link| link.cuts += 1);
        assert_eq!(far.read(&mut byte).await.unwrap(), 0, "it is closed");
        while links.touched() == 1 {
            tokio::task::yield_now().await;
        }
    }
}
