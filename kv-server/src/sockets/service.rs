//! Takes a connection through TLS and the WebSocket upgrade and starts its session, or rejects it if the server is at
//! capacity.

use std::{cell::Cell, io, net::SocketAddr, rc::Rc, sync::Arc, time::Duration};

use axum::http::StatusCode;
use kv_client::Client;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::Semaphore,
    task::spawn_local,
    time::timeout,
};

use super::{
    http::{Request, respond},
    hub::{AdmittedSocket, Hub, Statistics},
    limits::Limits,
    session::{self, connection::Io},
    upgrade::{Origins, Upgraded, upgrade},
};
use crate::net::tls::site::SiteTls;

/// Maximum number of rejected connections that are concurrently being sent a 503 response. Additional ones are closed
/// without a response.
const REFUSALS_MAX: usize = 256;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of encrypted bytes that TLS may buffer for a blocked socket. These don't count towards the memory
/// budget.
const TLS_UNSENT_BYTES_MAX: usize = 16 * 1024;

/// The connection handling of a WebSocket server, without any listening ports. It runs on the current `LocalSet`.
#[derive(Clone)]
pub struct Service {
    hub: Rc<Hub>,
    origins: Rc<Origins>,
    pub(super) tls: Option<Rc<SiteTls>>,
    refusals: Arc<Semaphore>,
    pub(super) is_cluster_replaced: Rc<Cell<bool>>,
}

impl Service {
    /// Starts a service without TLS.
    ///
    /// # Errors
    /// Fails if one of the `origins` is malformed.
    pub fn start(client: Client, limits: Limits, origins: &[String]) -> Result<Self, String> {
        Ok(Self::start_with(client, limits, Origins::new(origins)?, None))
    }

    pub(super) fn start_with(client: Client, limits: Limits, origins: Origins, tls: Option<SiteTls>) -> Self {
        Self {
            hub: Hub::start(client, limits),
            origins: Rc::new(origins),
            tls: tls.map(Rc::new),
            refusals: Arc::new(Semaphore::new(REFUSALS_MAX)),
            is_cluster_replaced: Rc::default(),
        }
    }

    /// Spawns a task to serve a new connection. If too many sockets have not authenticated yet, as during a connection
    /// storm, this first waits briefly for a free slot.
    pub async fn accept(&self, stream: impl AsyncRead + AsyncWrite + Unpin + 'static, address: SocketAddr) {
        let io: Box<dyn Io> = Box::new(stream);
        let service = self.clone();
        match self.hub.admit(address).await {
            Ok(admitted) => {
                spawn_local(service.serve(admitted, io, address));
            }
            Err(reason) => {
                self.hub.log_refusal(address, "", reason);
                let Ok(permit) = Arc::clone(&self.refusals).try_acquire_owned() else { return };
                spawn_local(async move {
                    let _answered = timeout(REFUSAL_TIMEOUT, service.refuse(io, reason)).await;
                    drop(permit);
                });
            }
        }
    }

    /// Returns whether a load balancer should route new connections to this service.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.hub.is_ready() && !self.is_cluster_replaced.get()
    }

    /// Returns the current statistics, from which the server's metrics are derived.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.hub.statistics()
    }

    /// Asks all clients to disconnect within the given time, and waits until all sockets are closed.
    pub async fn drain(&self, within: Duration) {
        self.hub.drain(within).await;
    }

    async fn serve(self, admitted: AdmittedSocket, io: Box<dyn Io>, address: SocketAddr) {
        // Without the box, the handshake state would take up space in the task for the socket's whole lifetime.
        let opened = admitted.while_anonymous(Box::pin(self.open(io, address))).await;
        if let Some(Ok(Upgraded { io, has_origin })) = opened {
            session::run(admitted, io, has_origin).await;
        }
    }

    async fn open(&self, io: Box<dyn Io>, address: SocketAddr) -> io::Result<Upgraded> {
        let log = |reason: &str| self.hub.log_refusal(address, "", reason);
        let io = self.encrypt(io).await.inspect_err(|error| {
            // Other error kinds mean that the client disconnected, for example after a load balancer's TCP check.
            if error.kind() == io::ErrorKind::InvalidData {
                log(&format!("the TLS handshake failed: {error}"));
            }
        })?;
        upgrade(io, &self.origins, &log).await
    }

    async fn refuse(&self, io: Box<dyn Io>, reason: &str) -> io::Result<()> {
        let mut io = self.encrypt(io).await?;
        let _any_request = Request::read(&mut *io).await?;
        respond(&mut *io, StatusCode::SERVICE_UNAVAILABLE, reason).await
    }

    async fn encrypt(&self, io: Box<dyn Io>) -> io::Result<Box<dyn Io>> {
        let Some(tls) = &self.tls else { return Ok(io) };
        let mut stream = tls.acceptor().accept(io).await?;
        stream.get_mut().1.set_buffer_limit(Some(TLS_UNSENT_BYTES_MAX));
        Ok(Box::new(stream))
    }
}
