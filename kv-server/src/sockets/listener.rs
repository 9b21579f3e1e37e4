//! A port of the socket server.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    net::{TcpListener, TcpStream},
    time::sleep,
};

use crate::{
    net::accept::listener::{bind, listen},
    support::{
        log_rate_limit::LogRateLimit,
        stop::{Failure, Trouble},
    },
};

/// When a server dies, all its sockets come to the others at once. Linux lowers this to `net.core.somaxconn`.
const BACKLOG: u32 = 65_535;
/// Pause while the process has no files or memory left. Connections wait in the backlog meanwhile.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

pub(super) struct Listener {
    listener: TcpListener,
    pub(super) address: SocketAddr,
    log_limit: LogRateLimit,
}

impl Listener {
    /// Listens on an address, which must be a loopback address unless `may_be_public` is set.
    pub(super) fn bind(purpose: &str, address: &str, may_be_public: bool) -> Result<Self, Failure> {
        Self::with_backlog(bind(purpose, address, may_be_public)?)
            .map_err(|error| Failure::new(Trouble::Address, format!("can't listen on {address}: {error}")))
    }

    fn with_backlog(bound: std::net::TcpListener) -> io::Result<Self> {
        let address = bound.local_addr()?;
        let listener = listen(bound, BACKLOG)?;
        Ok(Self { listener, address, log_limit: LogRateLimit::default() })
    }

    /// The next connection. No error ends a port.
    pub(super) async fn accept(&self) -> (TcpStream, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, address)) => {
                    // This fails only on a broken connection, which the first read notices.
                    let _set = stream.set_nodelay(true);
                    return (stream, address);
                }
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if self.log_limit.check().is_some() {
                        tracing::warn!(%error, "can't accept connections; check the open file limit");
                    }
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }
}
