//! A TCP listener for the socket server.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    net::{TcpListener, TcpStream},
    time::sleep,
};

use crate::{
    net::accept::listener::{bind, limit_kernel_buffer, listen},
    support::{
        log_rate_limit::LogRateLimit,
        stop::{Failure, Trouble},
    },
};

/// The listen backlog. It is large because when a server dies, all its clients reconnect to the other servers at the
/// same time. Linux caps it at `net.core.somaxconn`.
const BACKLOG: u32 = 65_535;
/// Backoff after `accept` fails because the process is out of file descriptors or memory. Connections wait in the
/// backlog in the meantime.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

pub(super) struct Listener {
    listener: TcpListener,
    pub(super) address: SocketAddr,
    log_limit: LogRateLimit,
}

impl Listener {
    /// Listens on `address`, which must be a loopback address unless `may_be_public` is set.
    pub(super) fn bind(purpose: &str, address: &str, may_be_public: bool) -> Result<Self, Failure> {
        Self::with_backlog(bind(purpose, address, may_be_public)?)
            .map_err(|error| Failure::new(Trouble::Address, format!("can't listen on {address}: {error}")))
    }

    fn with_backlog(bound: std::net::TcpListener) -> io::Result<Self> {
        let address = bound.local_addr()?;
        let listener = listen(bound, BACKLOG)?;
        Ok(Self { listener, address, log_limit: LogRateLimit::default() })
    }

    /// Accepts the next connection. Errors are retried indefinitely.
    pub(super) async fn accept(&self) -> (TcpStream, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, address)) => {
                    // This only fails on a broken connection, which the first read will detect.
                    let _set = stream.set_nodelay(true);
                    limit_kernel_buffer(&stream);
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
