//! Opens connections to other nodes.
//!
//! With TLS, all connections go to the peer port, because a node's certificate has no permissions on the client port.
//! Without TLS, forwarded calls go to the client port, where every version accepts them.

use std::{sync::Arc, time::Duration};

use kv_client::transport::{self, NotConnected};
use kv_proto::limits::{PEER_KEEPALIVE_INTERVAL, PEER_KEEPALIVE_WAIT};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use crate::{
    net::{
        accept::socket::Stream,
        http2,
        tls::{NODE_NAME, NodeTls, TlsMode},
    },
    support::log_rate_limit::LogRateLimit,
};

/// Timeout for connecting to another node, not including name resolution.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How often keepalive pings are sent on a connection to another node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PingFrequency {
    /// Send a keepalive ping every second, so that a network partition is detected within a few seconds.
    Frequent,
    /// Ping rarely. Used for connections that carry large messages, which can delay the response to a ping.
    Rare,
}

/// Opens a node's outgoing connections to other nodes, using its TLS certificates if it has any.
pub(crate) struct Dialer {
    tls: Option<Arc<NodeTls>>,
    /// Rate limiter for log messages about failed TLS handshakes.
    failures: LogRateLimit,
    /// The connections used to forward traced calls, by destination node.
    #[cfg(feature = "traces")]
    pub(crate) for_traces: std::sync::Mutex<std::collections::BTreeMap<kv_core::types::NodeId, Channel>>,
}

impl Dialer {
    pub(crate) fn new(tls: Option<Arc<NodeTls>>) -> Self {
        Self {
            tls,
            failures: LogRateLimit::default(),
            #[cfg(feature = "traces")]
            for_traces: Default::default(),
        }
    }

    /// Opens a gRPC channel to a node, at address `peer` with TLS or at address `plain` without it. In
    /// `TlsMode::Accept`, falls back to plaintext if the other node doesn't use TLS, or if the handshake is rejected or
    /// the connection closes during it.
    pub(crate) async fn connect(&self, peer: &str, plain: &str, pings: PingFrequency) -> Result<Channel, NotConnected> {
        if let Some(tls) = &self.tls {
            transport::resolve(peer).await?;
            let connecting =
                transport::connect_tls(endpoint(peer, pings)?, Arc::clone(&tls.keys().to_peers), Some(NODE_NAME));
            let late = |_| Err(NotConnected::Unreachable("no answer in time".to_owned()));
            match (timeout(CONNECT_TIMEOUT, Box::pin(connecting)).await.unwrap_or_else(late), tls.config.mode) {
                (Err(NotConnected::Plain | NotConnected::Closed), TlsMode::Accept) => {}
                // Log this here, since callers only log that the peer is unreachable, or only the first reason why.
                (Err(reason @ (NotConnected::Denied(_) | NotConnected::Plain)), mode) => {
                    let tries_plain = mode == TlsMode::Accept;
                    if let Some(unsaid) = self.failures.check() {
                        tracing::warn!(peer, %reason, tries_plain, unsaid, "TLS connection to a peer failed");
                    }
                    if !tries_plain {
                        return Err(reason);
                    }
                }
                (connected, _) => return connected,
            }
        }
        transport::resolve(plain).await?;
        transport::connect_plain(endpoint(plain, pings)?).await
    }

    /// Opens a raw stream, without HTTP/2, to another node's peer port. A node with TLS never falls back to plaintext
    /// here. The caller must apply a timeout.
    pub(crate) async fn connect_raw(&self, peer: &str) -> Result<Box<dyn Stream>, NotConnected> {
        let endpoint = transport::endpoint(peer)?.connect_timeout(CONNECT_TIMEOUT);
        Ok(match &self.tls {
            Some(tls) => {
                let opening = transport::open_tls(&endpoint, Arc::clone(&tls.keys().to_peers), Some(NODE_NAME));
                Box::new(Box::pin(opening).await?)
            }
            None => Box::new(transport::open_tcp(&endpoint).await?),
        })
    }

    /// Opens a gRPC channel for forwarding calls to a cluster member.
    ///
    /// Without TLS, this connects to the member's client address, `for_clients`. With TLS, it connects to the peer
    /// port. `peers` must list the member's configured peer address, followed by its address in the shard map. The
    /// address from the shard map is tried first.
    pub(crate) async fn connect_member(
        &self,
        mut peers: Vec<String>,
        for_clients: &str,
        pings: PingFrequency,
    ) -> Result<Channel, NotConnected> {
        match (self.connect(&peers.pop().unwrap_or_default(), for_clients, pings).await, peers.pop()) {
            (Err(_), Some(configured)) if self.tls.is_some() => self.connect(&configured, for_clients, pings).await,
            (connected, _) => connected,
        }
    }
}

fn endpoint(address: &str, pings: PingFrequency) -> Result<Endpoint, NotConnected> {
    let endpoint = http2::peer_endpoint(transport::endpoint(address)?).connect_timeout(CONNECT_TIMEOUT);
    Ok(match pings {
        PingFrequency::Frequent => {
            endpoint.http2_keep_alive_interval(PEER_KEEPALIVE_INTERVAL).keep_alive_timeout(PEER_KEEPALIVE_WAIT)
        }
        PingFrequency::Rare => endpoint,
    })
}
