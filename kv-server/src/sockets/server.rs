//! Configuration, startup and shutdown of the socket server.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use kv_client::{Client, ClientBuilder};
use tokio::{
    task::{LocalSet, spawn_local},
    time::sleep,
};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::{limits::Limits, listener::Listener, probes, replacement, service::Service, upgrade::Origins};
use crate::{
    net::tls::site::SiteTls,
    support::{
        open_files::open_files_max,
        stop::{Failure, Trouble, config_error},
    },
};

/// Number of file descriptors reserved for connections to the cluster, the health check port, and connections that are
/// being rejected.
const RESERVED_FILES: u64 = 1_000;
const DRAIN_MAX: Duration = Duration::from_hours(1);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The configuration of a WebSocket server. It doesn't implement `Debug`, because it may contain a token.
#[non_exhaustive]
pub struct Settings {
    /// The cluster to connect to, in the format of [`ClientBuilder::url`].
    pub endpoints: String,
    /// The token to authenticate with instead of `KV_TOKEN`. See [`ClientBuilder::token`].
    pub token: Option<String>,
    /// The address to listen on for WebSocket connections.
    pub listen: String,
    /// The address to serve health checks and metrics on, if any.
    pub http: Option<String>,
    /// The origins of the web pages that are allowed to connect, such as `https://app.example.com`.
    pub origins: Vec<String>,
    /// The paths of the TLS certificate and its private key, or `None` to disable TLS.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// Whether to allow connections from other machines without TLS.
    pub insecure: bool,
    /// The period over which all clients are asked to disconnect when the server shuts down.
    pub drain: Duration,
    /// The server's limits on request sizes, rates, sockets and memory.
    pub limits: Limits,
}

impl Settings {
    /// Returns the default settings for the cluster at `endpoints`.
    pub fn new(endpoints: impl Into<String>) -> Self {
        Self {
            endpoints: endpoints.into(),
            token: None,
            listen: "127.0.0.1:7401".to_owned(),
            http: None,
            origins: Vec::new(),
            tls: None,
            insecure: false,
            drain: Duration::from_secs(20),
            limits: Limits::default(),
        }
    }
}

/// A WebSocket server that has bound its ports and is ready to run.
pub struct SocketServer {
    builder: ClientBuilder,
    client: Client,
    limits: Limits,
    origins: Origins,
    tls: Option<SiteTls>,
    drain: Duration,
    sockets: Listener,
    probes: Option<Listener>,
    started: CancellationToken,
}

impl SocketServer {
    /// Validates the settings and binds the ports in the current runtime. The cluster doesn't need to be reachable.
    ///
    /// # Errors
    /// Fails if a setting is invalid or an address can't be bound.
    pub fn bind(settings: Settings) -> Result<Self, Failure> {
        let builder = settings.token.map_or_else(Client::builder, |token| Client::builder().token(token));
        let unusable = |error: kv_client::Error| config_error(format!("--endpoints can't be used: {error}"));
        let builder = builder.url(&settings.endpoints).map_err(unusable)?;
        let client = builder.clone().connect_lazy().map_err(unusable)?;
        let origins = Origins::new(&settings.origins).map_err(config_error)?;
        let tls =
            settings.tls.map(|(certificate, key)| SiteTls::open(certificate, key)).transpose().map_err(config_error)?;
        if settings.drain > DRAIN_MAX {
            return Err(config_error("--drain must be at most 1h"));
        }

        let may_be_public = settings.insecure || tls.is_some();
        let sockets = Listener::bind("sockets", &settings.listen, may_be_public)?;
        let probes = settings.http.map(|address| Listener::bind("HTTP", &address, may_be_public)).transpose()?;

        let limits = within_file_limit(settings.limits);
        let started = CancellationToken::new();
        Ok(Self { builder, client, limits, origins, tls, drain: settings.drain, sockets, probes, started })
    }

    /// Returns the address on which the server accepts WebSocket connections.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.sockets.address
    }

    /// Returns the server's WebSocket URL, with the scheme `ws` or `wss`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("{}://{}", if self.tls.is_some() { "wss" } else { "ws" }, self.address())
    }

    /// Returns the address that serves health checks and metrics, if one is configured.
    #[must_use]
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.probes.as_ref().map(|listener| listener.address)
    }

    /// Returns a future that completes when the running server first becomes ready.
    pub fn started(&self) -> WaitForCancellationFutureOwned {
        self.started.clone().cancelled_owned()
    }

    /// Serves until `stop` is cancelled, and then drains the open sockets. Dropping the future closes all sockets
    /// abruptly.
    ///
    /// # Errors
    /// Fails if the task that accepts connections panicked, which is a bug.
    pub async fn run(self, stop: CancellationToken) -> Result<(), Failure> {
        LocalSet::new().run_until(self.serve(stop)).await
    }

    async fn serve(self, stop: CancellationToken) -> Result<(), Failure> {
        let service = Service::start_with(self.client.clone(), self.limits, self.origins, self.tls);
        spawn_local(replacement::watch(self.builder, self.client.clone(), service.clone()));
        spawn_local(report_start(service.clone(), self.started));
        if let Some(listener) = self.probes {
            spawn_local(probes::serve(listener, service.clone()));
        }
        if let Some(tls) = service.tls.clone() {
            spawn_local(async move { tls.watch_files().await });
        }

        // Accept in a spawned task, so that it is scheduled fairly with the open sockets. A `LocalSet` prioritizes its
        // main future.
        let accepting = spawn_local(stop.run_until_cancelled_owned(accept_all(self.sockets, service.clone())));
        accepting.await.map_err(|error| Failure::new(Trouble::Internal, error.to_string()))?;

        tracing::info!("no longer accepting sockets; draining the open ones");
        service.drain(self.drain).await;
        Ok(())
    }
}

async fn accept_all(listener: Listener, service: Service) {
    loop {
        let (stream, address) = listener.accept().await;
        service.accept(stream, address).await;
    }
}

fn within_file_limit(mut limits: Limits) -> Limits {
    let files = open_files_max();
    let sockets = usize::try_from(files.saturating_sub(RESERVED_FILES)).unwrap_or(usize::MAX).max(1);
    if sockets < limits.sockets {
        tracing::warn!(files, sockets, "the open file limit lowers --sockets; raise it (ulimit -n)");
        limits.sockets = sockets;
    }
    limits
}

/// Waits until the service is ready and then signals `started`.
async fn report_start(service: Service, started: CancellationToken) {
    while !service.is_ready() {
        sleep(READY_POLL_INTERVAL).await;
    }
    tracing::info!("the server is ready");
    started.cancel();
}
