//! Opens the connections of a client, with or without TLS.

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

/// Bytes that a node may send before the client has read them. Then it must wait.
const WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// Most bytes of a frame on an observed connection. A node makes a system call for each frame. Other connections keep
/// the default of 16 KiB, since only whole frames show their progress.
const FRAME_BYTES_MAX: u32 = 256 * 1024;

/// A name that has been resolved before is resolved again within this time.
const RESOLVED_WAIT: Duration = Duration::from_millis(10);

/// The keepalive of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keepalive {
    /// A ping is sent after this time without a frame, even if the connection is not in use.
    pub(crate) interval: Duration,
    /// The connection is closed if the ping is not answered within this time.
    pub(crate) timeout: Duration,
}

impl Default for Keepalive {
    fn default() -> Self {
        Self { interval: Duration::from_secs(10), timeout: Duration::from_secs(5) }
    }
}

/// Opens connections. They have keepalive, so that a vanished node is noticed.
#[derive(Debug)]
pub(crate) struct Dialer {
    /// Time to connect to one node.
    pub(crate) timeout: Duration,
    keepalive: Keepalive,
    /// The certificates, and their last version that could be used.
    tls: Option<(Tls, Mutex<Arc<ClientConfig>>)>,
    /// The token, if there is one.
    metadata: MetadataMap,
    /// The cluster, once it is found.
    cluster: Option<ClusterId>,
}

impl Dialer {
    /// The dialer of a client.
    ///
    /// # Errors
    /// `Invalid` if its certificates or its token can't be used.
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

    /// A dialer without TLS.
    pub(crate) fn plain(timeout: Duration, keepalive: Keepalive) -> Self {
        Self { timeout, keepalive, tls: None, metadata: MetadataMap::new(), cluster: None }
    }

    /// From now on [`channel`](Self::channel) refuses the nodes of other clusters.
    pub(crate) fn restrict_to_cluster(self, cluster: ClusterId) -> Self {
        Self { cluster: Some(cluster), ..self }
    }

    /// A request with the client's token, for a channel of this dialer.
    pub(crate) fn request<M>(&self, message: M) -> Request<M> {
        Request::from_parts(self.metadata(), Extensions::new(), message)
    }

    /// Connects to an address, unless a node of another cluster has it now. Admin operations and watches don't name their cluster.
    pub(crate) async fn channel(&self, address: &str) -> Result<Channel, NotConnected> {
        self.channel_with(address, WINDOW_BYTES, WINDOW_BYTES).await
    }

    /// The same, with these windows for each stream and for all together.
    pub(crate) async fn channel_with(
        &self,
        address: &str,
        stream_window_bytes: u32,
        connection_window_bytes: u32,
    ) -> Result<Channel, NotConnected> {
        let channel = self.connect(address, stream_window_bytes, connection_window_bytes, None, Reconnect::Yes).await?;
        // A node that refuses this question has no cluster yet, or will refuse the caller's own with a better reason.
        self.check_cluster(&channel).await?;
        Ok(channel)
    }

    /// A channel that only ever reaches a node of this cluster, however long it is kept. Backups need that: during an
    /// outage, a new cluster may be started at the addresses of the lost one.
    #[cfg(any(feature = "backup", feature = "cli"))]
    pub(crate) async fn cluster_bound_channel(&self, address: &str) -> Result<Channel, NotConnected> {
        let channel = self.connect(address, WINDOW_BYTES, WINDOW_BYTES, None, Reconnect::No).await?;
        match self.check_cluster(&channel).await? {
            Some(refusal) if !convert::is_denial(&refusal) => {
                Err(NotConnected::Unreachable(refusal.message().to_owned()))
            }
            _ => Ok(channel),
        }
    }

    /// Fails if the node is of another cluster. Returns its refusal if it does not say.
    async fn check_cluster(&self, channel: &Channel) -> Result<Option<Status>, NotConnected> {
        let Some(expected) = self.cluster else { return Ok(None) };
        let mut client = ClusterClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        // No map has changed since this version, so the answer is short.
        let asked = client.topology(self.request(TopologyRequest { changes_since: u64::MAX }));
        let answer = timeout(self.timeout, asked).await.map_err(|_| self.timeout_error())?;

        match answer.map(|answer| convert::cluster(&answer.get_ref().cluster)) {
            Ok(Some(found)) if found == expected => Ok(None),
            Ok(Some(found)) => Err(wrong_cluster_error(found, expected)),
            Ok(None) => Ok(Some(Status::unavailable("it names no cluster"))),
            Err(refusal) => Ok(Some(refusal)),
        }
    }

    /// Connects to an address, for a call that finds out the node's cluster by itself.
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
        // The given addresses were checked at the start, but the map may name others.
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

    /// The error for a node that does not answer in time.
    pub(crate) fn timeout_error(&self) -> NotConnected {
        NotConnected::Unreachable(format!("no answer within {:?}", self.timeout))
    }
}

/// Why an address gave no answer within this time.
pub(crate) async fn explain_timeout(address: &str, waited: Duration) -> String {
    unresolved(address).await.unwrap_or_else(|| format!("no answer within {waited:?}"))
}

/// A reason for people, if the resolver is still busy with the address. Its lookup goes on, and serves the next attempt.
pub(crate) async fn unresolved(address: &str) -> Option<String> {
    let is_busy = timeout(RESOLVED_WAIT, transport::resolve(address)).await.is_err();
    is_busy.then(|| "its name is not resolved yet; check this machine's name servers".to_owned())
}

/// The error for a node of another cluster.
pub(crate) fn wrong_cluster_error(found: ClusterId, expected: ClusterId) -> NotConnected {
    NotConnected::Unreachable(format!("it belongs to another cluster ({found}, not {expected})"))
}

/// Reads the certificates again. Their files may be in the middle of being replaced.
async fn reload_tls(tls: Tls, last: &Mutex<Arc<ClientConfig>>) -> Arc<ClientConfig> {
    let loaded = spawn_blocking(move || tls.load()).await.unwrap_or_else(|error| Err(error.to_string()));
    let mut last = lock(last);
    match loaded {
        Ok(config) => *last = config,
        Err(reason) => tracing::warn!(reason, "the client goes on with the certificates that it read last"),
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
