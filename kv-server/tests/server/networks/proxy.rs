//! A TCP proxy that injects realistic network faults.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::Notify,
    time::sleep,
};

/// Socket reads of up to this many bytes count as small packets, which the proxy forwards even while it drops large
/// ones. This is enough for the heartbeats that pile up on a busy machine.
const SMALL_BYTES_MAX: usize = 8_000;

/// A fault-injecting TCP proxy. All ports that it opens share its fault settings and its traffic counter.
#[derive(Default)]
pub(super) struct Proxy {
    /// Whether to simulate a network that drops large packets, by stalling each proxied connection at its first large
    /// packet.
    pub(super) loses_large_packets: AtomicBool,
    /// Delay in milliseconds before the proxy forwards each chunk of up to 16 KiB.
    pub(super) pause_ms: AtomicU64,
    /// A signal that makes the proxy close all its open connections.
    pub(super) reset: Notify,
    pub(super) carried_bytes: AtomicUsize,
}

impl Proxy {
    /// Opens a local port that forwards connections to `target`, and returns the port's address.
    pub(super) fn listen_for(self: &Arc<Self>, target: String) -> String {
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        port.set_nonblocking(true).unwrap();
        let address = port.local_addr().unwrap().to_string();
        let port = TcpListener::from_std(port).unwrap();

        let proxy = Arc::clone(self);
        tokio::spawn(async move {
            while let Ok((caller, _)) = port.accept().await {
                tokio::spawn(Arc::clone(&proxy).serve(caller, target.clone()));
            }
        });
        address
    }

    async fn serve(self: Arc<Self>, mut caller: TcpStream, target: String) -> io::Result<()> {
        let mut callee = TcpStream::connect(target).await?;
        caller.set_nodelay(true)?;
        callee.set_nodelay(true)?;

        let (from_caller, to_caller) = caller.split();
        let (from_callee, to_callee) = callee.split();
        tokio::select! {
            ended = self.forward(from_caller, to_callee) => ended,
            ended = self.forward(from_callee, to_caller) => ended,
            () = self.reset.notified() => Ok(()),
        }
    }

    async fn forward(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<()> {
        let mut piece = vec![0; 16 * 1024];
        while let bytes @ 1.. = from.read(&mut piece).await? {
            while bytes > SMALL_BYTES_MAX && self.loses_large_packets.load(SeqCst) {
                sleep(Duration::from_millis(100)).await;
            }
            if let pause_ms @ 1.. = self.pause_ms.load(SeqCst) {
                sleep(Duration::from_millis(pause_ms)).await;
            }

            self.carried_bytes.fetch_add(bytes, SeqCst);
            to.write_all(&piece[..bytes]).await?;
        }
        Ok(())
    }
}
