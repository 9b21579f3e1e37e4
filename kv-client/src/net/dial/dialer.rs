//! Opens the client's connections, with or without TLS.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use kv_core::types::{ClusterId, NodeId};
use kv_proto::{
    limits::MESSAGE_BYTES_MAX,
    v1::{TopologyRequest, cluster_client::ClusterClient},
};
use rustls::ClientConfig;
use tokio::{task::spawn_blocking, time::timeout};
use tonic::{Extensions, Request, Status, metadata::MetadataMap, transport::Channel};

use super::{
    credential::{self, NEEDS_TLS, is_loopback},
    settings::Settings,
    tls::Tls,
};
use crate::{
    model::{
        error::{Error, ErrorKind},
        poison::lock,
    },
    net::{
        convert,
        transport::{self, Dial, NotConnected, OnData, Reconnect},
    },
};

/// HTTP/2 flow control window: the number of bytes a node may send before it has to wait for the client to read them.
const WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// Maximum HTTP/2 frame size, in bytes. Large frames are cheaper, because a node makes one system call per frame.
///
/// This size is only used on connections where the client monitors socket reads to detect transfer progress. Other
/// connections only detect progress when a whole frame arrives, so they keep the default of 16 KiB.
const FRAME_BYTES_MAX: u32 = 256 * 1024;

/// How long to wait for a DNS lookup before reporting that the host name is still unresolved. This is enough time for a
/// name that was resolved before.
const RESOLVED_WAIT: Duration = Duration::from_millis(10);

/// HTTP/2 keepalive settings for a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keepalive {
    /// How long to wait without receiving a frame before sending a ping. This also applies to idle connections.
    pub(crate) interval: Duration,
    /// How long to wait for a ping response before closing the connection.
    pub(crate) timeout: Duration,
}

impl Default for Keepalive {
    fn default() -> Self {
        Self { interval: Duration::from_secs(10), timeout: Duration::from_secs(5) }
    }
}

/// Opens connections to nodes. The connections use keepalive pings to detect a node that disappears.
#[derive(Debug)]
pub(crate) struct Dialer {
    /// Timeout for connecting to one node.
    pub(crate) timeout: Duration,
    keepalive: Keepalive,
    /// The TLS settings, and the last configuration that was successfully loaded from them.
    tls: Option<(Tls, Mutex<Arc<ClientConfig>>)>,
    /// The gRPC metadata that carries the client's token. Empty if there is no token.
    metadata: MetadataMap,
    /// The id of the cluster that nodes must belong to, once it has been discovered.
    cluster: Option<ClusterId>,
}

impl Dialer {
    /// Creates a dialer from a client's settings.
    ///
    /// # Errors
    /// Returns `Invalid` if the certificates or the token are unusable.
    pub(crate) fn new(settings: &Settings) -> Result<Self, Error> {
        let tls = settings.tls.as_ref().map(|tls| tls.load().map(|config| (tls.clone(), Mutex::new(config))));
        let tls = tls.transpose().map_err(|reason| Error::not_applied(ErrorKind::Invalid, reason))?;
        Ok(Self {
            timeout: settings.connect_timeout,
            keepalive: Keepalive::default(),
            tls,
            metadata: credential::metadata(settings)?,
            cluster: None,
        })
    }

    /// Creates a dialer that uses neither TLS nor a token.
    pub(crate) fn plain(timeout: Duration, keepalive: Keepalive) -> Self {
        Self { timeout, keepalive, tls: None, metadata: MetadataMap::new(), cluster: None }
    }

    /// Makes [`channel`](Self::channel) reject nodes that don't belong to `cluster`.
    pub(crate) fn restrict_to_cluster(self, cluster: ClusterId) -> Self {
        Self { cluster: Some(cluster), ..self }
    }

    /// Wraps `message` in a request that carries the client's token, for use on a channel opened by this dialer.
    pub(crate) fn request<M>(&self, message: M) -> Request<M> {
        Request::from_parts(self.metadata(), Extensions::new(), message)
    }

    /// Connects to `address`, failing if the node there belongs to a different cluster. The check is needed because
    /// admin operations and watches don't include a cluster id.
    pub(crate) async fn channel(&self, address: &str) -> Result<Channel, NotConnected> {
        self.channel_with(address, WINDOW_BYTES, WINDOW_BYTES).await
    }

    /// Connects like [`channel`](Self::channel), with the given per-stream and per-connection flow control windows.
    pub(crate) async fn channel_with(
        &self,
        address: &str,
        stream_window_bytes: u32,
        connection_window_bytes: u32,
    ) -> Result<Channel, NotConnected> {
        let channel = self.connect(address, stream_window_bytes, connection_window_bytes, None, Reconnect::Yes).await?;
        // Ignore a rejected topology request. Either the node has no cluster yet, or it will reject the caller's own
        // request with a more useful error.
        self.check_cluster(&channel).await?;
        Ok(channel)
    }

    /// Opens a channel to a node of this cluster. The channel never reconnects, so it can't end up connected to a
    /// different cluster. Backups need this guarantee, because a replacement cluster may be started at the same
    /// addresses during an outage.
    #[cfg(feature = "backup")]
    pub(crate) async fn cluster_bound_channel(&self, address: &str) -> Result<Channel, NotConnected> {
        let channel = self.connect(address, WINDOW_BYTES, WINDOW_BYTES, None, Reconnect::No).await?;
        match self.check_cluster(&channel).await? {
            Some(refusal) if !convert::is_denial(&refusal) => {
                Err(NotConnected::Unreachable(refusal.message().to_owned()))
            }
            _ => Ok(channel),
        }
    }

    /// Asks the node for its cluster id, and fails if the id is not the expected one. If the node doesn't report an id,
    /// returns `Ok(Some(status))` with the gRPC status that explains why.
    async fn check_cluster(&self, channel: &Channel) -> Result<Option<Status>, NotConnected> {
        let Some(expected) = self.cluster else { return Ok(None) };
        let mut client = ClusterClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        // No map is newer than this version, so the response is small.
        let asked = client.topology(self.request(TopologyRequest { changes_since: u64::MAX }));
        let answer = timeout(self.timeout, asked).await.map_err(|_| self.timeout_error())?;

        match answer.map(|answer| convert::cluster(&answer.get_ref().cluster)) {
            Ok(Some(found)) if found == expected => Ok(None),
            Ok(Some(found)) => Err(wrong_cluster_error(found, expected)),
            Ok(None) => Ok(Some(Status::unavailable("it did not report a cluster id"))),
            Err(refusal) => Ok(Some(refusal)),
        }
    }

    /// Connects to `address` without checking the node's cluster, for calls that verify the cluster themselves.
    pub(crate) async fn unchecked(&self, address: &str) -> Result<Channel, NotConnected> {
        self.connect(address, WINDOW_BYTES, WINDOW_BYTES, None, Reconnect::Yes).await
    }

    async fn connect(
        &self,
        address: &str,
        stream_window_bytes: u32,
        connection_window_bytes: u32,
        on_data: Option<OnData>,
        reconnect: Reconnect,
    ) -> Result<Channel, NotConnected> {
        // The seed addresses were checked at startup, but the shard map may contain other addresses.
        if self.tls.is_none() && !self.metadata.is_empty() && !is_loopback(address) {
            return Err(NotConnected::Denied(NEEDS_TLS.to_owned()));
        }

        let endpoint = transport::endpoint(address)?
            .connect_timeout(self.timeout)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(self.keepalive.interval)
            .keep_alive_timeout(self.keepalive.timeout)
            .keep_alive_while_idle(true)
            .max_frame_size(on_data.is_some().then_some(FRAME_BYTES_MAX))
            .initial_stream_window_size(stream_window_bytes)
            .initial_connection_window_size(connection_window_bytes);

        let Some((tls, last)) = &self.tls else {
            return transport::connect_plain_observed(endpoint, on_data, reconnect).await;
        };
        let config = reload_tls(tls.clone(), last).await;
        let connecting = Box::pin(transport::connect_tls_observed(endpoint, config, None, on_data));
        timeout(self.timeout, connecting).await.unwrap_or_else(|_| Err(self.timeout_error()))
    }

    /// Returns the error for a node that doesn't respond within the connect timeout.
    pub(crate) fn timeout_error(&self) -> NotConnected {
        NotConnected::Unreachable(format!("no answer within {:?}", self.timeout))
    }
}

/// Returns a human-readable explanation of why `address` didn't respond within `waited`.
pub(crate) async fn explain_timeout(address: &str, waited: Duration) -> String {
    unresolved(address).await.unwrap_or_else(|| format!("no answer within {waited:?}"))
}

/// Returns a human-readable explanation if the DNS lookup for `address` is still pending. The lookup keeps running, and
/// the next connection attempt uses its result.
pub(crate) async fn unresolved(address: &str) -> Option<String> {
    let is_busy = timeout(RESOLVED_WAIT, transport::resolve(address)).await.is_err();
    is_busy.then(|| "its name is not resolved yet; check this machine's name servers".to_owned())
}

/// Returns the error for a node that belongs to a different cluster.
pub(crate) fn wrong_cluster_error(found: ClusterId, expected: ClusterId) -> NotConnected {
    NotConnected::Unreachable(format!("it belongs to another cluster ({found}, not {expected})"))
}

/// Reloads the TLS certificates. Falls back to the last good configuration on failure, since the files may be in the
/// middle of being replaced.
async fn reload_tls(tls: Tls, last: &Mutex<Arc<ClientConfig>>) -> Arc<ClientConfig> {
    let loaded = spawn_blocking(move || tls.load()).await.unwrap_or_else(|error| Err(error.to_string()));
    let mut last = lock(last);
    match loaded {
        Ok(config) => *last = config,
        Err(reason) => tracing::warn!(reason, "the client keeps using the certificates that it last loaded"),
    }
    Arc::clone(&last)
}

impl Dial for Dialer {
    fn metadata(&self) -> MetadataMap {
        self.metadata.clone()
    }

    fn dial<'a>(&'a self, _: NodeId, address: &'a str) -> BoxFuture<'a, Result<Channel, NotConnected>> {
        Box::pin(self.unchecked(address))
    }

    fn dial_observed<'a>(
        &'a self,
        _: NodeId,
        address: &'a str,
        on_data: OnData,
    ) -> BoxFuture<'a, Result<Channel, NotConnected>> {
        Box::pin(self.connect(address, WINDOW_BYTES, WINDOW_BYTES, Some(on_data), Reconnect::Yes))
    }
}
